// Package rules makes the nftables table that lets containers reach, and be reached by, whom they
// shall.
package rules

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/ports"
)

// Frame is all that shapes the rules but the ports.
type Frame struct {
	Bridge, VXLAN string         // of the default network
	Users         string         // the bridges of user-defined networks
	Slice         netip.Prefix   // this node's subnet
	Subnets       []netip.Prefix // with those of containers from before a change of subnet
	Cluster       netip.Prefix
	Host          netip.Addr  // where peers send what is for the overlay; invalid: any address
	Under         string      // the link that they send it over; "": any
	Own           []ports.Key // of the loopback device: the agent's
	Router        bool        // it forwards strangers' packets, too
	Overlay       bool
	Clients       bool // it answers clients of other hosts' ports through these
	VNI           uint32
	VXLANPort     uint16
	Veths         string               // the host's ends of containers' links
	Subnets6      map[int]netip.Prefix // of the bridges that have IPv6, by their indexes
	Uplinks6      []int                // the indexes of links that forward IPv6 for containers only
}

// Desired is what the kernel's table shall be.
type Desired struct {
	Frame
	Ports  map[ports.Key]netip.AddrPort
	Peers  []netip.Addr   // hosts that may send to the VXLAN device
	Hosts  []netip.Addr   // all addresses of these
	Slices []netip.Prefix // of peers
	// Keepers are the addresses in the overlay of peers that answer clients through this host.
	Keepers []netip.Addr
	Closed  []netip.AddrPort // where nodes talk to each other: not for containers
	// The indexes of user-defined networks' bridges, and of those that lead nowhere else.
	Within, Internal []int
	Bridges          []int // the indexes of all the host's
}

// chain is a chain of the table and its rules in order.
type chain struct {
	name     string
	kind     nftables.ChainType // "" for one that is only jumped to
	hook     *nftables.ChainHook
	priority *nftables.ChainPriority
	rules    []rule
	device   string // of the egress hook only
}

// rule is a rule with the words nft would print for it, roughly.
type rule struct {
	text  string
	exprs []expr.Any
}

const (
	mapAny    = "published"       // protocol . port -> address . port
	mapBound  = "published_bound" // address . protocol . port -> address . port
	setPeers  = "peers"
	setClosed = "closed" // address . protocol . port
	// setWithin has each user-defined network's bridge twice, as a packet within it has it.
	setWithin   = "within"  // link . link
	setBridges  = "bridges" // likewise, all the host's
	setInternal = "internal"
	mapPeerMark = "peer_marks" // hardware address -> mark
	setKeepers  = "keepers"
	setHosts    = "hosts"
)

// chains builds the rules.
func (f Frame) chains() []chain {
	return []chain{
		{name: "guard", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookPrerouting, priority: nftables.ChainPriorityRaw, rules: f.guard()},
		{name: "clients", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookPrerouting, priority: nftables.ChainPriorityMangle, rules: f.keepMarks()},
		{name: "published_ports", rules: f.publishedPorts()},
		{name: "prerouting", kind: nftables.ChainTypeNAT, hook: nftables.ChainHookPrerouting, priority: nftables.ChainPriorityNATDest, rules: slices.Concat([]rule{
			// Only the host itself may reach what is published on its loopback.
			join(destinedTo(netip.MustParsePrefix("127.0.0.0/8")), verdict(expr.VerdictReturn, "")),
		}, f.resolver(), []rule{
			join(toThisHost(), verdict(expr.VerdictJump, "published_ports")),
		})},
		{name: "output", kind: nftables.ChainTypeNAT, hook: nftables.ChainHookOutput, priority: nftables.ChainPriorityNATDest, rules: append(f.toAgent(),
			join(toThisHost(), verdict(expr.VerdictJump, "published_ports")),
		)},
		{name: "postrouting", kind: nftables.ChainTypeNAT, hook: nftables.ChainHookPostrouting, priority: nftables.ChainPriorityNATSource, rules: f.postrouting()},
		{name: "forward", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookForward, priority: nftables.ChainPriorityFilter, rules: append(f.forward6(), f.forward()...)},
		{name: "input", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookInput, priority: nftables.ChainPriorityFilter, rules: append(f.input6(), f.input()...)},
		{name: "encapsulate", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookPostrouting, priority: nftables.ChainPriorityMangle, rules: []rule{
			join(oif(expr.CmpOpEq, f.VXLAN), ofClient(expr.CmpOpNeq), setMark(OverlayMark)), // others get it as they leave
		}},
		{name: "own", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookOutput, priority: nftables.ChainPriorityFilter, rules: []rule{
			// Peers take overlay packets from this host's address, whoever sends them. Only
			// root can set a mark.
			join(f.toOverlayPort(), vni(f.VNI, 0xffffff), unmarked(), verdict(expr.VerdictDrop, "")),
			// What containers send each other within a user-defined network has no socket here.
			join(f.toOverlayPort(), ofNetworks(), ofProcess(), verdict(expr.VerdictDrop, "")),
			// Of a batch of packets (UDP_SEGMENT) only the first one's VNI is seen here. A
			// process can't send one without checksums, as other overlays do.
			join(f.toOverlayPort(), unmarked(), ofProcess(), checksummed(), verdict(expr.VerdictDrop, "")),
		}},
	}
}

