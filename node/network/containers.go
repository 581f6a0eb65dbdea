package network

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	mobynet "github.com/moby/moby/api/types/network"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
)

// containers gives the host's containers their parts in networks.
type containers struct {
	fabric
	ids keyLock // who holds a container's lock may change its record
}

// Connect implements node.Networker. It waits for the first Setup, and for a subnet: an
// address of any other could be another container's.
func (c *containers) Connect(ctx context.Context, r Request) (Sandbox, error) {
	if err := check(r); err != nil {
		return Sandbox{}, err
	}
	err := wait(ctx, c.status.ready)
	if err == nil && len(r.Networks) > 0 {
		err = wait(ctx, c.status.leased)
	}
	if err != nil {
		return Sandbox{}, err
	}
	unlock := c.ids.lock(r.ContainerID)
	defer unlock()
	if err := c.disconnect(r.ContainerID); err != nil {
		return Sandbox{}, err
	}
	if err := ctx.Err(); err != nil {
		return Sandbox{}, err
	}
	rec := record{ContainerID: r.ContainerID, ID: links.RandomID(32)}
	if len(r.Networks) == 0 {
		err = c.connectNone(&rec)
	} else {
		err = c.connectLinks(ctx, r, &rec)
	}
	if err != nil {
		return Sandbox{}, err
	}
	return c.sandbox(rec), nil
}

// check refuses requests that can't be met.
func check(r Request) error {
	if !fileName.MatchString(r.ContainerID) {
		return api.InvalidArgument("invalid container ID %q", r.ContainerID)
	}
	for _, a := range r.Networks {
		if a.MAC != nil && (len(a.MAC) != 6 || a.MAC[0]&1 != 0) {
			return api.InvalidArgument("invalid MAC address: %s", a.MAC)
		}
	}
	return nil
}

func (c *containers) connectNone(rec *record) (err error) {
	if rec.Netns, err = c.pool.Bare(); err != nil {
		return err
	}
	defer c.pool.Settle()
	if err := c.records.enter(*rec); err != nil {
		c.warn("a namespace stays", c.pool.Dissolve(rec.Netns))
		return err
	}
	return nil
}

func (c *containers) connectLinks(ctx context.Context, r Request, rec *record) error {
	if err := c.status.Degraded(); err != nil {
		return err
	}
	first, err := c.place(ctx, r.Networks[0], rec.ContainerID)
	if err != nil {
		return err
	}
	var p links.Prepared
	if first.parent != nil {
		p.Netns, err = c.pool.Bare()
	} else {
		p, err = c.pool.Take()
	}
	if err != nil {
		c.main.leave(first.endpoint())
		return err
	}
	defer c.pool.Settle()
	defer p.Veth.Close()
	rec.Netns = p.Netns
	if first.parent != nil {
		err = c.plugOnParent(first, rec)
	} else {
		err = c.plugIn(p.Veth, first, rec)
	}
	for _, a := range r.Networks[1:] {
		if err == nil {
			err = c.extend(ctx, a, rec)
		}
	}
	if err == nil {
		err = c.arrive(*rec)
	}
	if err != nil {
		c.warn("a namespace stays", c.dissolve(*rec))
		c.main.leave(rec.Endpoints...)
	}
	return err
}

// dissolve lets go of a container's namespace. Links on a parent go at once: the container's next
// start needs their addresses.
func (c *containers) dissolve(rec record) error {
	for _, e := range rec.Endpoints {
		if !e.bridged() {
			c.warn("a link stays until its namespace ends", c.unplug(rec, e))
		}
	}
	return c.pool.Dissolve(rec.Netns, rec.links()...)
}

// unplug deletes one of a container's links.
func (c *containers) unplug(rec record, e endpoint) error {
	if e.bridged() {
		return links.Delete(c.nl, e.Link)
	}
	return links.DeleteChild(c.pool.Path(rec.Netns), e.inside())
}

// place finds a container's place in a network. If it is the first one here, the network's devices are made.
func (c *containers) place(ctx context.Context, a Attachment, container string) (to spot, err error) {
	if a.Network == "" || a.Network == c.main.id {
		if err = c.status.Degraded(); err == nil {
			to, err = c.main.join(a)
		}
	} else {
		to, err = c.joinNetwork(ctx, a, container)
	}
	to.More = a.LinkLocal
	return to, err
}

