package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/events"
	mobynet "github.com/moby/moby/api/types/network"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/node/network"
	"github.com/shoal-engine/shoal/node/runtime/defaults"
)

// place is where a container is to run in the network.
type place struct {
	netns   defaults.Namespace
	sandbox network.Sandbox // zero if it has none of its own
	shares  *ctr            // whose network it shares, if it does
}

// connect finds or makes a container's place in the network.
func (n *Node) connect(ctx context.Context, r record) (place, error) {
	mode := r.HostConfig.NetworkMode
	switch {
	case mode.IsHost():
		return place{netns: defaults.Namespace{Host: true}}, nil
	case mode.IsContainer():
		return n.join(mode.ConnectedContainer())
	}
	for name, e := range r.Endpoints { // the cluster names its own by ID
		if !listing.IsPredefined(name) && e.NetworkID == "" {
			return place{}, api.NotFound("network %s not found", name)
		}
	}
	q := request(r)
	if err := n.claimAddresses(ctx, q); err != nil {
		return place{}, err
	}
	s, err := n.network.Connect(ctx, q)
	if lacks := n.network.Info().Lacks; err != nil && lacks != nil && len(q.Networks) > 0 {
		return n.onHost(r, lacks)
	}
	if err == nil {
		s, err = n.publish(ctx, r, s)
	}
	if err != nil {
		return place{}, err
	}
	for name := range r.Endpoints {
		n.emitNetwork(events.ActionConnect, r, name)
	}
	return place{netns: defaults.Namespace{Path: s.NetnsPath}, sandbox: s}, nil
}

// onHost is the place of a container on a host that can't give it a network of its own.
func (n *Node) onHost(r record, lacks error) (place, error) {
	for name := range r.Endpoints {
		if !listing.IsPredefined(name) {
			return place{}, api.Unavailable("containers can't be in network %s here: %w", name, lacks)
		}
	}
	ports, err := publishes(r)
	if err != nil {
		return place{}, err
	}
	if len(ports) > 0 {
		return place{}, api.Unavailable("ports can't be published here: %w. Without -p, the container's ports are the host's", lacks)
	}
	n.log.Warn("a container has the host's network, as it can't have its own", "container", r.ID, "err", lacks)
	return place{netns: defaults.Namespace{Host: true}}, nil
}

// join is the place of another container, which must run.
func (n *Node) join(ref string) (place, error) {
	other, err := n.index.find(ref)
	if err != nil {
		return place{}, err
	}
	r := other.get()
	if !r.State.live() {
		return place{}, api.Conflict("cannot join network namespace of a non running container: container %s is %s", r.Name, r.State.Status)
	}
	if r.HostConfig.NetworkMode.IsHost() {
		return place{netns: defaults.Namespace{Host: true}, shares: other}, nil
	}
	return place{netns: processNamespace(r.State.Pid, "net"), shares: other}, nil
}

func processNamespace(pid int, kind string) defaults.Namespace {
	return defaults.Namespace{Path: fmt.Sprintf("/proc/%d/ns/%s", pid, kind), Joined: true}
}

// request asks for the container's networks.
func request(r record) network.Request {
	q := network.Request{ContainerID: r.ID}
	if r.HostConfig.NetworkMode.IsNone() || r.Config.NetworkDisabled {
		return q
	}
	for _, name := range networkOrder(r) {
		q.Networks = append(q.Networks, attachment(name, r.Endpoints[name]))
	}
	return q
}

// publishes are the ports that the container's configuration publishes.
func publishes(r record) ([]network.Publish, error) {
	var ports []network.Publish
	for port, bindings := range r.HostConfig.PortBindings {
		for _, b := range bindings {
			first, _, err := hostPorts(b.HostPort)
			if err != nil {
				return nil, err
			}
			ports = append(ports, publishAt(port, b.HostIP, first))
		}
		if len(bindings) == 0 {
			ports = append(ports, publishAt(port, netip.Addr{}, 0))
		}
	}
	if r.HostConfig.PublishAllPorts {
		for port := range r.Config.ExposedPorts {
			if _, bound := r.HostConfig.PortBindings[port]; !bound {
				ports = append(ports, publishAt(port, netip.Addr{}, 0))
			}
		}
	}
	slices.SortFunc(ports, func(a, b network.Publish) int {
		return int(a.ContainerPort) - int(b.ContainerPort)
	})
	return ports, nil
}