// guard keeps containers, here and elsewhere, from what belongs to the hosts, and everybody
// else from the containers' resolver.
func (f Frame) guard() []rule {
	drop := verdict(expr.VerdictDrop, "")
	// A bridge hands frames for 01:80:c2:00:00:0x to the host by the port that they came in. They would pass
	// all rules about bridges, and the port would take router advertisements.
	rules := []rule{join(iif(expr.CmpOpEq, f.Veths), drop)}
	for _, link := range []string{f.Bridge, f.VXLAN, f.Users} {
		rules = append(rules,
			// The host's loopback, which route_localnet would open.
			join(iif(expr.CmpOpEq, link), destinedTo(netip.MustParsePrefix("127.0.0.0/8")), drop),
			// What nodes say to each other.
			join(iif(expr.CmpOpEq, link), ipv4(), closed(), drop),
			// The overlay's socket listens on every address of the host.
			join(iif(expr.CmpOpEq, link), toThisHost(), l4proto(unix.IPPROTO_UDP), dport(f.VXLANPort), drop))
	}
	if f.Overlay {
		rules = append(rules,
			// It wasn't seen by input, but came in a batch behind a packet with another VNI.
			join(iif(expr.CmpOpEq, f.VXLAN), unmarked(), drop),
			join(iif(expr.CmpOpEq, f.VXLAN), setMark(0)))
	}
	if f.Clients {
		rules = append(rules, f.markByPeer())
	}
	// The resolver tells by their addresses in which networks containers are. rp_filter lets others'
	// pass if the host sets it to 2 for all links.
	rules = append(rules, join(iif(expr.CmpOpEq, f.Users), ipv4(), dport(53), elsewhere(), drop))
	for _, ask := range f.toResolver(f.Subnets...) {
		rules = append(rules, join(iif(expr.CmpOpNeq, f.Bridge), iif(expr.CmpOpNeq, "lo"), ask, drop))
	}
	return rules
}

// elsewhere matches packets whose source isn't where they come from.
func elsewhere() rule {
	return rule{"fib saddr . iif oif missing", []expr.Any{
		&expr.Fib{Register: 1, FlagSADDR: true, FlagIIF: true, ResultOIF: true},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: make([]byte, 4)},
	}}
}

// toResolver matches what containers of the subnets ask their resolver.
func (f Frame) toResolver(subnets ...netip.Prefix) []rule {
	var rules []rule
	for _, s := range subnets {
		for _, proto := range []byte{unix.IPPROTO_UDP, unix.IPPROTO_TCP} {
			rules = append(rules, join(destinedTo(netip.PrefixFrom(ipam.Gateway(s), 32)), l4proto(proto), dport(53)))
		}
	}
	return rules
}

