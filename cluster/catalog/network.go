package catalog

import (
	"errors"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/containerd/errdefs"

	"github.com/shoal-engine/shoal/api"
)

// The commands about networks.
const (
	KindCreateNetwork  Kind = 30
	KindRemoveNetwork  Kind = 31
	KindJoinNetworks   Kind = 32
	KindLeaveNetwork   Kind = 33
	KindRestoreNetwork Kind = 34
)

// User-defined networks have VXLAN numbers from FirstVNI on, VNIs in all.
const (
	FirstVNI = 0x80000
	VNIs     = 0x40000
)

// Network is a user-defined network. It spans all nodes.
type Network struct {
	ID, Name, Driver string
	VNI              uint32
	Subnet           netip.Prefix
	Range            netip.Prefix // where addresses are chosen; invalid: in all of Subnet
	Gateway          netip.Addr
	Internal         bool // leads nowhere else
	Attachable       bool
	Labels, Options  map[string]string
	Created          time.Time
	Last             netip.Addr // the address chosen last
}

// Attachment is a container's part in a user-defined network, whether it runs or not.
type Attachment struct {
	NetworkID, ContainerID, NodeID string
	Address                        netip.Addr // invalid while it has none
	Fixed                          netip.Addr // the address that was asked for; invalid: any
}

// CreateNetwork makes a network. Its number, and what isn't said of its addresses, is chosen.
type CreateNetwork struct {
	Network Network
	Avoid   []netip.Prefix // subnets that aren't chosen, because a host reaches something there
}

// RestoreNetwork brings a network back as it was, before the first node enters a cluster. The
// addresses there come with the containers.
type RestoreNetwork struct{ Network Network }

// RemoveNetwork removes a network in which no container runs or starts.
type RemoveNetwork struct{ ID string }

// JoinNetworks puts a container into networks, into all or none, and gives it addresses there.
// Without networks it is about those that it is in already. An address that is asked for replaces
// the one that the container has there.
type JoinNetworks struct {
	ContainerID string
	Networks    []Join
	// Now says that the container needs its addresses: one that can't be had is an error.
	Now bool
}

// Join asks for a container's part in one network. Joins makes them.
type Join struct {
	NetworkID string
	Address   netip.Addr // invalid: any
}

// LeaveNetwork ends a container's part in a network.
type LeaveNetwork struct{ ContainerID, NetworkID string }

// Kind implements Command, here and below.
func (CreateNetwork) Kind() Kind  { return KindCreateNetwork }
func (RestoreNetwork) Kind() Kind { return KindRestoreNetwork }
func (RemoveNetwork) Kind() Kind  { return KindRemoveNetwork }
func (JoinNetworks) Kind() Kind   { return KindJoinNetworks }
func (LeaveNetwork) Kind() Kind   { return KindLeaveNetwork }

var networks = table[Network]{
	number: 20, name: "network", key: func(n *Network) string { return n.ID },
	order: "name", others: map[string]func(*Network) string{"name": func(n *Network) string { return n.Name }},
}

var attachments = attachmentsAs(21, "attachment")

func attachmentsAs(number byte, name string) table[Attachment] {
	return table[Attachment]{
		number: number, name: name,
		key:  func(a *Attachment) string { return a.NetworkID + a.ContainerID },
		node: func(a *Attachment) string { return a.NodeID },
		others: map[string]func(*Attachment) string{
			"container": func(a *Attachment) string { return a.ContainerID },
			"network":   func(a *Attachment) string { return a.NetworkID },
			"address": func(a *Attachment) string {
				if !a.Address.IsValid() {
					return ""
				}
				return a.NetworkID + a.Address.String()
			},
		},
	}
}

func networkTable() declaration {
	return networks.with(does(createNetwork), does(restoreNetwork), does(removeNetwork))
}

func attachmentTable() declaration {
	return attachments.with(does(joinNetworks), does(leaveNetwork))
}

// Networks are the user-defined networks of a view, by name.
func Networks(v View) []Network { return networks.list(v) }

// Attachments are all containers' parts in user-defined networks.
func Attachments(v View) []Attachment { return attachments.list(v) }

// AttachmentsOf are a container's parts in user-defined networks: two in each that has IPv6.
func AttachmentsOf(of View, container string) []Attachment {
	v, ok := under(of)
	if !ok {
		return nil
	}
	t := v.db.Txn(false)
	return copies(append(attachments.by(t, "container", container), attachments6.by(t, "container", container)...))
}

// Limits of what may be asked for.
const (
	maxNetworks    = 4096
	maxNetworkName = 255
	maxJoins       = 64 // networks of one container
)