func (c *containers) joinNetwork(ctx context.Context, a Attachment, container string) (spot, error) {
	a, err := c.users.await(ctx, container, a)
	if err != nil {
		return spot{}, err
	}
	c.kernel.Lock()
	defer c.kernel.Unlock()
	u := c.users.find(a.Network)
	if u == nil {
		return spot{}, api.NotFound("network %s not found", a.Network)
	}
	if !u.synced {
		if err := errors.Join(c.sync(a.Network, c.main.device().mtu), c.syncRulesAndIPv6()); err != nil {
			u.synced = false // the next container tries again
			return spot{}, api.Internal("make network %s: %w", u.description().Name, err)
		}
	}
	to := u.spot(a)
	switch {
	case to.parent == nil:
		// A route that leads nowhere would have programs wait before they try IPv4.
		to.IPv6.Route = to.IPv6.Route && c.forwarding.CanIPv6()
	case to.parent.Driver == "ipvlan" && a.MAC != nil:
		return spot{}, api.InvalidArgument("ipvlan interfaces do not support custom mac address assignment")
	}
	return to, nil
}

// plugIn connects a container's link with a network.
func (c *containers) plugIn(v links.Veth, to spot, rec *record) error {
	e := to.endpoint()
	e.Link, e.Inside = v.Name, v.Inside()
	to.Route = !to.internal && rec.exit() < 0
	rec.Endpoints = append(rec.Endpoints, e)
	if err := v.Connect(c.nl, to.Plug); err != nil {
		return api.Internal("make container network: %w", err)
	}
	if to.network != "" {
		c.warn("hosts may look for a container where it was before", links.Announce(c.nl, v.Name, c.pool.Path(rec.Netns), to.Address))
	}
	if err := links.ConnectIPv6(c.pool.Path(rec.Netns), e.Inside, to.Plug); err != nil {
		return api.Internal("make container network: %w", err)
	}
	return nil
}

// extend gives a container a link to one more network.
func (c *containers) extend(ctx context.Context, a Attachment, rec *record) error {
	to, err := c.place(ctx, a, rec.ContainerID)
	if err != nil {
		return err
	}
	if to.parent != nil {
		return c.plugOnParent(to, rec)
	}
	ns, err := os.Open(c.pool.Path(rec.Netns))
	if err != nil {
		return fmt.Errorf("open the container's network: %w", err)
	}
	defer ns.Close()
	return namespace.In(ns, func() error {
		v, err := c.pool.NewVeth(c.nl, ns, rec.freeLink(), to.MTU)
		if err != nil {
			c.main.leave(to.endpoint())
			return err
		}
		defer v.Close()
		return c.plugIn(v, to, rec)
	})
}

// Attach implements node.Networker.
func (c *containers) Attach(ctx context.Context, containerID string, a Attachment) error {
	if err := c.status.await(ctx); err != nil {
		return err
	}
	unlock := c.ids.lock(containerID)
	defer unlock()
	old, ok := c.records.find(containerID)
	if !ok {
		return api.NotFound("container %s has no network", containerID)
	}
	rec := old
	rec.Endpoints = slices.Clone(old.Endpoints)
	err := c.extend(ctx, a, &rec)
	if err == nil {
		err = c.records.enter(rec)
	}
	if err == nil && len(rec.Ports) > 0 {
		err = c.resync(rec.publishes())
	}
	if err != nil && len(rec.Endpoints) > len(old.Endpoints) {
		err = errors.Join(err, c.detach(rec, len(old.Endpoints)))
	}
	return err
}

// Detach implements node.Networker.
func (c *containers) Detach(ctx context.Context, containerID, network string) error {
	if err := c.status.await(ctx); err != nil {
		return err
	}
	if network == c.main.id {
		network = ""
	}
	unlock := c.ids.lock(containerID)
	defer unlock()
	rec, _ := c.records.find(containerID)
	i := slices.IndexFunc(rec.Endpoints, func(e endpoint) bool { return e.Network == network })
	if i < 0 {
		return nil
	}
	return c.detach(rec, i)
}

