package dns

import (
	"cmp"
	"encoding/hex"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	mdns "github.com/miekg/dns"
	"github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/discovery"
)

// index holds every name of one view of the catalog. It never changes.
type index struct {
	version uint64
	names   zone                    // what containers of the default network see, and hosts, too
	hosts   zone                    // what hosts see instead, because of containers in user-defined networks
	zones   map[string]zone         // what containers of user-defined networks see there, by network ID
	members map[netip.Addr][]string // the networks of those containers, by their addresses; "" is the default one
	subnets []netip.Prefix          // whose reverse names are ours
	// networks are the user-defined ones, by their subnets, which don't overlap.
	networks []catalog.Network
	// links are names that a container alone has for others, by its addresses, and what those are called.
	links map[netip.Addr]map[string]string
}

// zone is names and what they stand for, by lower-case name with the final dot.
type zone map[string]*entry

// entry is what a name stands for.
type entry struct {
	v4, v6  []netip.Addr
	targets []target
	ptr     string // the name that an address leads back to
	public  bool   // everybody sees it, whatever networks they are in
	// spare is what unhealthy containers would add. It counts where there is nothing else.
	spare *entry
}

// target is one place where a port is served.
type target struct {
	port  uint16 // of the container
	proto string
	host  string // name with the final dot
	addr  netip.Addr
	at    uint16 // port on host
}

// builder fills an index.
type builder struct {
	*index
	domain string // with the final dot
	nodes  map[string]*catalog.Node
}

func build(v catalog.View, domain string) *index {
	cs, nodes := v.Containers(), v.Nodes()
	b := builder{
		&index{
			version: v.Index(), names: make(zone, 8*len(cs)), hosts: zone{}, zones: map[string]zone{},
			members: map[netip.Addr][]string{}, links: map[netip.Addr]map[string]string{},
		},
		domain, make(map[string]*catalog.Node, len(nodes)),
	}
	for i := range nodes {
		b.nodes[nodes[i].ID] = &nodes[i]
	}
	b.networks = subnetsOf(v)
	b.attached(catalog.Attachments(v), cs)
	for _, name := range []string{"", "node", "tag"} {
		b.entry(b.names, name, "").public = true // these exist, so that what is below them may
	}
	for i := range cs {
		if discovery.Up(&cs[i]) {
			b.container(&cs[i])
		}
	}
	for name, e := range b.hosts {
		b.hosts[name] = merge(b.names[name], e)
	}
	b.names.settle()
	b.hosts.settle()
	for _, z := range b.zones {
		z.settle()
	}
	for i := range nodes {
		b.node(&nodes[i])
	}
	return b.index
}

// subnetsOf lists each network once for each of its subnets, in their order. It leaves out macvlan and ipvlan
// networks: they share their subnets with the hosts and with strangers.
func subnetsOf(v catalog.View) []catalog.Network {
	var all []catalog.Network
	ipv6 := catalog.Networks6(v)
	for _, n := range catalog.Networks(v) {
		if n.OnParent() {
			continue
		}
		all = append(all, n)
		if six, ok := ipv6[n.ID]; ok {
			all = append(all, six)
		}
	}
	slices.SortFunc(all, func(a, b catalog.Network) int { return a.Subnet.Addr().Compare(b.Subnet.Addr()) })
	return all
}

// attached notes who is in which networks, and what links call others there. Containers that don't run
// as far as is known count, too: one that has just started may ask before its node says that it runs.
func (b *builder) attached(as []catalog.Attachment, cs []catalog.Container) {
	if len(as) == 0 {
		return
	}
	own := map[string][]string{}
	for i := range cs {
		if _, ok := cs[i].Summary.Networks[network.NetworkBridge]; ok {
			own[cs[i].ID] = []string{""}
		}
	}
	for _, a := range as {
		own[a.ContainerID] = append(own[a.ContainerID], a.NetworkID)
	}
	at := map[string][]netip.Addr{}
	for _, a := range as {
		if a.Address.IsValid() {
			b.members[a.Address] = own[a.ContainerID]
			at[a.ContainerID] = append(at[a.ContainerID], a.Address)
		}
	}
	for i := range cs {
		for _, e := range cs[i].Summary.Networks {
			b.link(at[cs[i].ID], e.Links)
		}
	}
}

