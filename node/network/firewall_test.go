package network

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
)

// iptables gives a host a FORWARD chain that drops by default, as dockerd and many hosts do.
func (h *testHost) iptables(t *testing.T, rules ...[]expr.Any) {
	t.Helper()
	h.dropForwarded(t, nftables.TableFamilyIPv4, rules...)
}

func (h *testHost) dropForwarded(t *testing.T, family nftables.TableFamily, rules ...[]expr.Any) {
	t.Helper()
	require.NoError(t, namespace.In(h.ns, func() error {
		c, err := nftables.New()
		if err != nil {
			return err
		}
		drop := nftables.ChainPolicyDrop
		table := c.AddTable(&nftables.Table{Family: family, Name: "filter"})
		chain := c.AddChain(&nftables.Chain{Table: table, Name: "FORWARD", Type: nftables.ChainTypeFilter,
			Hooknum: nftables.ChainHookForward, Priority: nftables.ChainPriorityFilter, Policy: &drop})
		for _, r := range rules {
			c.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: r})
		}
		return c.Flush()
	}))
}

// iptablesRules counts the rules of each chain.
func (h *testHost) iptablesRules(t *testing.T) map[string]int {
	t.Helper()
	n := map[string]int{}
	require.NoError(t, namespace.In(h.ns, func() error {
		c, err := nftables.New()
		if err != nil {
			return err
		}
		chains, err := c.ListChainsOfTableFamily(nftables.TableFamilyIPv4)
		for _, ch := range chains {
			rules, err := c.GetRules(ch.Table, ch)
			if err != nil {
				return err
			}
			n[ch.Name] = len(rules)
		}
		return err
	}))
	return n
}

// otherEngine gives a host a bridge with a container, as another engine does.
func otherEngine(t *testing.T, h *testHost, bridge string, gateway, address netip.Prefix) *testHost {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = bridge
	require.NoError(t, h.nl.LinkAdd(&netlink.Bridge{LinkAttrs: attrs}))
	br, err := h.nl.LinkByName(bridge)
	require.NoError(t, err)
	require.NoError(t, h.nl.AddrAdd(br, &netlink.Addr{IPNet: links.ToIPNet(gateway)}))
	require.NoError(t, h.nl.LinkSetUp(br))
	return behind(t, h, br, "eth-"+bridge, gateway, address)
}

// behind makes a machine that is connected to a host's bridge.
func behind(t *testing.T, h *testHost, br netlink.Link, link string, gateway, address netip.Prefix) *testHost {
	t.Helper()
	c := newTestHost(t)
	cable(t, h, c, link, "169.254.0.1/32", address.String())
	port, err := h.nl.LinkByName(link)
	require.NoError(t, err)
	require.NoError(t, h.nl.AddrDel(port, &netlink.Addr{IPNet: links.ToIPNet(netip.MustParsePrefix("169.254.0.1/32"))}))
	require.NoError(t, h.nl.LinkSetMaster(port, br))
	require.NoError(t, c.nl.RouteAdd(&netlink.Route{Gw: net.IP(gateway.Addr().AsSlice())}))
	return c
}

func TestIptablesDropsForwarded(t *testing.T) {
	h, outside := newTestHost(t), newTestHost(t)
	cable(t, h, outside, "lan", "192.168.50.1/24", "192.168.50.2/24")
	other := otherEngine(t, h, "docker0", netip.MustParsePrefix("172.17.0.1/16"), netip.MustParsePrefix("172.17.0.2/16"))
	cfg := h.config(t, Config{})
	h.iptables(t,
		[]expr.Any{ // an earlier version's
			&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1},
			&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: append([]byte(links.Scope(cfg.Scope).Bridge()), 0)},
			&expr.Counter{}, &expr.Verdict{Kind: expr.VerdictAccept},
		},
		[]expr.Any{
			&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
			&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{0, 81}},
			&expr.Verdict{Kind: expr.VerdictDrop},
		})
	n := h.network(t, cfg)
	a := connect(t, n, "a", tcp(8080, 80))
	serve(t, a.NetnsPath, ":80")
	for _, port := range []string{":80", ":81"} {
		serve(t, outside.path, port)
		serve(t, other.path, port)
	}
	requireAnswer(t, outside.path, "192.168.50.1:8080", "192.168.50.2")
	requireAnswer(t, a.NetnsPath, "192.168.50.2:80", "192.168.50.1")
	_, err := ask(a.NetnsPath, "192.168.50.2:81")
	require.ErrorContains(t, err, "timeout", "the host refuses this port")
	_, err = ask(a.NetnsPath, "172.17.0.2:80")
	require.ErrorContains(t, err, "timeout", "another engine's container has published nothing")

	t.Run("follows the host's links", func(t *testing.T) {
		vpn := newTestHost(t)
		cable(t, h, vpn, "vpn", "192.168.60.1/24", "192.168.60.2/24")
		serve(t, vpn.path, ":80")
		n.repair(t.Context())
		requireAnswer(t, a.NetnsPath, "192.168.60.2:80", "192.168.60.1")
	})
	require.NoError(t, n.Setup(t.Context()))
	require.Equal(t, map[string]int{"FORWARD": 2, "SHOAL-test": 6}, h.iptablesRules(t), "again is not twice")
	require.NoError(t, n.Teardown(context.Background()))
	require.Equal(t, map[string]int{"FORWARD": 1}, h.iptablesRules(t), "the owner's rule stays")
}