// resolver leads what containers of user-defined networks ask their gateway to the resolver.
func (f Frame) resolver() []rule {
	if !f.Slice.IsValid() {
		return nil
	}
	var rules []rule
	for _, proto := range []byte{unix.IPPROTO_UDP, unix.IPPROTO_TCP} {
		rules = append(rules, join(iif(expr.CmpOpEq, f.Users), ipv4(), rule{"fib daddr . iif type local", []expr.Any{
			&expr.Fib{Register: 1, FlagDADDR: true, FlagIIF: true, ResultADDRTYPE: true},
			&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: binaryutil.NativeEndian.PutUint32(unix.RTN_LOCAL)},
		}}, l4proto(proto), dport(53), translateTo(ipam.Gateway(f.Slice))))
	}
	return rules
}

// toAgent leaves to the agent what the host itself asks it.
func (f Frame) toAgent() []rule {
	var rules []rule
	for _, k := range f.Own {
		rules = append(rules, join(ipv4(), destinedTo(netip.PrefixFrom(k.Addr, 32)), l4proto(k.ProtoNumber()), dport(k.Port), verdict(expr.VerdictReturn, "")))
	}
	return rules
}

func (f Frame) publishedPorts() []rule {
	var rules []rule
	for _, s := range f.Subnets {
		// Publishing port 53 must not take the resolver away from the containers.
		then := verdict(expr.VerdictReturn, "")
		if s != f.Slice && f.Slice.IsValid() {
			// It listens on the gateway of today; these containers know another.
			then = translateTo(ipam.Gateway(f.Slice))
		}
		for _, ask := range f.toResolver(s) {
			rules = append(rules, join(ask, then))
		}
	}
	return append(rules,
		rule{"dnat ip to ip daddr . meta l4proto . th dport map @" + mapBound, []expr.Any{
			load4(offsetDaddr, 8),
			&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 9},
			&expr.Payload{DestRegister: 10, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
			&expr.Lookup{SourceRegister: 8, DestRegister: 12, IsDestRegSet: true, SetName: mapBound},
			&expr.NAT{Type: expr.NATTypeDestNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: 12, RegProtoMin: 13, Specified: true},
		}},
		rule{"dnat ip to meta l4proto . th dport map @" + mapAny, []expr.Any{
			&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 8},
			&expr.Payload{DestRegister: 9, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
			&expr.Lookup{SourceRegister: 8, DestRegister: 12, IsDestRegSet: true, SetName: mapAny},
			&expr.NAT{Type: expr.NATTypeDestNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: 12, RegProtoMin: 13, Specified: true},
		}},
	)
}

func (f Frame) postrouting() []rule {
	masquerade := rule{"masquerade", []expr.Any{&expr.Masq{}}}
	rules := []rule{
		// The host through its loopback: nobody could answer to 127.0.0.1.
		join(oif(expr.CmpOpEq, f.Bridge), from(expr.CmpOpEq, netip.MustParsePrefix("127.0.0.0/8")), masquerade),
		join(oif(expr.CmpOpEq, f.Users), from(expr.CmpOpEq, netip.MustParsePrefix("127.0.0.0/8")), masquerade),
		// As below for the default network.
		join(oif(expr.CmpOpEq, f.Users), returning(), masquerade),
		join(iif(expr.CmpOpEq, f.Users), oif(expr.CmpOpNeq, f.Users), masquerade),
	}
	for _, s := range f.Subnets {
		// A container through a port published here: the other one would answer directly,
		// past the translation.
		rules = append(rules, join(oif(expr.CmpOpEq, f.Bridge), from(expr.CmpOpEq, s), translated(expr.CmpOpNeq), masquerade))
	}
	if f.Slice.IsValid() {
		// Whatever isn't of this node's slice gets no answer over the overlay unless it
		// speaks with this node's address there, or the other one knows how.
		rules = append(rules, join(f.keptClients(), verdict(expr.VerdictReturn, "")), join(oif(expr.CmpOpEq, f.VXLAN), from(expr.CmpOpNeq, f.Slice), masquerade))
	}
	for _, s := range f.Subnets {
		rules = append(rules, join(from(expr.CmpOpEq, s), oif(expr.CmpOpNeq, f.Bridge), oif(expr.CmpOpNeq, f.VXLAN), masquerade))
	}
	return rules
}

