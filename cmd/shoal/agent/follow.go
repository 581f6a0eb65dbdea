package agent

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	mobynet "github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/discovery"
	"github.com/shoal-engine/shoal/node/network"
	"github.com/shoal-engine/shoal/node/network/tunnel"
	"github.com/shoal-engine/shoal/transfer/p2p"
)

// plan is what this host's kernel and connections should be like, as far as the
// catalog decides it.
type plan struct {
	routes   []network.Route
	forwards []network.Forward
	networks []network.Network
	peers    map[string][]string // by node ID, where its blobs are served
	tunnel   []tunnel.Peer       // nodes that this one encrypts to
	apart    []string            // nodes that encrypt, if this one doesn't, and the reverse
}

// planFor reads the plan of one node out of a view.
func planFor(v catalog.View, self string) plan {
	p := plan{peers: map[string][]string{}}
	own, _ := v.Node(self)
	for _, n := range v.Nodes() {
		if n.ID == self {
			continue
		}
		p.peers[n.ID] = n.Bulk
		if n.Subnet.IsValid() && n.Host.IsValid() {
			host := hostFrom(own, n)
			if !host.IsValid() {
				p.apart = append(p.apart, n.Name)
				continue
			}
			if n.WireGuard != 0 {
				p.tunnel = append(p.tunnel, tunnel.Peer{Key: p2p.PublicKey(n.ID), Host: netip.AddrPortFrom(n.Host, n.WireGuard), Address: host})
			}
			p.routes = append(p.routes, network.Route{
				NodeID: n.ID, Host: host, Subnet: n.Subnet, Control: addrPorts(slices.Concat([]string{n.Gossip}, n.Control, n.Bulk)),
				KeepsClients: n.KeepsClients, Addresses: n.Addresses,
			})
		}
	}
	p.networks = networksFor(v, self)
	denied := map[catalog.Port]string{} // ports that containers of this node lost to others
	for _, c := range v.Containers() {
		if c.NodeID == self && c.Denied {
			for _, port := range c.Ports {
				if !port.HostIP.IsLoopback() { // nobody else wants those
					denied[catalog.Port{HostPort: port.HostPort, Proto: port.Proto}] = c.ID
				}
			}
		}
	}
	for _, c := range v.Containers() {
		// A container that is lost keeps its forwards: what can't be reached refuses
		// connections by itself, and one whose agent alone died still serves.
		c.Lost = false
		if len(c.Ports) == 0 || c.NodeID == self || c.Denied || !discovery.Up(&c) {
			continue
		}
		n, _ := v.Node(c.NodeID)
		if !n.Subnet.IsValid() {
			continue
		}
		for _, port := range c.Ports {
			if port.HostPort == 0 || (port.HostIP.IsValid() && !port.HostIP.IsUnspecified()) {
				continue
			}
			p.forwards = append(p.forwards, network.Forward{
				Publish: network.Publish{HostPort: port.HostPort, ContainerPort: port.ContainerPort, Proto: mobynet.IPProtocol(port.Proto)},
				Target:  netip.AddrPortFrom(n.Subnet.Masked().Addr(), port.HostPort), // its host's address in the overlay
				Over:    denied[catalog.Port{HostPort: port.HostPort, Proto: port.Proto}],
			})
		}
	}
	slices.SortFunc(p.forwards, func(a, b network.Forward) int { return a.Target.Compare(b.Target) })
	return p
}

// hostFrom is where the overlay of one node reaches another: at its address in the tunnel if both
// encrypt, and nowhere if only one does.
func hostFrom(own, n catalog.Node) netip.Addr {
	switch {
	case (own.WireGuard != 0) != (n.WireGuard != 0):
		return netip.Addr{}
	case n.WireGuard != 0:
		return tunnel.Address(n.Subnet)
	}
	return n.Host
}

// networksFor are the user-defined networks as one node needs them.
func networksFor(v catalog.View, self string) []network.Network {
	var all []network.Network
	at, six := map[string]int{}, catalog.Networks6(v)
	for _, n := range catalog.Networks(v) {
		at[n.ID] = len(all)
		all = append(all, describe(n, six[n.ID]))
	}
	for _, a := range catalog.Attachments6(v) {
		if a.NodeID == self && a.Address.IsValid() {
			all[at[a.NetworkID]].Addresses6[a.ContainerID] = a.Address
		}
	}
	own, _ := v.Node(self)
	for _, a := range catalog.Attachments(v) {
		if !a.Address.IsValid() {
			continue
		}
		n := &all[at[a.NetworkID]]
		if a.NodeID == self {
			n.Addresses[a.ContainerID] = a.Address
		} else if peer, ok := v.Node(a.NodeID); ok {
			if host := hostFrom(own, peer); host.Is4() && !slices.Contains(n.Peers, host) {
				n.Peers = append(n.Peers, host)
			}
		}
	}
	for _, n := range all {
		slices.SortFunc(n.Peers, netip.Addr.Compare)
	}
	return all
}