// dockerd turns ip_forward on if it is off, and then has iptables drop what it doesn't know.
func TestFollowsIptables(t *testing.T) {
	h, outside := newTestHost(t), newTestHost(t)
	cable(t, h, outside, "lan", "192.168.50.1/24", "192.168.50.2/24")
	n := h.network(t, Config{})
	a := connect(t, n, "a")
	serve(t, outside.path, ":80")
	requireAnswer(t, a.NetnsPath, "192.168.50.2:80", "192.168.50.1")
	h.iptables(t)
	require.Eventually(t, func() bool { return h.iptablesRules(t)["FORWARD"] == 1 }, checkInterval/2, time.Millisecond)
	requireAnswer(t, a.NetnsPath, "192.168.50.2:80", "192.168.50.1")
}

func (h *testHost) isOn(t *testing.T, key string) (on bool) {
	t.Helper()
	require.NoError(t, namespace.In(h.ns, func() error { on = namespace.IsOn(key); return nil }))
	return on
}

const ipForward = "ipv4/ip_forward"

func forwardingOf(link string) string { return "ipv4/conf/" + link + "/forwarding" }

// A host forwards strangers' packets only if it did before its agent, or if others want it to.
func TestHostIsNoRouter(t *testing.T) {
	set := func(h *testHost, key, value string) {
		require.NoError(t, namespace.In(h.ns, func() error { return namespace.Sysctl(key, value) }))
	}
	// A host between two strangers, who have routes through it.
	between := func(t *testing.T) (h, a, b *testHost) {
		h, a, b = newTestHost(t), newTestHost(t), newTestHost(t)
		cable(t, h, a, "lan1", "192.168.51.1/24", "192.168.51.2/24")
		cable(t, h, b, "lan2", "192.168.52.1/24", "192.168.52.2/24")
		addRoute(t, a, "0.0.0.0/0", "192.168.51.1")
		addRoute(t, b, "0.0.0.0/0", "192.168.52.1")
		serve(t, b.path, ":80")
		return h, a, b
	}
	requireClosed := func(t *testing.T, from *testHost) {
		t.Helper()
		_, err := ask(from.path, "192.168.52.2:80")
		require.Error(t, err)
	}

	t.Run("because of containers", func(t *testing.T) {
		h, a, _ := between(t)
		cfg := Config{Root: t.TempDir(), RunDir: t.TempDir()}
		before, stop := h.start(t, cfg)
		requireClosed(t, a)
		stop()
		require.NoError(t, before.Close())
		n := h.network(t, cfg)
		requireClosed(t, a)
		c := connect(t, n, "c", tcp(8080, 80))
		serve(t, c.NetnsPath, ":80")
		requireAnswer(t, c.NetnsPath, "192.168.52.2:80", "192.168.52.1")
		requireAnswer(t, a.path, "192.168.52.1:8080", "192.168.51.2")

		set(h, ipForward, "1")
		n.repair(t.Context())
		requireAnswer(t, a.path, "192.168.52.2:80", "192.168.51.2")
		set(h, ipForward, "0")
		n.repair(t.Context())
		requireClosed(t, a)
		requireAnswer(t, c.NetnsPath, "192.168.52.2:80", "192.168.52.1")

		require.NoError(t, n.Teardown(context.Background()))
		requireClosed(t, a)
	})
	t.Run("nor behind bridges", func(t *testing.T) {
		h, a, b := between(t)
		n := h.network(t, Config{})
		guest := otherEngine(t, h, "virbr0", netip.MustParsePrefix("192.168.122.1/24"), netip.MustParsePrefix("192.168.122.2/24"))
		gateway := netip.MustParsePrefix("192.168.53.1/24")
		c := otherEngine(t, h, "br0", gateway, netip.MustParsePrefix("192.168.53.2/24")) // the host's own way out
		br0, err := h.nl.LinkByName("br0")
		require.NoError(t, err)
		near := behind(t, h, br0, "tap0", gateway, netip.MustParsePrefix("192.168.53.3/24"))
		n.repair(t.Context())
		for _, s := range []*testHost{guest, c, near} {
			serve(t, s.path, ":80")
		}
		for _, from := range []*testHost{a, c} {
			requireNoAnswer(t, from.path, "192.168.122.2:80")
		}
		requireClosed(t, c)
		requireNoAnswer(t, b.path, "192.168.53.2:80")
		requireAnswer(t, c.path, "192.168.53.3:80", "192.168.53.2")
		x := connect(t, n, "x", tcp(8080, 80))
		serve(t, x.NetnsPath, ":80")
		requireAnswer(t, c.path, "192.168.53.1:8080", "192.168.53.2")
		requireAnswer(t, x.NetnsPath, "192.168.53.2:80", "192.168.53.1")

		set(h, ipForward, "1") // as another engine does
		n.repair(t.Context())
		requireAnswer(t, guest.path, "192.168.52.2:80", "192.168.122.2")
	})
	t.Run("nor beside another agent", func(t *testing.T) {
		h, a, _ := between(t)
		one := h.network(t, Config{Scope: "one", RunDir: t.TempDir()})
		two := h.network(t, Config{Scope: "two", RunDir: t.TempDir(), Subnet: netip.MustParsePrefix("10.77.4.0/24")})
		setNetworks(t, two, testNetwork(1, "", map[string]byte{"c": 2}))
		for _, c := range []Sandbox{connect(t, one, "a").Sandbox, connect(t, two, "b").Sandbox, in(t, two, "c", nil, "b")} {
			requireAnswer(t, c.NetnsPath, "192.168.52.2:80", "192.168.52.1")
		}
		requireClosed(t, a)
	})
	t.Run("whatever becomes of links to come", func(t *testing.T) {
		h, a, _ := between(t)
		cfg := Config{Root: t.TempDir(), RunDir: t.TempDir()}
		before, stop := h.start(t, cfg)
		stop()
		set(h, forwardingOf("default"), "0") // as after half a Teardown
		before.repair(t.Context())
		requireClosed(t, a)
		require.True(t, h.isOn(t, forwardingOf("default")), "bridges of new networks need it")
		require.NoError(t, before.Close())

		set(h, forwardingOf("default"), "0")
		n := h.network(t, cfg)
		requireClosed(t, a)
		require.False(t, h.isOn(t, ipForward))
		require.NoError(t, n.Teardown(context.Background()))
		require.False(t, h.isOn(t, forwardingOf("lan1")))
	})
	for _, key := range []string{ipForward, forwardingOf("lan1")} {
		t.Run("but by "+key, func(t *testing.T) {
			h, a, b := between(t)
			set(h, key, "1")
			if key != ipForward {
				set(h, forwardingOf("lan2"), "1")
			}
			requireAnswer(t, a.path, "192.168.52.2:80", "192.168.51.2")
			n := h.network(t, Config{})
			requireAnswer(t, a.path, "192.168.52.2:80", "192.168.51.2")
			serve(t, a.path, ":81")
			requireAnswer(t, b.path, "192.168.51.2:81", "192.168.52.2")
			n.repair(t.Context())
			requireAnswer(t, a.path, "192.168.52.2:80", "192.168.51.2")
			require.Equal(t, key == ipForward, h.isOn(t, ipForward))
			require.NoError(t, n.Teardown(context.Background()))
			requireAnswer(t, a.path, "192.168.52.2:80", "192.168.51.2")
			require.Equal(t, key == ipForward, h.isOn(t, forwardingOf("lo")), "others are as they were")
		})
	}
}
