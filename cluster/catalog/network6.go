package catalog

import (
	"net/netip"
	"slices"

	"github.com/shoal-engine/shoal/api"
)

// The commands about extended networks: those with IPv6, and those on a parent link.
const (
	KindCreateExtendedNetwork  Kind = 50
	KindRestoreExtendedNetwork Kind = 51
)

// extendedNetworks is the first format that has them. Older commands write to the tables of this file
// only for a network with IPv6, so older versions never apply one differently.
const extendedNetworks = 6

// CreateExtendedNetwork makes a network that older versions would set up wrongly.
type CreateExtendedNetwork struct {
	CreateNetwork
	IPv6 *Network // only Subnet, Range and Gateway count; nil: no IPv6
}

// RestoreExtendedNetwork brings such a network back.
type RestoreExtendedNetwork struct {
	RestoreNetwork
	IPv6 *Network
}

// Kind implements Command, here and below.
func (CreateExtendedNetwork) Kind() Kind  { return KindCreateExtendedNetwork }
func (RestoreExtendedNetwork) Kind() Kind { return KindRestoreExtendedNetwork }

// A network with IPv6 has a second record for these addresses, and so has each of its attachments.
var (
	networks6    = table[Network]{number: 30, name: "network6", key: func(n *Network) string { return n.ID }}
	attachments6 = attachmentsAs(31, "attachment6")
)

func network6Table() declaration {
	return networks6.with(since(extendedNetworks, does(createExtendedNetwork)), since(extendedNetworks, does(restoreExtendedNetwork)))
}

// Networks6 are the IPv6 addressing of the networks that have it, by network ID.
func Networks6(v View) map[string]Network {
	all := map[string]Network{}
	for _, n := range networks6.list(v) {
		all[n.ID] = n
	}
	return all
}

// Attachments6 are all containers' IPv6 addresses.
func Attachments6(v View) []Attachment { return attachments6.list(v) }

// OnParent says whether the network's containers sit on a link of their host instead of a bridge.
func (n Network) OnParent() bool { return n.Driver == "macvlan" || n.Driver == "ipvlan" }

// Joins asks for a container's part in a network; an invalid address means any.
func Joins(network string, v4, v6 netip.Addr) []Join {
	if !v6.IsValid() {
		return []Join{{network, v4}}
	}
	return []Join{{network, v6}, {network, v4}} // a network without IPv6 reads only the first, and refuses it
}

// family is the tables of one version of IP.
type family struct {
	version     int
	networks    *table[Network]
	attachments *table[Attachment]
}

func ipv4() family       { return family{4, &networks, &attachments} }
func ipv6() family       { return family{6, &networks6, &attachments6} }
func families() []family { return []family{ipv4(), ipv6()} }

// asked is what joins ask of this family.
func (f family) asked(t tx, joins []Join) []Join {
	var out, other []Join
	for _, j := range joins {
		_, dual := networks6.get(t.Txn, j.NetworkID)
		if six := dual && j.Address.Is6(); six == (f.version == 6) {
			out = append(out, j)
		} else if dual {
			other = append(other, Join{NetworkID: j.NetworkID})
		}
	}
	return append(out, other...) // the first join of each network counts
}

func createExtendedNetwork(t tx, c CreateExtendedNetwork) (Result, error) {
	if _, again := networks.get(t.Txn, c.Network.ID); again || c.IPv6 == nil {
		return createNetwork(t, c.CreateNetwork)
	}
	s, gateway := c.IPv6.Subnet, gatewayOf(*c.IPv6)
	six := Network{ID: c.Network.ID, Name: c.Network.Name, Subnet: s, Range: c.IPv6.Range, Gateway: gateway, Last: gateway}
	switch a := s.Addr(); {
	case s != s.Masked():
		return Result{}, api.InvalidArgument("invalid subnet %s: it should be %s", s, s.Masked())
	case !a.Is6() || a.Is4In6() || !a.IsGlobalUnicast() || s.Bits() < 16 || s.Bits() > 126:
		return Result{}, api.InvalidArgument("invalid subnet %s: use global or unique local addresses, and a prefix length between 16 and 126", s)
	case slices.ContainsFunc(networks6.all(t.Txn), func(o *Network) bool { return o.Subnet.Overlaps(s) }):
		return Result{}, ErrOverlap
	}
	if err := checkWithin(six); err != nil {
		return Result{}, err
	}
	res, err := createNetwork(t, c.CreateNetwork)
	if err != nil {
		return Result{}, err
	}
	return res, networks6.put(t, &six)
}

func restoreExtendedNetwork(t tx, c RestoreExtendedNetwork) (Result, error) {
	res, err := restoreNetwork(t, c.RestoreNetwork)
	if err != nil || c.IPv6 == nil {
		return res, err
	}
	return res, networks6.put(t, c.IPv6)
}