// networkOrder are the names of a container's networks: first the one that leads elsewhere if
// nobody says otherwise, which is the one it was made for.
func networkOrder(r record) []string {
	rank := func(name string) int {
		rank := 0
		if e := r.Endpoints[name]; e != nil {
			rank = -2 * e.GwPriority
		}
		if name == r.HostConfig.NetworkMode.NetworkName() {
			rank--
		}
		return rank
	}
	return slices.SortedFunc(maps.Keys(r.Endpoints), func(a, b string) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), strings.Compare(a, b))
	})
}

// attachment is what a container asks for in a network.
func attachment(name string, asked *mobynet.EndpointSettings) network.Attachment {
	if asked == nil {
		return network.Attachment{}
	}
	a := network.Attachment{MAC: net.HardwareAddr(asked.MacAddress)}
	if name != mobynet.NetworkBridge {
		a.Network = asked.NetworkID
	}
	if asked.IPAMConfig != nil {
		a.Address, a.Address6, a.LinkLocal = asked.IPAMConfig.IPv4Address, asked.IPAMConfig.IPv6Address, asked.IPAMConfig.LinkLocalIPs
	}
	return a
}

// hostPorts reads a published port or range; zero is any.
func hostPorts(s string) (first, last uint16, err error) {
	if s == "" {
		return 0, 0, nil
	}
	ports, err := mobynet.ParsePortRange(s)
	if err != nil {
		return 0, 0, api.InvalidArgument("invalid port specification: %q", s)
	}
	return ports.Start(), ports.End(), nil
}

// portRanges are the last ports of published ranges: one free port of each is wanted.
func portRanges(h *container.HostConfig) map[network.Publish]uint16 {
	ranges := map[network.Publish]uint16{}
	for port, bindings := range h.PortBindings {
		for _, b := range bindings {
			if first, last, err := hostPorts(b.HostPort); err == nil && last > first {
				ranges[publishAt(port, b.HostIP, first)] = last
			}
		}
	}
	return ranges
}

func publishAt(port mobynet.Port, ip netip.Addr, host uint16) network.Publish {
	return network.Publish{HostIP: ip, HostPort: host, ContainerPort: port.Num(), Proto: port.Proto()}
}

// claimAddresses has the cluster say which addresses the container has in user-defined networks.
// If it doesn't, they are those that it said before.
func (n *Node) claimAddresses(ctx context.Context, q network.Request) error {
	in := slices.DeleteFunc(slices.Clone(q.Networks), func(a network.Attachment) bool { return a.Network == "" })
	if len(in) == 0 {
		return nil
	}
	var claimed map[string][]netip.Addr
	if n.cfg.Claims != nil {
		var err error
		if claimed, err = n.cfg.Claims.ClaimAddresses(ctx, q.ContainerID, in); err != nil {
			return err
		}
	}
	for i, a := range q.Networks {
		if a.Network != "" {
			q.Networks[i].Address, q.Networks[i].Address6 = byVersion(claimed[a.Network])
		}
	}
	return nil
}

func byVersion(addresses []netip.Addr) (v4, v6 netip.Addr) {
	for _, a := range addresses {
		if a.Is6() {
			v6 = a
		} else {
			v4 = a
		}
	}
	return v4, v6
}

// claimTries is how many ports the cluster is asked for before one must be free on this host.
const claimTries = 10

// publish opens the ports of a connected container. As with Docker, they are neither open nor taken
// as long as it is in internal networks only.
func (n *Node) publish(ctx context.Context, r record, s network.Sandbox) (network.Sandbox, error) {
	if !s.Outside || len(s.Ports) > 0 {
		return s, nil
	}
	ports, err := publishes(r)
	if err != nil || len(ports) == 0 {
		return s, err
	}
	return n.publishClaimed(ctx, r, ports)
}