// detach takes one of a container's links away. Caller holds the container's lock.
func (c *containers) detach(rec record, i int) error {
	gone, exit := rec.Endpoints[i], rec.exit()
	rec.Endpoints = slices.Delete(slices.Clone(rec.Endpoints), i, i+1)
	if err := c.unplug(rec, gone); err != nil {
		return err
	}
	if err := c.records.enter(rec); err != nil {
		return err
	}
	c.main.leave(gone)
	if now := rec.exit(); exit == i && now >= 0 {
		if err := c.route(rec, rec.Endpoints[now]); err != nil {
			return err
		}
	}
	switch {
	case len(rec.Ports) == 0:
		return nil
	case rec.exit() < 0:
		return c.unpublish(rec)
	default:
		return c.resync(rec.publishes())
	}
}

// route leads what a container sends elsewhere through one of its networks.
func (c *containers) route(rec record, e endpoint) error {
	return namespace.At(c.pool.Path(rec.Netns), func() error {
		nl, err := namespace.Netlink(unix.NETLINK_ROUTE)
		if err != nil {
			return err
		}
		defer nl.Close()
		if err := nl.RouteReplace(&netlink.Route{Gw: e.Gateway.AsSlice()}); err != nil {
			return fmt.Errorf("add default route via %s: %w", e.Gateway, err)
		}
		return nil
	})
}

// arrive notes a container that is connected, or does nothing.
func (c *containers) arrive(rec record) error {
	err := c.records.enter(rec)
	if err == nil && len(c.main.strays(rec)) > 0 { // the subnet changed meanwhile
		c.kernel.Lock()
		err = errors.Join(c.syncDevices(), c.syncRules())
		c.kernel.Unlock()
	}
	if err != nil {
		c.warn("network state is not undone", c.withdraw(rec.ContainerID))
	}
	return err
}

// Publish implements node.Networker.
func (c *containers) Publish(_ context.Context, containerID, name string, wanted []Publish) (Sandbox, error) {
	wanted = slices.Clone(wanted)
	for i := range wanted {
		p := &wanted[i]
		p.Proto, p.HostIP = cmp.Or(p.Proto, mobynet.TCP), p.HostIP.Unmap()
		if err := p.Check(); err != nil {
			return Sandbox{}, err
		}
	}
	unlock := c.ids.lock(containerID)
	defer unlock()
	rec, ok := c.records.find(containerID)
	if !ok || len(rec.Ports) > 0 || rec.exit() < 0 {
		return Sandbox{}, api.Conflict("container %s can't publish ports: it has some, or no network that leads elsewhere", containerID)
	}
	taken, err := c.ports.Claim(containerID, wanted)
	if err != nil {
		return Sandbox{}, api.Internal("driver failed programming external connectivity on endpoint %s (%s): %w", cmp.Or(name, containerID), rec.Endpoints[0].ID, err)
	}
	rec.setPublishes(taken)
	if err = c.records.enter(rec); err == nil {
		err = c.resync(taken)
	}
	if err != nil {
		c.warn("ports stay open", c.unpublish(rec))
		return Sandbox{}, api.Internal("publish ports of container %s: %w", containerID, err)
	}
	return c.sandbox(rec), nil
}

// unpublish closes a container's ports. Caller holds the container's lock.
func (c *containers) unpublish(rec record) error {
	had := rec.publishes()
	rec.Ports = nil
	err := c.records.enter(rec)
	c.ports.Release(rec.ContainerID)
	return errors.Join(err, c.resync(had))
}

// DisconnectAll disconnects all whose IDs begin so.
func (c *containers) DisconnectAll(ctx context.Context, prefix string) error {
	var errs []error
	for _, r := range c.records.list() {
		if strings.HasPrefix(r.ContainerID, prefix) {
			errs = append(errs, c.Disconnect(ctx, r.ContainerID))
		}
	}
	return errors.Join(errs...)
}

// Disconnect implements node.Networker.
func (c *containers) Disconnect(ctx context.Context, containerID string) error {
	if err := wait(ctx, c.status.ready); err != nil {
		return err
	}
	unlock := c.ids.lock(containerID)
	defer unlock()
	return c.disconnect(containerID)
}