// container enters a container into all zones that see it.
func (b *builder) container(c *catalog.Container) {
	// One that shares another's network has addresses in networks that it isn't in itself.
	direct := slices.DeleteFunc(slices.Clone(c.Addresses), func(a netip.Addr) bool { return b.network(a) != nil })
	var own []string
	var aliases []string
	for name, e := range c.Summary.Networks {
		if listing.IsPredefined(name) || e.NetworkID == "" {
			aliases = slices.Concat(aliases, e.Aliases, e.DNSNames)
			b.link(c.Addresses, e.Links)
			continue
		}
		if !e.IPAddress.IsValid() {
			continue
		}
		at := []netip.Addr{e.IPAddress}
		if e.GlobalIPv6Address.IsValid() {
			at = append(at, e.GlobalIPv6Address)
		}
		direct = slices.DeleteFunc(direct, func(a netip.Addr) bool { return slices.Contains(at, a) })
		own = append(own, e.NetworkID)
		b.link(c.Addresses, e.Links)
		if b.zones[e.NetworkID] == nil {
			b.zones[e.NetworkID] = zone{}
		}
		b.enter(b.zones[e.NetworkID], c, at, slices.Concat(e.Aliases, e.DNSNames), b.free)
		for _, a := range at {
			b.reverse(b.zones[e.NetworkID], c, a)
		}
	}
	if len(own) > 0 {
		if len(direct) > 0 {
			own = append(own, "")
		}
		for _, a := range c.Addresses {
			b.members[a] = own
		}
	}
	if len(direct) > 0 {
		b.enter(b.names, c, direct, aliases, b.single)
	} else {
		b.enter(b.hosts, c, c.Addresses, nil, nil)
	}
	for _, a := range c.Addresses {
		if slices.Contains(direct, a) {
			b.reverse(b.names, c, a)
		} else {
			b.reverse(b.hosts, c, a)
		}
	}
}

// link notes what a container with these addresses calls others.
func (b *builder) link(at []netip.Addr, links []string) {
	for _, l := range links {
		ref, alias, found := strings.Cut(l, ":")
		if !found {
			continue // the name that it has anyway
		}
		if len(ref) == 64 {
			ref = ref[:12] // an ID
		}
		to, ok := hostname(strings.TrimPrefix(ref, "/"))
		name, fits := hostname(alias)
		if !ok || !fits {
			continue
		}
		for _, a := range at {
			if b.links[a] == nil {
				b.links[a] = map[string]string{}
			}
			b.links[a][name+"."+b.domain] = to + "." + b.domain
			if b.free(name) {
				b.links[a][name+"."] = to + "." + b.domain
			}
		}
	}
}

// enter adds a container to a zone at some addresses; short says which names count also without the
// domain, if any do.
func (b *builder) enter(z zone, c *catalog.Container, at []netip.Addr, aliases []string, short func(string) bool) {
	var targets []target
	n, known := b.nodes[c.NodeID]
	ready, running := known && discovery.Ready(c), known && discovery.Running(c)
	if running {
		targets = b.targets(c, n, at[0])
	}
	for name, own := range names(c, aliases) {
		e := b.entry(z, name, "")
		// Members of a cluster may have to find each other before they are healthy.
		e.part(ready || own).add(at, nil)
		e.part(ready).add(nil, targets)
		if short != nil && short(name) {
			z[name+"."] = e
		}
	}
	if running {
		b.tags(z, c, at, targets, ready)
	}
}

// network is the user-defined network that an address belongs to, or nil.
func (x *index) network(a netip.Addr) *catalog.Network {
	i, found := slices.BinarySearchFunc(x.networks, a, func(n catalog.Network, a netip.Addr) int { return n.Subnet.Addr().Compare(a) })
	if !found {
		i--
	}
	if i < 0 || !x.networks[i].Subnet.Contains(a) {
		return nil
	}
	return &x.networks[i]
}

// of are the networks of the container with an address; none if it is in the default one only.
func (x *index) of(a netip.Addr) []string {
	if own := x.members[a]; len(own) > 0 {
		return own
	}
	if n := x.network(a); n != nil {
		return []string{n.ID}
	}
	return nil
}

