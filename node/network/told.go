package network

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/overlay"
	"github.com/shoal-engine/shoal/node/network/statefile"
)

// told is what the cluster said last: overlay.json.
type told struct {
	On       bool // there were routes once: what is smaller and guarded since stays so
	Routes   []Route
	Forwards []Forward
	Networks []Network `json:",omitempty"`
}

// check drops what can't be followed, or not together with this node's subnet.
func (t *told) check(own netip.Prefix) {
	t.Routes = slices.DeleteFunc(slices.Clone(t.Routes), func(r Route) bool { return overlay.Check(own, []Route{r}) != nil })
	t.Forwards = slices.DeleteFunc(slices.Clone(t.Forwards), func(f Forward) bool { return f.Check() != nil })
	t.Networks = slices.DeleteFunc(slices.Clone(t.Networks), func(n Network) bool { return n.check() != nil })
}

// SetSubnet changes this node's slice of the container network, as when it joins a
// cluster. Containers connected before keep their addresses and everything they have:
// they go on to reach other containers here, the outside and, with this node's address, the
// overlay; only containers on other nodes can't reach them but through published ports.
func (h *Host) SetSubnet(ctx context.Context, subnet, cluster netip.Prefix) error {
	next := newLease(subnet, cluster)
	// Config's subnet isn't there at the next start.
	if h.main.current() == next && statefile.Read[lease](h.files, "subnet.json") == next {
		return nil
	}
	if err := h.takeLease(next); err != nil {
		return err
	}
	return h.Setup(ctx)
}

// takeLease makes a subnet the current one, also for the next start.
func (h *Host) takeLease(l lease) error {
	h.kernel.Lock()
	defer h.kernel.Unlock()
	if err := h.open(); err != nil {
		return err
	}
	if err := h.main.use(l, statefile.Read[cursor](h.files, "ipam.json")); err != nil {
		return err
	}
	h.mu.Lock()
	h.told.check(l.Subnet)
	h.mu.Unlock()
	return h.files.WriteSynced("subnet.json", l)
}

// SetRoutes makes the other nodes' containers reachable: exactly these. The first call
// with routes turns the overlay on. The routes are kept until the next call, also over a
// restart. A route whose subnet overlaps this node's or an earlier route's is refused.
func (h *Host) SetRoutes(ctx context.Context, routes []Route) error {
	if err := h.status.await(ctx); err != nil {
		return err
	}
	h.kernel.Lock()
	defer h.kernel.Unlock()
	if err := overlay.Check(h.main.current().Subnet, routes); err != nil {
		return err
	}
	err := h.hear(func(t *told) { t.Routes, t.On = slices.Clone(routes), t.On || len(routes) > 0 })
	if err != nil {
		return err
	}
	// Whom to let in comes before whom to send to.
	if err := h.syncRules(); err != nil {
		return api.Internal("set routes: %w", err)
	}
	if err := h.syncDevices(); err != nil {
		return api.Internal("set routes: %w", err)
	}
	return nil
}

// Routed are the subnets that this host has routes to, in any table. With ipv6 it adds the host's IPv6
// routes, addresses and routers, but not those of containers' networks.
func (h *Host) Routed(ipv6 bool) (all []netip.Prefix) {
	err := h.ns.Do(func() error {
		nl, err := namespace.Netlink(unix.NETLINK_ROUTE) // h.nl may be busy for long
		if err != nil {
			return err
		}
		defer nl.Close()
		all, err = links.Routed(nl, ipv6)
		return err
	})
	h.warn("the host's routes can't be read; a new network may hide one", err)
	return all
}

// SetForwards makes ports of this host lead to containers on other nodes: exactly these.
// A local publish of the same port wins while it lasts, but for that of Forward.Over. A port
// that some other program of this host listens on is left to it, with a word in the log. The
// forwards are kept until the next call, also over a restart.
func (h *Host) SetForwards(ctx context.Context, forwards []Forward) error {
	if err := h.status.await(ctx); err != nil {
		return err
	}
	forwards = slices.Clone(forwards)
	for i := range forwards {
		if err := forwards[i].Check(); err != nil {
			return err
		}
	}
	changed, err := h.settle(forwards)
	if err == nil && len(changed) > 0 {
		err = h.resync(changed)
	}
	if err != nil {
		return api.Internal("set forwards: %w", err)
	}
	return nil
}

// settle gives the ports of forwards that came or went.
func (h *Host) settle(forwards []Forward) (changed []Publish, err error) {
	h.kernel.Lock()
	defer h.kernel.Unlock()
	have := h.heard().Forwards
	changed = append(without(have, forwards), without(forwards, have)...)
	if len(changed) > 0 {
		err = h.hear(func(t *told) { t.Forwards = forwards })
		h.ports.Settle(forwards)
	}
	return changed, err
}

// without are the ports of those forwards that others don't have.
func without(forwards, others []Forward) []Publish {
	var ps []Publish
	for _, f := range forwards {
		if !slices.Contains(others, f) {
			ps = append(ps, f.Publish)
		}
	}
	return ps
}

// Taken says whether another program of this host has a port, so that it can't lead to a
// container.
func (h *Host) Taken(p Publish) bool { return h.ports.Taken(p) }

// SetNetworks says which user-defined networks there are: exactly these. They are kept until the
// next call, also over a restart. One that isn't named any more goes at the first call after its last
// container.
func (h *Host) SetNetworks(ctx context.Context, networks []Network) error {
	if err := h.status.await(ctx); err != nil {
		return err
	}
	for _, n := range networks {
		if err := n.check(); err != nil {
			return err
		}
	}
	h.kernel.Lock()
	defer h.kernel.Unlock()
	all, changed, gone := h.users.set(networks, h.records.inhabited)
	err := h.hear(func(t *told) { t.Networks = all })
	for _, id := range changed {
		err = errors.Join(err, h.sync(id, h.main.device().mtu))
	}
	if gone {
		err = errors.Join(err, h.cleanNetworks(), h.syncRulesAndIPv6())
	}
	return err
}

// Internal says whether an address is in a network that leads nowhere else. A removed network may
// still have containers here when another one has got its subnet: then any such network counts.
func (h *Host) Internal(a netip.Addr) bool {
	return slices.ContainsFunc(h.users.list(), func(u *userNetwork) bool {
		n := u.description()
		return n.Internal && n.Subnet.Contains(a)
	})
}