// disconnect undoes a Connect as far as it got. Caller holds the container's lock.
func (c *containers) disconnect(id string) error {
	rec, ok := c.records.find(id)
	if !ok {
		return nil
	}
	if err := c.dissolve(rec); err != nil {
		return api.Internal("disconnect container %s: %w", id, err)
	}
	if err := c.withdraw(id); err != nil {
		return api.Internal("disconnect container %s: %w", id, err)
	}
	c.main.leave(rec.Endpoints...)
	if len(c.main.strays(rec)) > 0 {
		c.kernel.Lock()
		defer c.kernel.Unlock()
		if c.status.Degraded() == nil {
			c.warn("an old address stays on the bridge", c.syncDevices())
		}
	}
	return nil
}

// withdraw forgets a container and closes its ports.
func (c *containers) withdraw(id string) error {
	rec := c.records.forget(id)
	if len(rec.Ports) > 0 {
		c.ports.Release(id)
		if err := c.resync(rec.publishes()); err != nil {
			return err
		}
	}
	return c.records.erase(id)
}

// repairLinks makes links of containers anew that somebody deleted. Caller holds kernel.
func (c *containers) repairLinks() {
	for _, r := range c.records.list() {
		for _, e := range r.Endpoints {
			c.warn("link of container "+r.ContainerID+" is not as it was", c.repairLink(r, e))
		}
	}
}

func (c *containers) repairLink(r record, e endpoint) error {
	if !e.bridged() {
		return nil // the host has no end of it
	}
	n := c.segment(e.Network)
	if n == nil || n.device().index == 0 {
		return fmt.Errorf("network %s isn't there", e.Network)
	}
	mac, err := net.ParseMAC(e.MAC)
	if err != nil {
		return err
	}
	to := n.device().plug(e.Address, e.Gateway, mac)
	l, err := c.nl.LinkByName(e.Link)
	if !links.NotFound(err) {
		if err == nil {
			err = links.JoinBridge(c.nl, l, to.Bridge, mac)
		}
		return err
	}
	exit := r.exit()
	to.Route = exit >= 0 && r.Endpoints[exit].ID == e.ID
	ns, err := os.Open(c.pool.Path(r.Netns))
	if err != nil {
		return fmt.Errorf("reconnect: %w", err)
	}
	defer ns.Close()
	return namespace.In(ns, func() error {
		v, err := links.MakeVeth(c.nl, ns, e.Link, e.inside(), to.MTU)
		if err != nil {
			return err
		}
		defer v.Close()
		if err := v.Connect(c.nl, to); err != nil {
			return err
		}
		to.IPv6 = e.IPv6
		return links.ConnectIPv6(ns.Name(), e.inside(), to)
	})
}

// Sandbox implements node.Networker.
func (c *containers) Sandbox(containerID string) (Sandbox, bool) {
	rec, ok := c.records.find(containerID)
	if !ok {
		return Sandbox{}, false
	}
	return c.sandbox(rec), true
}

// sandbox is a record as others see it.
func (c *containers) sandbox(rec record) Sandbox {
	s := Sandbox{ID: rec.ID, NetnsPath: c.pool.Path(rec.Netns), Ports: rec.publishes(), Outside: rec.exit() >= 0}
	for _, e := range rec.Endpoints {
		mac, _ := net.ParseMAC(e.MAC) // checked when it was read
		s.Endpoints = append(s.Endpoints, Endpoint{
			ID: e.ID, NetworkID: cmp.Or(e.Network, c.main.id), MAC: mac,
			Address: e.Address, Gateway: e.Gateway, Address6: e.IPv6.Address, Gateway6: e.IPv6.Gateway,
		})
	}
	if first := slices.IndexFunc(rec.Endpoints, endpoint.bridged); first >= 0 { // only bridges lead to the resolver
		if s.DNS = slices.Clone(c.cfg.DNS); len(s.DNS) == 0 {
			// Who asks from an internal network is told of its containers only.
			s.DNS = append(s.DNS, s.Endpoints[max(first, rec.exit())].Gateway)
		}
	}
	return s
}
