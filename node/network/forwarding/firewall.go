package forwarding

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
)

// Firewall is the host's own, as far as containers are concerned. Not safe for concurrent use, but for
// Watch.
type Firewall struct {
	ns     namespace.Namespace
	scope  links.Scope
	family nftables.TableFamily // of IPv4 or IPv6; the numbers are those of address families
	log    *slog.Logger
	ways   []string        // by which iptables lets containers out; nil: unknown
	named  map[string]bool // firewalls that the log has named
}

// NewFirewall changes nothing yet. family is unix.AF_INET for iptables, unix.AF_INET6 for ip6tables.
func NewFirewall(ns namespace.Namespace, scope links.Scope, family byte, log *slog.Logger) *Firewall {
	return &Firewall{ns: ns, scope: scope, family: nftables.TableFamily(family), log: log, named: map[string]bool{}}
}

// Open lets container traffic pass a FORWARD chain of iptables that drops by
// default, as dockerd and many hosts set it: a packet must pass every table, so our own
// can't let it. Whatever the host's own rules refuse stays refused: ours come after them, in a
// chain that iptables itself might have made. Firewalls that their owner has to open are
// named in the log, once.
func (f *Firewall) Open(nl *netlink.Handle) error {
	err := f.inIptables(func(c *nftables.Conn, forward *nftables.Chain, rules []*nftables.Rule) error {
		if !f.dropsForwarded(forward) {
			return nil
		}
		ways, err := f.waysOut(nl)
		if err != nil {
			return err
		}
		open := slices.ContainsFunc(rules, f.leadsToOurs)
		if open && slices.Equal(ways, f.ways) {
			return nil
		}
		f.ways = ways
		ours := c.AddChain(&nftables.Chain{Table: forward.Table, Name: f.iptablesChain()})
		c.FlushChain(ours)
		for _, link := range f.ourLinks() {
			// Our own table has decided what may come in.
			c.AddRule(&nftables.Rule{Table: ours.Table, Chain: ours, Exprs: acceptVia("", link)})
			for _, way := range ways {
				c.AddRule(&nftables.Rule{Table: ours.Table, Chain: ours, Exprs: acceptVia(link, way)})
			}
		}
		if !open {
			c.AddRule(&nftables.Rule{Table: forward.Table, Chain: forward, Exprs: []expr.Any{
				&expr.Counter{}, &expr.Verdict{Kind: expr.VerdictJump, Chain: ours.Name},
			}})
		}
		return deleteRules(c, rules, f.ofEarlierVersion)
	})
	if err != nil {
		f.ways = nil
		err = fmt.Errorf("let containers pass iptables: %w", err)
	}
	return errors.Join(err, f.nameOthers())
}

// Close takes the rules of Open back.
func (f *Firewall) Close() error {
	err := f.inIptables(func(c *nftables.Conn, forward *nftables.Chain, rules []*nftables.Rule) error {
		if err := deleteRules(c, rules, f.ofEarlierVersion); err != nil || !slices.ContainsFunc(rules, f.leadsToOurs) {
			return err
		}
		if err := deleteRules(c, rules, f.leadsToOurs); err != nil {
			return err
		}
		ours := &nftables.Chain{Table: forward.Table, Name: f.iptablesChain()}
		c.FlushChain(ours)
		c.DelChain(ours)
		return nil
	})
	if err != nil {
		return fmt.Errorf("take back rules of iptables: %w", err)
	}
	return nil
}

// inIptables calls change with the chain that iptables' nft variant keeps its FORWARD rules in, if
// there is one, and then does what that asked for.
func (f *Firewall) inIptables(change func(*nftables.Conn, *nftables.Chain, []*nftables.Rule) error) error {
	return f.ns.Do(func() error {
		c, err := nftables.New()
		if err != nil {
			return err
		}
		chains, err := c.ListChainsOfTableFamily(f.family)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(chains, f.ofIptables)
		if i < 0 {
			return nil
		}
		rules, err := c.GetRules(chains[i].Table, chains[i])
		if err != nil {
			return err
		}
		if err := change(c, chains[i], rules); err != nil {
			return err
		}
		return c.Flush()
	})
}

// Watch tells when somebody makes or changes a chain of nftables, as `iptables -P` does.
func (f *Firewall) Watch() (changed <-chan struct{}, stop func()) {
	signal, ended := make(chan struct{}, 1), make(chan struct{})
	var events *nl.NetlinkSocket
	err := f.ns.Do(func() (err error) {
		events, err = nl.Subscribe(unix.NETLINK_NETFILTER)
		return err
	})
	if err == nil {
		// Not by Subscribe: if we mayn't, it closes the socket, and later once more whatever has its number then.
		err = unix.SetsockoptInt(events.GetFd(), unix.SOL_NETLINK, unix.NETLINK_ADD_MEMBERSHIP, unix.NFNLGRP_NFTABLES)
		if err != nil {
			events.Close()
		}
	}
	if err != nil {
		f.log.Warn("changes of the host's firewall are noticed late", "err", err)
		return signal, func() {}
	}
	go func() {
		defer close(ended)
		for {
			messages, _, err := events.Receive()
			missed := errors.Is(err, unix.ENOBUFS)
			if err != nil && !missed {
				return // closed
			}
			if !missed && !slices.ContainsFunc(messages, ofChain) {
				continue
			}
			select {
			case signal <- struct{}{}:
			default: // told already
			}
		}
	}()
	return signal, func() {
		events.Close()
		<-ended
	}
}

func ofChain(m syscall.NetlinkMessage) bool {
	return m.Header.Type == unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_NEWCHAIN
}

