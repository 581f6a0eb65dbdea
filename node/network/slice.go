package network

import (
	"fmt"
	"net/netip"
	"slices"
	"sync"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/links"
)

// slice is this host's part of the default network: a subnet whose addresses the host gives its
// containers itself. The overlay routes what is for other hosts' slices.
type slice struct {
	id      string
	records *records

	mu        sync.Mutex
	lease     lease // without a subnet before this node is leased one
	addresses *ipam.Pool
	bridge    bridge
}

// lease is subnet.json.
type lease struct {
	Subnet  netip.Prefix `json:"subnet"`
	Cluster netip.Prefix `json:"cluster"` // what the subnets of all nodes lie in
}

// newLease is for a subnet; without a cluster's it stands alone.
func newLease(subnet, cluster netip.Prefix) lease {
	if !cluster.IsValid() {
		cluster = subnet
	}
	return lease{subnet.Masked(), cluster.Masked()}
}

// fits says whether there is a lease, and of the pool that this node is set to.
func (l lease) fits(pool netip.Prefix) bool {
	return ipam.Check(l.Subnet) == nil && l.Cluster.Contains(l.Subnet.Addr()) &&
		(!pool.IsValid() || pool.Contains(l.Subnet.Addr()))
}

func (l lease) gateway() netip.Addr {
	if !l.Subnet.IsValid() {
		return netip.Addr{}
	}
	return ipam.Gateway(l.Subnet)
}

// use makes a lease the current one. The search for free addresses starts where c says, if that is
// of the same subnet.
func (s *slice) use(l lease, c cursor) error {
	if err := ipam.Check(l.Subnet); err != nil {
		return err
	}
	if !l.Cluster.Contains(l.Subnet.Addr()) || l.Cluster.Bits() > l.Subnet.Bits() {
		return api.InvalidArgument("container subnet %s does not lie in the cluster's %s", l.Subnet, l.Cluster)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lease, s.addresses = l, ipam.New(l.Subnet)
	if c.Subnet == l.Subnet {
		s.addresses.Resume(c.Next)
	}
	for _, r := range s.records.list() {
		if err := s.reserve(r); err != nil {
			return err
		}
	}
	return nil
}

// reserve notes that a container found here has its addresses. Caller holds mu or is alone.
func (s *slice) reserve(r record) error {
	for _, e := range r.Endpoints {
		if e.Network != "" || !s.lease.Subnet.Contains(e.Address.Addr()) {
			continue
		}
		if err := s.addresses.Reserve(e.Address.Addr()); err != nil {
			return fmt.Errorf("address %s of container %s: %w", e.Address.Addr(), r.ContainerID, err)
		}
	}
	return nil
}

func (s *slice) current() lease {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lease
}

// cursor is ipam.json: where the search for the next free address starts. To lose it costs addresses
// a little of their rest, no correctness.
type cursor struct {
	Subnet netip.Prefix `json:"subnet"`
	Next   netip.Addr   `json:"next"`
}

func (s *slice) cursor() cursor {
	s.mu.Lock()
	defer s.mu.Unlock()
	return cursor{s.lease.Subnet, s.addresses.Next()}
}

// join takes an address for a container: the wanted one, or any.
func (s *slice) join(a Attachment) (spot, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	address := a.Address
	var err error
	if address.IsValid() {
		err = s.addresses.Reserve(address)
	} else {
		address, err = s.addresses.Take()
	}
	if err != nil {
		return spot{}, err
	}
	return spot{Plug: s.bridge.plug(netip.PrefixFrom(address, s.lease.Subnet.Bits()), s.lease.gateway(), a.MAC)}, nil
}

// leave gives back the addresses that a container had here.
func (s *slice) leave(endpoints ...endpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range endpoints {
		if s.addresses != nil && e.Network == "" {
			s.addresses.Release(e.Address.Addr())
		}
	}
}

// strays are containers' parts in the network with an address of a subnet of before.
func (s *slice) strays(rs ...record) []endpoint {
	subnet := s.current().Subnet
	var es []endpoint
	for _, r := range rs {
		for _, e := range r.Endpoints {
			if e.Network == "" && !subnet.Contains(e.Address.Addr()) {
				es = append(es, e)
			}
		}
	}
	return es
}

// device implements segment.
func (s *slice) device() bridge {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.bridge
}

// sync implements segment.
func (s *slice) sync(w wiring) error {
	l, name := s.current(), w.scope.Bridge()
	addrs := []netip.Prefix{netip.PrefixFrom(l.gateway(), l.Subnet.Bits())}
	var strays []netip.Addr
	for _, e := range s.strays(s.records.list()...) {
		// Only what is needed: the rest of the old subnet may be another node's slice.
		strays = append(strays, e.Address.Addr())
		if p := netip.PrefixFrom(e.Gateway, 32); !slices.Contains(addrs, p) {
			addrs = append(addrs, p)
		}
	}
	br, err := links.EnsureBridge(w.nl, name, links.StableMAC(name), w.mtu, addrs, netip.Prefix{})
	if err != nil {
		return err
	}
	if err := links.SetHostRoutes(w.nl, br, strays); err != nil {
		return err
	}
	s.mu.Lock()
	s.bridge = bridge{br.Attrs().Index, w.mtu}
	s.mu.Unlock()
	if !w.told.On {
		return nil
	}
	return w.vxlan(w.scope.VXLAN(), w.VNI).Route(w.nl, w.told.Routes, w.KeepsClients)
}