// describe is a network without its containers. six is zero if it has no IPv6.
func describe(n, six catalog.Network) network.Network {
	out := network.Network{
		ID: n.ID, Name: n.Name, VNI: n.VNI, Internal: n.Internal,
		Subnet: n.Subnet, Gateway: n.Gateway, Addresses: map[string]netip.Addr{},
		Subnet6: six.Subnet, Gateway6: six.Gateway, Addresses6: map[string]netip.Addr{},
	}
	out.MTU, _ = listing.MTU(n.Options, six.Subnet.IsValid()) // older versions took any value, to no effect
	if n.OnParent() {
		out.Parent = network.ParentOf(n.Driver, n.Options)
	}
	return out
}

// addrPorts reads the TCP addresses that a node listens at, as "ip:port" or as
// multiaddresses. It leaves others out.
func addrPorts(listed []string) []netip.AddrPort {
	var out []netip.AddrPort
	for _, s := range listed {
		if parts := strings.Split(s, "/"); len(parts) == 5 && parts[1] == "ip4" && parts[3] == "tcp" {
			s = parts[2] + ":" + parts[4]
		}
		if a, err := netip.ParseAddrPort(s); err == nil {
			out = append(out, a)
		}
	}
	return out
}

// fabric is what a plan changes.
type fabric interface {
	SetRoutes(ctx context.Context, routes []network.Route) error
	SetForwards(ctx context.Context, forwards []network.Forward) error
	SetNetworks(ctx context.Context, networks []network.Network) error
	SetTunnel(ctx context.Context, peers []tunnel.Peer) error
}

// peerBook is where addresses of other nodes are kept.
type peerBook interface {
	SetPeer(id string, addrs []string)
	ForgetPeer(id string)
}

// follow keeps the host as the catalog wants it, until ctx ends. What fails is
// tried again, at the next change or after a moment.
func follow(ctx context.Context, r catalog.Reader, self string, net fabric, bulk peerBook, log *slog.Logger) error {
	var done plan
	var told string // the last error
	var apart []string
	const retry = 5 * time.Second
	for {
		view := r.View()
		want := planFor(view, self)
		if len(want.apart) > 0 && !slices.Equal(apart, want.apart) {
			log.Warn("containers here and on these nodes don't reach each other: set network.encrypt on all nodes or on none", "nodes", want.apart)
		}
		apart = want.apart
		err := apply(ctx, &done, want, net, bulk)
		if err != nil && ctx.Err() == nil && err.Error() != told {
			log.Warn("the host's network is not as the cluster wants it; trying again", "err", err)
			told = err.Error()
		}
		wait, cancel := ctx, context.CancelFunc(func() {})
		if err != nil {
			wait, cancel = context.WithTimeout(ctx, retry)
		}
		err = r.Wait(wait, view.Index())
		cancel()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil && !errors.Is(err, context.DeadlineExceeded) {
			return err
		}
	}
}

// applyPeers tells bulk where the other nodes serve blobs.
func applyPeers(done *plan, want plan, bulk peerBook) {
	for id := range done.peers {
		if _, still := want.peers[id]; !still {
			bulk.ForgetPeer(id)
		}
	}
	for id, addrs := range want.peers {
		if !slices.Equal(done.peers[id], addrs) {
			bulk.SetPeer(id, addrs)
		}
	}
	done.peers = maps.Clone(want.peers)
}

// apply makes only the changes that differ from what was done. What fails holds nothing else up.
func apply(ctx context.Context, done *plan, want plan, net fabric, bulk peerBook) error {
	applyPeers(done, want, bulk)
	return errors.Join(
		change(ctx, &done.tunnel, want.tunnel, net.SetTunnel),
		change(ctx, &done.networks, want.networks, net.SetNetworks), // first: containers wait for their addresses
		change(ctx, &done.routes, want.routes, net.SetRoutes),
		change(ctx, &done.forwards, want.forwards, net.SetForwards),
	)
}

// change does what is wanted unless it is done.
func change[T any](ctx context.Context, done *[]T, want []T, do func(context.Context, []T) error) error {
	if reflect.DeepEqual(*done, want) {
		return nil
	}
	err := do(ctx, want)
	if err == nil {
		*done = want
	}
	return err
}