// waysOut are the links by which containers reach the outside. A bridge that leads to no gateway
// is another engine's: behind it are its containers, which publish what is for others.
func (f *Firewall) waysOut(nl *netlink.Handle) ([]string, error) {
	addrs, err := nl.AddrList(nil, int(f.family))
	if err != nil {
		return nil, fmt.Errorf("list addresses: %w", err)
	}
	routes, err := nl.RouteListFiltered(int(f.family), &netlink.Route{}, netlink.RT_FILTER_TABLE)
	if err != nil {
		return nil, fmt.Errorf("list routes: %w", err)
	}
	gateway := map[int]bool{}
	for _, r := range routes {
		gateway[r.LinkIndex] = gateway[r.LinkIndex] || r.Gw != nil
		for _, hop := range r.MultiPath {
			gateway[hop.LinkIndex] = true
		}
	}
	var ways []string
	for _, a := range addrs {
		if a.IP.To4() == nil && a.IP.IsLinkLocalUnicast() && !gateway[a.LinkIndex] {
			continue // every link has one
		}
		l, err := nl.LinkByIndex(a.LinkIndex)
		if links.NotFound(err) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("find link %d: %w", a.LinkIndex, err)
		}
		name := l.Attrs().Name
		ours := slices.ContainsFunc(f.ourLinks(), func(link string) bool { return bytes.HasPrefix(iptablesName(name), iptablesName(link)) })
		if !ours && l.Attrs().Flags&net.FlagLoopback == 0 && (l.Type() != "bridge" || gateway[a.LinkIndex]) {
			ways = append(ways, name)
		}
	}
	slices.Sort(ways)
	return slices.Compact(ways), nil
}

// nameOthers says in the log, once, which other firewalls their owner has to open.
func (f *Firewall) nameOthers() error {
	name := func(msg, table, chain string) {
		if !f.named[table+" "+chain] {
			f.named[table+" "+chain] = true
			f.log.Warn(msg, "table", table, "chain", chain, "interfaces", strings.Join(f.ourLinks(), " "))
		}
	}
	return f.ns.Do(func() error {
		c, err := nftables.New()
		if err != nil {
			return fmt.Errorf("open nftables: %w", err)
		}
		chains, err := c.ListChains()
		if err != nil {
			return fmt.Errorf("list nftables chains: %w", err)
		}
		for _, ch := range chains {
			if f.dropsForwarded(ch) && !f.ofIptables(ch) {
				name("a firewall drops forwarded packets by default; it has to let containers pass", ch.Table.Name, ch.Name)
			}
		}
		ip := "ip"
		if f.family == nftables.TableFamilyIPv6 {
			ip = "ip6"
		}
		legacy, err := os.ReadFile("/proc/thread-self/net/" + ip + "_tables_names")
		if err == nil && slices.Contains(strings.Fields(string(legacy)), "filter") {
			name(ip+"tables-legacy may drop forwarded packets; it has to let containers pass", "filter", "FORWARD")
		}
		return nil
	})
}

func (f *Firewall) ourLinks() []string {
	return []string{f.scope.Bridge(), f.scope.VXLAN(), f.scope.Bridges()}
}

func (f *Firewall) iptablesChain() string { return "SHOAL-" + string(f.scope) }

// leadsToOurs tells the rule that leads to our chain.
func (f *Firewall) leadsToOurs(r *nftables.Rule) bool {
	return slices.ContainsFunc(r.Exprs, func(e expr.Any) bool {
		v, ok := e.(*expr.Verdict)
		return ok && v.Kind == expr.VerdictJump && v.Chain == f.iptablesChain()
	})
}

// ofEarlierVersion tells the rules of versions that accepted everything from and to our links.
func (f *Firewall) ofEarlierVersion(r *nftables.Rule) bool {
	if len(r.Exprs) != 4 {
		return false
	}
	name, ok := r.Exprs[1].(*expr.Cmp)
	return ok && slices.ContainsFunc(f.ourLinks(), func(link string) bool { return bytes.Equal(name.Data, iptablesName(link)) })
}

func deleteRules(c *nftables.Conn, rules []*nftables.Rule, which func(*nftables.Rule) bool) error {
	for _, r := range rules {
		if which(r) {
			if err := c.DelRule(r); err != nil {
				return err
			}
		}
	}
	return nil
}

// acceptVia accepts packets that come and go by these links; "" is any.
func acceptVia(in, out string) []expr.Any {
	var es []expr.Any
	for _, link := range []struct {
		key  expr.MetaKey
		name string
	}{{expr.MetaKeyIIFNAME, in}, {expr.MetaKeyOIFNAME, out}} {
		if link.name != "" {
			es = append(es, &expr.Meta{Key: link.key, Register: 1}, &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: iptablesName(link.name)})
		}
	}
	return append(es, &expr.Counter{}, &expr.Verdict{Kind: expr.VerdictAccept})
}

func (f *Firewall) dropsForwarded(c *nftables.Chain) bool {
	return c.Hooknum != nil && *c.Hooknum == *nftables.ChainHookForward && c.Policy != nil && *c.Policy == nftables.ChainPolicyDrop &&
		(c.Table.Family == f.family || c.Table.Family == nftables.TableFamilyINet)
}

// ofIptables tells the chain that iptables' nft variant keeps its FORWARD rules in.
func (f *Firewall) ofIptables(c *nftables.Chain) bool {
	return c.Table.Family == f.family && c.Table.Name == "filter" && c.Name == "FORWARD"
}

// iptablesName is a link's name as iptables compares it: with the zero that ends it, unless it
// stands for all that begin so.
func iptablesName(link string) []byte {
	if beginning, ok := strings.CutSuffix(link, "*"); ok {
		return []byte(beginning)
	}
	return append([]byte(link), 0)
}