func createNetwork(t tx, c CreateNetwork) (Result, error) {
	n := c.Network
	if n.ID == "" || n.Name == "" || len(n.Name) > maxNetworkName {
		return Result{}, api.InvalidArgument("invalid network name %q", n.Name[:min(len(n.Name), maxNetworkName)])
	}
	if same, ok := networks.get(t.Txn, n.ID); ok {
		return Result{Network: same}, nil
	}
	if _, ok := networks.first(t.Txn, "name", n.Name); ok {
		return Result{}, api.Conflict("network with name %s already exists", n.Name)
	}
	all := networks.all(t.Txn)
	if len(all) >= maxNetworks {
		return Result{}, api.Unavailable("there are %d networks already", len(all))
	}
	if err := address(t, &n, all, c.Avoid); err != nil {
		return Result{}, err
	}
	numbers := map[uint32]bool{}
	for _, o := range all {
		numbers[o.VNI] = true
	}
	// Not the one of a network that went a moment ago: some hosts may still have that.
	for n.VNI = FirstVNI + uint32(t.index%VNIs); numbers[n.VNI]; {
		n.VNI = FirstVNI + (n.VNI-FirstVNI+1)%VNIs
	}
	n.Created, n.Last = t.at, n.Gateway
	shown := n
	return Result{Network: &shown}, networks.put(t, &n)
}

// address gives a network what it doesn't have yet of a subnet and a gateway.
func address(t tx, n *Network, others []*Network, avoid []netip.Prefix) error {
	taken := []netip.Prefix{DefaultSubnet}
	if s := rowSettings(t); s.Subnet.IsValid() {
		taken[0] = s.Subnet
	}
	for _, o := range others {
		taken = append(taken, o.Subnet)
	}
	if n.Subnet.IsValid() {
		if overlaps(taken, n.Subnet) {
			return ErrOverlap
		}
	} else if n.Subnet = freeSubnet(append(taken, avoid...)); !n.Subnet.IsValid() {
		return api.Unavailable("all predefined address pools have been fully subnetted")
	}
	n.Gateway = gatewayOf(*n)
	return checkAddresses(*n)
}

// ErrOverlap refuses a subnet that is in use.
var ErrOverlap = api.Errorf(errdefs.ErrPermissionDenied, "invalid pool request: Pool overlaps with other one on this address space")

// gatewayOf is the gateway that was asked for, or else the first address for a host.
func gatewayOf(n Network) netip.Addr {
	switch {
	case n.Gateway.IsValid():
		return n.Gateway
	case n.Range.IsValid() && n.Range.Addr() != n.Subnet.Addr():
		return n.Range.Addr()
	}
	return n.Subnet.Addr().Next()
}

// forHosts says whether a host of a subnet may have an address.
func forHosts(subnet netip.Prefix, a netip.Addr) bool {
	return subnet.Contains(a) && a != subnet.Addr() && (a.Is6() || a != lastOf(subnet))
}

func overlaps(all []netip.Prefix, p netip.Prefix) bool {
	return slices.ContainsFunc(all, p.Overlaps)
}

// checkAddresses says what is wrong with what was asked for of a network's addresses.
func checkAddresses(n Network) error {
	s := n.Subnet
	switch {
	case !s.Addr().Is4() || s != s.Masked():
		return api.InvalidArgument("invalid subnet %s: it should be %s, an IPv4 network", s, s.Masked())
	case s.Bits() < 8 || s.Bits() > 29 || s.Addr().IsLoopback() || s.Addr().IsMulticast() || s.Addr().IsUnspecified():
		return api.InvalidArgument("invalid subnet %s: its prefix length must lie between 8 and 29", s)
	}
	return checkWithin(n)
}

// checkWithin refuses a gateway or a range outside the subnet.
func checkWithin(n Network) error {
	switch s := n.Subnet; {
	case !forHosts(s, n.Gateway):
		return api.InvalidArgument("invalid gateway %s: it is no address for a host of subnet %s", n.Gateway, s)
	case n.Range.IsValid() && (!s.Contains(n.Range.Addr()) || n.Range.Bits() < s.Bits() || n.Range != n.Range.Masked()):
		return api.InvalidArgument("invalid ip-range %s: it is no part of subnet %s", n.Range, s)
	}
	return nil
}

// pools are where subnets are chosen, and how long their prefixes are.
func pools() []pool {
	return []pool{{netip.MustParsePrefix("172.16.0.0/12"), 20}, {netip.MustParsePrefix("192.168.0.0/16"), 24}}
}