// publishClaimed opens the ports that the cluster gives the container. Where another program of
// this host has one, the next is asked for.
func (n *Node) publishClaimed(ctx context.Context, r record, ports []network.Publish) (network.Sandbox, error) {
	ranges := portRanges(r.HostConfig)
	if n.cfg.Claims == nil {
		return n.publishRange(ctx, r, ports, ranges)
	}
	wanted := make([]PortRange, len(ports))
	for i, p := range ports {
		wanted[i] = PortRange{p, max(p.HostPort, ranges[p])}
	}
	for try := 1; ; try++ {
		claimed, err := n.cfg.Claims.ClaimPorts(ctx, r.ID, wanted)
		if err != nil {
			return network.Sandbox{}, err
		}
		if claimed == nil {
			return n.publishRange(ctx, r, ports, ranges)
		}
		for i := range ports {
			ports[i].HostPort = claimed[i]
		}
		s, err := n.network.Publish(ctx, r.ID, r.Name, ports)
		if !errors.Is(err, unix.EADDRINUSE) || try == claimTries || !advance(wanted, claimed) {
			return s, err
		}
	}
}

// advance leaves those ports out that were tried. It is false if nothing else was wanted.
func advance(wanted []PortRange, tried []uint16) (more bool) {
	for i, w := range wanted {
		if w.HostPort == 0 {
			w.Last = math.MaxUint16
		}
		if tried[i] < w.Last {
			wanted[i].HostPort, wanted[i].Last = tried[i]+1, w.Last
			more = true
		}
	}
	return more
}

// publishRange opens ports that the cluster hasn't given. Where a range of host ports was published
// it goes on to the next port while one is taken.
func (n *Node) publishRange(ctx context.Context, r record, ports []network.Publish, ranges map[network.Publish]uint16) (network.Sandbox, error) {
	type span struct {
		at          int
		first, last uint16
	}
	var spans []span
	for i, p := range ports {
		if last, ok := ranges[p]; ok {
			spans = append(spans, span{i, p.HostPort, last})
		}
	}
	made, err := n.network.Publish(ctx, r.ID, r.Name, ports)
	for _, s := range spans {
		for port := s.first; err != nil && port < s.last && ctx.Err() == nil; {
			port++
			ports[s.at].HostPort = port
			made, err = n.network.Publish(ctx, r.ID, r.Name, ports)
		}
	}
	return made, err
}

// disconnect frees what connect made; again is no error. It logs a failure: what
// is left is freed when the container starts again or is removed.
func (n *Node) disconnect(ctx context.Context, r record) {
	_, connected := n.network.Sandbox(r.ID)
	if err := n.network.Disconnect(ctx, r.ID); err != nil {
		n.log.Warn("disconnect the container", "container", r.ID, "err", err)
		return
	}
	if connected {
		for name := range r.Endpoints {
			n.emitNetwork(events.ActionDisconnect, r, name)
		}
	}
}

func (n *Node) emitNetwork(action events.Action, r record, name string) {
	kind := mobynet.NetworkBridge
	if name == mobynet.NetworkNone {
		kind = "null"
	}
	n.journal.add(events.NetworkEventType, action, n.networkOf(r, name), map[string]string{
		"container": r.ID, "name": name, "type": kind,
	})
}

// portMap tells which host ports answer for the container; ports that are only
// exposed are there without.
func portMap(r record, published []network.Publish) mobynet.PortMap {
	ports := mobynet.PortMap{}
	for p := range r.Config.ExposedPorts {
		ports[p] = nil
	}
	for _, p := range published {
		port, ok := mobynet.PortFrom(p.ContainerPort, p.Proto)
		if !ok {
			continue
		}
		ip := p.HostIP
		if !ip.IsValid() {
			ip = netip.IPv4Unspecified()
		}
		ports[port] = append(ports[port], mobynet.PortBinding{HostIP: ip, HostPort: fmt.Sprint(p.HostPort)})
	}
	return ports
}

// settings is what inspection shows of a container's place in its network.
func settings(asked *mobynet.EndpointSettings, e network.Endpoint, networkID string) *mobynet.EndpointSettings {
	s := asked.Copy()
	if s == nil {
		s = &mobynet.EndpointSettings{}
	}
	s.DNSNames = nil // as far as the caller made them up
	s.IPv6Gateway, s.GlobalIPv6Address, s.GlobalIPv6PrefixLen = e.Gateway6, e.Address6.Addr(), max(0, e.Address6.Bits())
	s.NetworkID, s.EndpointID = networkID, e.ID
	s.Gateway, s.IPAddress = e.Gateway, e.Address.Addr()
	if e.Address.IsValid() {
		s.IPPrefixLen = e.Address.Bits()
	}
	if e.MAC != nil { // else it doesn't run, and will have the one that was asked for
		s.MacAddress = mobynet.HardwareAddr(e.MAC)
	}
	return s
}