// find is what a name stands for to somebody: to a container, what it does in its networks.
func (x *index) find(name string, from asker) *entry {
	if to := x.links[from.client][name]; from.container && to != "" {
		name = to
	}
	e := x.names[name]
	if e != nil && e.public {
		return e
	}
	if !from.container {
		return cmp.Or(x.hosts[name], e)
	}
	own := x.of(from.client)
	if len(own) == 0 {
		return e
	}
	var found *entry
	for _, id := range own {
		z := x.names
		if id != "" {
			z = x.zones[id]
		}
		found = merge(found, z[name])
	}
	return found
}

// merge is what two entries stand for together; either may be nil.
func merge(a, b *entry) *entry {
	if a == nil || b == nil {
		return cmp.Or(a, b)
	}
	return &entry{
		v4: slices.Concat(a.v4, b.v4), v6: slices.Concat(a.v6, b.v6), targets: slices.Concat(a.targets, b.targets),
		ptr: cmp.Or(a.ptr, b.ptr), spare: merge(a.spare, b.spare),
	}
}

// names are those a container answers to, in lower case; true are its own, which it shares
// with no other container.
func names(c *catalog.Container, aliases []string) map[string]bool {
	set := make(map[string]bool, 2+len(aliases))
	for i, name := range append([]string{c.Name, c.ID[:min(12, len(c.ID))]}, aliases...) {
		if name, ok := hostname(name); ok {
			set[name] = set[name] || i < 2
		}
	}
	return set
}

// free says whether a container may have the name without the domain in a user-defined network. There
// it may be a public one: it counts for the network's members only, as with Docker.
func (b *builder) free(name string) bool {
	below := func(domain string) bool { return strings.HasSuffix("."+name+".", "."+domain) }
	return !below(b.domain) && !below("arpa.")
}

// single says whether it may in the default network, where everybody is: not if the name could be
// somebody else's. Only names without a dot are never public.
func (b *builder) single(name string) bool {
	return !strings.Contains(name, ".") && b.free(name)
}

func (b *builder) tags(z zone, c *catalog.Container, at []netip.Addr, targets []target, ready bool) {
	seen := map[string]bool{} // two tags of one container may read alike
	for k, v := range c.Tags {
		if name, ok := tagName(k, v); ok && !seen[name] {
			seen[name] = true
			b.entry(z, name, "tag").part(ready).add(at, targets)
		}
	}
}

func (b *builder) node(n *catalog.Node) {
	if n.Subnet.IsValid() {
		b.subnets = append(b.subnets, n.Subnet)
	}
	name, ok := hostname(n.Name)
	if !ok || !n.Host.IsValid() {
		return
	}
	// A node's name is its own, even if a container was called the same.
	full := name + ".node." + b.domain
	b.names[full] = &entry{public: true}
	b.names[full].add([]netip.Addr{n.Host}, nil)
	if arpa, err := mdns.ReverseAddr(n.Host.String()); err == nil {
		b.names[arpa] = &entry{ptr: full, public: true}
	}
}

// targets are where the container's ports are served, for those who reach it at an address.
func (b *builder) targets(c *catalog.Container, n *catalog.Node, at netip.Addr) []target {
	var ts []target
	node, nodeOK := hostname(n.Name)
	self, selfOK := hostname(c.Name)
	for _, p := range discovery.Ports(c, n.Host) {
		t := target{port: p.Number, proto: p.Proto}
		switch {
		case p.Published.IsValid() && p.Published.Addr() == n.Host && nodeOK:
			t.host, t.addr, t.at = node+".node."+b.domain, n.Host, p.Published.Port()
		case selfOK:
			t.host, t.addr, t.at = self+"."+b.domain, at, p.Number
		default:
			continue
		}
		ts = append(ts, t)
	}
	return ts
}

// entry finds or makes a zone's entry of NAME.UNDER.DOMAIN; either part may be empty.
func (b *builder) entry(z zone, name, under string) *entry {
	full := b.domain
	if under != "" {
		full = under + "." + full
	}
	if name != "" {
		full = name + "." + full
	}
	e := z[full]
	if e == nil {
		e = &entry{}
		z[full] = e
	}
	return e
}