// InPools says whether an automatic subnet could overlap p.
func InPools(p netip.Prefix) bool {
	return slices.ContainsFunc(pools(), func(o pool) bool { return o.Overlaps(p) })
}

type pool struct {
	netip.Prefix
	bits int
}

// freeSubnet is the first subnet of the pools that overlaps none; invalid if all do. It leaves
// out 172.16 and 172.17: many networks of companies are in one, Docker's own in the other.
func freeSubnet(taken []netip.Prefix) netip.Prefix {
	taken = append(taken, netip.MustParsePrefix("172.16.0.0/15"))
	for _, p := range pools() {
		for a := p.Addr(); p.Contains(a); {
			s := netip.PrefixFrom(a, p.bits)
			if !overlaps(taken, s) {
				return s
			}
			a = lastOf(s).Next()
		}
	}
	return netip.Prefix{}
}

// lastOf is the last address of an IPv4 prefix.
func lastOf(p netip.Prefix) netip.Addr {
	a := p.Masked().Addr().As4()
	for bit := p.Bits(); bit < 32; bit++ {
		a[bit/8] |= 1 << (7 - bit%8)
	}
	return netip.AddrFrom4(a)
}

func restoreNetwork(t tx, c RestoreNetwork) (Result, error) {
	if rowSettings(t).Begun {
		return Result{}, api.Conflict("a backup can't be restored into a cluster that has nodes")
	}
	return Result{}, networks.put(t, &c.Network)
}

func removeNetwork(t tx, c RemoveNetwork) (Result, error) {
	n, ok := networks.get(t.Txn, c.ID)
	if !ok {
		return Result{}, nil
	}
	in := attachments.by(t.Txn, "network", n.ID)
	var active []string
	for _, a := range in {
		if x, ok := containers.get(t.Txn, a.ContainerID); ok && (Live(x.State) || isStarting(t, x)) {
			active = append(active, "name:\""+x.Name+"\" id:\""+x.ID[:min(12, len(x.ID))]+"\"")
		}
	}
	if len(active) > 0 {
		return Result{}, api.Errorf(errdefs.ErrPermissionDenied, "error while removing network: network %s has active endpoints (%s)",
			n.Name, strings.Join(active, ", "))
	}
	for _, f := range families() {
		if err := errors.Join(f.detach(t, "network", n.ID), f.networks.drop(t, n)); err != nil {
			return Result{}, err
		}
	}
	return Result{}, nil
}

func joinNetworks(t tx, c JoinNetworks) (Result, error) {
	x, ok := containers.get(t.Txn, c.ContainerID)
	if !ok {
		return Result{}, noSuchContainer(c.ContainerID)
	}
	var res Result
	var changes []func() error // none before all is sure
	for _, f := range families() {
		wanted, err := f.joined(t, x, c.Networks)
		if err != nil {
			return Result{}, err
		}
		for _, a := range wanted {
			change, err := f.assign(t, &a, c.Now)
			if err != nil {
				return Result{}, err
			}
			res.Attachments, changes = append(res.Attachments, a), append(changes, change)
		}
	}
	if c.Now && !Live(x.State) {
		starting := *x
		starting.Starting = t.at
		changes = append(changes, func() error { return containers.put(t, &starting) })
	}
	for _, change := range changes {
		if err := change(); err != nil {
			return Result{}, err
		}
	}
	return res, nil
}

// assign chooses an address for an attachment that has none. It returns the change that stores it.
func (f family) assign(t tx, a *Attachment, now bool) (func() error, error) {
	n, ok := f.networks.get(t.Txn, a.NetworkID)
	if !ok {
		return nil, api.NotFound("network %s not found", a.NetworkID)
	}
	if a.Address.IsValid() {
		return func() error { return f.attachments.put(t, a) }, nil
	}
	address, from, err := f.freeAddress(t, n, a.Fixed)
	if err != nil && (now || !errdefs.IsConflict(err)) {
		return nil, err
	}
	a.Address = address
	return func() error { return f.give(t, n, a, from) }, nil
}

// joined are a container's parts in the networks that it asks for, or in all that it is in. One
// that has another address than the one asked for has none.
func (f family) joined(t tx, x *Container, asked []Join) ([]Attachment, error) {
	in := copies(f.attachments.by(t.Txn, "container", x.ID))
	if len(asked) == 0 {
		return in, nil
	}
	var wanted []Attachment
	count := len(in)
	for _, j := range f.asked(t, asked) {
		if slices.ContainsFunc(wanted, func(a Attachment) bool { return a.NetworkID == j.NetworkID }) {
			continue
		}
		a := Attachment{NetworkID: j.NetworkID, ContainerID: x.ID, NodeID: x.NodeID}
		if has, ok := f.attachments.get(t.Txn, j.NetworkID+x.ID); ok {
			a = *has
		} else {
			count++
		}
		if j.Address.IsValid() {
			if a.Fixed = j.Address; a.Address != j.Address {
				a.Address = netip.Addr{}
			}
		}
		wanted = append(wanted, a)
	}
	if count > maxJoins {
		return nil, api.InvalidArgument("a container can be in %d networks at most", maxJoins)
	}
	return wanted, nil
}