func (f Frame) forward() []rule {
	drop := verdict(expr.VerdictDrop, "")
	rules := []rule{
		// User-defined networks are apart from each other and from the default one. Bridged
		// packets come here, too, if the host filters them.
		// What comes back through a published port is marked for postrouting, which doesn't know
		// where a bridged packet is from.
		join(oif(expr.CmpOpEq, f.Users), within(setWithin), translated(expr.CmpOpNeq), setMark(returnMark)),
		join(oif(expr.CmpOpEq, f.Users), within(setWithin), verdict(expr.VerdictReturn, "")),
		join(ofInternal(expr.MetaKeyIIF), drop),
		join(ofInternal(expr.MetaKeyOIF), drop),
		join(oif(expr.CmpOpEq, f.Users), unestablished(), translated(expr.CmpOpEq), drop),
		join(iif(expr.CmpOpEq, f.Users), oif(expr.CmpOpEq, f.VXLAN), unestablished(), translated(expr.CmpOpEq), drop),
		// Containers are reached from outside only through what they publish, even if
		// somebody routes their subnet to this host.
		join(oif(expr.CmpOpEq, f.Bridge), iif(expr.CmpOpNeq, f.Bridge), iif(expr.CmpOpNeq, f.VXLAN),
			unestablished(), translated(expr.CmpOpEq), drop),
	}
	if f.Cluster.IsValid() {
		// A slice nobody has: say so at once, and don't let private addresses out.
		rules = append(rules, join(iif(expr.CmpOpEq, f.Bridge), oif(expr.CmpOpNeq, f.Bridge), oif(expr.CmpOpNeq, f.VXLAN),
			destinedTo(f.Cluster), translated(expr.CmpOpEq), rule{"reject with icmpx host-unreachable", []expr.Any{
				&expr.Reject{Type: unix.NFT_REJECT_ICMPX_UNREACH, Code: unix.NFT_REJECT_ICMPX_HOST_UNREACH},
			}}))
	}
	if !f.Router {
		rules = append(rules, strangers()...)
	}
	return rules
}

// input lets only peers into the overlay, and marks what it lets in: the mark is still there
// when the packet inside comes out of the VXLAN device. Other overlays on the same port have
// other VNIs.
func (f Frame) input() []rule {
	if !f.Overlay {
		return nil
	}
	peer := rule{"ip saddr @" + setPeers, []expr.Any{
		load4(offsetSaddr, 1),
		&expr.Lookup{SourceRegister: 1, SetName: setPeers},
	}}
	if f.Host.IsValid() {
		// A peer's containers can reach the host's other addresses, with the peer's as theirs.
		peer = join(destinedTo(netip.PrefixFrom(f.Host, 32)), peer)
	}
	if f.Under != "" {
		peer = join(iif(expr.CmpOpEq, f.Under), peer)
	}
	var rules []rule
	for _, ours := range []rule{vni(f.VNI, 0xffffff), ofNetworks()} {
		ours = join(f.toOverlayPort(), ours)
		rules = append(rules,
			join(ours, peer, setMark(OverlayMark), verdict(expr.VerdictAccept, "")),
			join(ours, verdict(expr.VerdictDrop, "")))
	}
	return rules
}

// strangers drops what is forwarded and neither from nor to containers, of this agent or another one.
// Other engines turn ip_forward on for theirs.
func strangers() []rule {
	then := verdict(expr.VerdictReturn, "")
	return []rule{
		join(ofGroup(expr.CmpOpEq, "iifgroup", expr.MetaKeyIIFGROUP), then),
		join(ofGroup(expr.CmpOpEq, "oifgroup", expr.MetaKeyOIFGROUP), then),
		// Bridged packets come here, too, if the host filters them. Those of a new bridge wait for
		// the next repair.
		join(within(setBridges), then),
		join(ipv4(), verdict(expr.VerdictDrop, "")),
	}
}

func ofGroup(o expr.CmpOp, text string, key expr.MetaKey) rule {
	return rule{fmt.Sprint(text, " ", op(o), links.Group), []expr.Any{
		&expr.Meta{Key: key, Register: 1},
		&expr.Cmp{Op: o, Register: 1, Data: binaryutil.NativeEndian.PutUint32(links.Group)},
	}}
}