// reverse leads an address back to its container's name, for those who see the zone.
func (b *builder) reverse(z zone, c *catalog.Container, a netip.Addr) {
	name, ok := hostname(c.Name)
	if arpa, err := mdns.ReverseAddr(a.String()); ok && err == nil {
		z[arpa] = &entry{ptr: name + "." + b.domain}
	}
}

// part is the entry itself for what counts in any case, and else its spare.
func (e *entry) part(sure bool) *entry {
	if sure {
		return e
	}
	if e.spare == nil {
		e.spare = &entry{}
	}
	return e.spare
}

// settle uses spares where there is nothing else.
func (z zone) settle() {
	for _, e := range z {
		if e.spare == nil {
			continue
		}
		if len(e.v4)+len(e.v6) == 0 {
			e.v4, e.v6 = e.spare.v4, e.spare.v6
		}
		if len(e.targets) == 0 {
			e.targets = e.spare.targets
		}
		e.spare = nil
	}
}

func (e *entry) add(addrs []netip.Addr, targets []target) {
	for _, a := range addrs {
		if a = a.Unmap().WithZone(""); a.Is4() {
			e.v4 = append(e.v4, a)
		} else if a.Is6() {
			e.v6 = append(e.v6, a)
		}
	}
	e.targets = append(e.targets, targets...)
}

// service finds the targets of _PORT._PROTO.REST; known says that REST is a name
// of ours.
func (x *index) service(name string, from asker) (ts []target, known bool) {
	port, rest, _ := strings.Cut(name, ".")
	proto, rest, _ := strings.Cut(rest, ".")
	port, isPort := strings.CutPrefix(port, "_")
	proto, isProto := strings.CutPrefix(proto, "_")
	e := x.find(rest, from)
	if !isPort || !isProto || e == nil {
		return nil, false
	}
	if number, err := strconv.ParseUint(port, 10, 16); err == nil {
		for _, t := range e.targets {
			if t.port == uint16(number) && t.proto == proto {
				ts = append(ts, t)
			}
		}
	}
	return ts, true
}

// owns says whether a reverse name is of an address of a container network.
func (x *index) owns(name string) bool {
	if nibbles, ok := strings.CutSuffix(name, ".ip6.arpa."); ok {
		parts := strings.Split(nibbles, ".")
		slices.Reverse(parts)
		raw, err := hex.DecodeString(strings.Join(parts, ""))
		return err == nil && len(raw) == 16 && x.network(netip.AddrFrom16([16]byte(raw))) != nil
	}
	digits, ok := strings.CutSuffix(name, ".in-addr.arpa.")
	if !ok {
		return false
	}
	parts := strings.Split(digits, ".")
	slices.Reverse(parts)
	a, err := netip.ParseAddr(strings.Join(parts, "."))
	return err == nil && (x.network(a) != nil || slices.ContainsFunc(x.subnets, func(p netip.Prefix) bool { return p.Contains(a) }))
}

// maxName leaves room for "._65535._tcp" and a domain within the 253 bytes of a name.
const maxName = 180

// hostname lowers a container's, alias' or node's name, if it can be a DNS name.
func hostname(s string) (string, bool) {
	s = strings.ToLower(s)
	return s, fitsName(s) && !strings.ContainsFunc(s, func(r rune) bool { return r != '.' && !plain(r) })
}

// tagName is the name of a tag below tag.DOMAIN; see the package's comment.
func tagName(key, value string) (string, bool) {
	s := key
	if value != "" {
		s += "." + value
	}
	if len(s) > maxName {
		return "", false
	}
	s = strings.Map(func(r rune) rune {
		if r == '.' || plain(r) {
			return r
		}
		return '-'
	}, strings.ToLower(s))
	s = strings.Join(strings.FieldsFunc(s, func(r rune) bool { return r == '.' }), ".")
	return s, fitsName(s)
}

func plain(r rune) bool {
	return r == '-' || r == '_' || r >= '0' && r <= '9' || r >= 'a' && r <= 'z'
}

// fitsName says whether s has only labels of 1 to 63 bytes.
func fitsName(s string) bool {
	if len(s) > maxName {
		return false
	}
	for label := range strings.SplitSeq(s, ".") {
		if label == "" || len(label) > 63 {
			return false
		}
	}
	return true
}