// give writes down who has an address now, and that from, if there is one, has it no more.
func (f family) give(t tx, n *Network, a, from *Attachment) error {
	if from != nil {
		without := *from
		without.Address = netip.Addr{}
		if err := f.attachments.put(t, &without); err != nil {
			return err
		}
	}
	if a.Address.IsValid() && !a.Fixed.IsValid() {
		changed := *n
		changed.Last = a.Address
		if err := f.networks.put(t, &changed); err != nil {
			return err
		}
	}
	return f.attachments.put(t, a)
}

// freeAddress finds an address in a network: the one that is wanted, or any. Nobody has it, or a
// container that doesn't run, which is then returned. Addresses that were given back rest until
// all others have had their turn: who still knows the container before meets nobody rather than
// a stranger.
func (f family) freeAddress(t tx, n *Network, want netip.Addr) (netip.Addr, *Attachment, error) {
	holder := func(a netip.Addr) (*Attachment, bool) {
		has, ok := f.attachments.first(t.Txn, "address", n.ID+a.String())
		if !ok {
			return nil, true
		}
		x, ok := containers.get(t.Txn, has.ContainerID)
		return has, !ok || !isStarting(t, x) && (ended(x.State) || x.State == StateCreated)
	}
	if want.IsValid() {
		if !forHosts(n.Subnet, want) {
			return netip.Addr{}, nil, api.InvalidArgument("invalid address %s: It does not belong to any of this network's subnets", want)
		}
		from, free := holder(want)
		if !free || want == n.Gateway {
			return netip.Addr{}, nil, api.Conflict("Address already in use")
		}
		return want, from, nil
	}
	in := n.Subnet
	if n.Range.IsValid() {
		in = n.Range
	}
	var spare *Attachment
	start := n.Last
	if !in.Contains(start) {
		start = in.Addr()
	}
	for a := start.Next(); ; a = a.Next() {
		if !in.Contains(a) {
			a = in.Addr()
		}
		if forHosts(n.Subnet, a) && a != n.Gateway {
			has, free := holder(a)
			if has == nil {
				return a, nil, nil
			}
			if free && spare == nil && !has.Fixed.IsValid() {
				spare = has
			}
		}
		if a == start {
			break
		}
	}
	if spare != nil {
		return spare.Address, spare, nil
	}
	return netip.Addr{}, nil, api.Conflict("no available IPv%d addresses on this network's address pools: %s (%s)", f.version, n.Name, n.ID)
}

// rejoinNetworks notes the addresses of a container that came with its node, as far as nobody has
// them now.
func rejoinNetworks(t tx, x *Container) error {
	for _, e := range x.Summary.Networks {
		if err := errors.Join(ipv4().rejoin(t, x, e.NetworkID, e.IPAddress), ipv6().rejoin(t, x, e.NetworkID, e.GlobalIPv6Address)); err != nil {
			return err
		}
	}
	return nil
}

func (f family) rejoin(t tx, x *Container, network string, a netip.Addr) error {
	n, ok := f.networks.get(t.Txn, network)
	if !ok || !n.Subnet.Contains(a) {
		return nil
	}
	if _, taken := f.attachments.first(t.Txn, "address", n.ID+a.String()); taken || a == n.Gateway {
		return nil
	}
	return f.attachments.put(t, &Attachment{NetworkID: n.ID, ContainerID: x.ID, NodeID: x.NodeID, Address: a})
}

func leaveNetwork(t tx, c LeaveNetwork) (Result, error) {
	key := c.NetworkID + c.ContainerID
	return Result{}, errors.Join(ipv4().detach(t, "id", key), ipv6().detach(t, "id", key))
}

// leaveNetworks ends all that a container has of networks.
func leaveNetworks(t tx, container string) error {
	return errors.Join(ipv4().detach(t, "container", container), ipv6().detach(t, "container", container))
}

// detach drops the attachments that an index lists under a key.
func (f family) detach(t tx, index, key string) error {
	for _, a := range f.attachments.by(t.Txn, index, key) {
		if err := f.attachments.drop(t, a); err != nil {
			return err
		}
	}
	return nil
}
