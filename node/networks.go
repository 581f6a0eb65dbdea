package node

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/events"
	mobynet "github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/node/network"
)

// fixedNetworkID is the ID of a network that every host has and that nobody made.
func fixedNetworkID(name string) string {
	sum := sha256.Sum256([]byte("network " + name))
	return hex.EncodeToString(sum[:])
}

// networkID is the ID of one of this host's networks.
func (n *Node) networkID(name string) string {
	if name == mobynet.NetworkBridge {
		if id := n.network.Info().ID; id != "" {
			return id
		}
	}
	return fixedNetworkID(name)
}

// networkOf is the ID of one of a container's networks.
func (n *Node) networkOf(r record, name string) string {
	if listing.IsPredefined(name) {
		return n.networkID(name)
	}
	return r.Endpoints[name].NetworkID // none if there was no such network
}

// ListNetworks implements api.Networks.
func (n *Node) ListNetworks(ctx context.Context, f api.Filters) ([]mobynet.Inspect, error) {
	all, err := n.allNetworks(ctx)
	if err != nil {
		return nil, err
	}
	return listing.Networks(all, f)
}

// InspectNetwork implements api.Networks.
func (n *Node) InspectNetwork(ctx context.Context, id string, o api.NetworkInspectOptions) (mobynet.Inspect, error) {
	all, err := n.allNetworks(ctx)
	if err != nil {
		return mobynet.Inspect{}, err
	}
	return listing.FindNetwork(slices.DeleteFunc(all, func(w mobynet.Inspect) bool { return o.Scope != "" && o.Scope != w.Scope }), id)
}

// errOfCluster refuses on a node's own socket what the whole cluster has to know.
var errOfCluster = api.Unavailable("networks belong to a cluster: begin one by `shoal init`, and use its socket")

// CreateNetwork implements api.Networks.
func (n *Node) CreateNetwork(context.Context, mobynet.CreateRequest) (mobynet.CreateResponse, error) {
	return mobynet.CreateResponse{}, errOfCluster
}

// RemoveNetwork implements api.Networks.
func (n *Node) RemoveNetwork(ctx context.Context, id string) error {
	w, err := n.InspectNetwork(ctx, id, api.NetworkInspectOptions{})
	if err != nil {
		return err
	}
	return listing.PredefinedNetwork(w.Name)
}

// PruneNetworks implements api.Networks. There are only the networks that every engine has.
func (n *Node) PruneNetworks(_ context.Context, f api.Filters) (mobynet.PruneReport, error) {
	_, err := listing.PrunableNetworks(nil, f, time.Now())
	return mobynet.PruneReport{}, err
}

// ConnectNetwork implements api.Networks. The cluster says by an ID which of its networks it means.
func (n *Node) ConnectNetwork(ctx context.Context, name string, o mobynet.ConnectRequest) error {
	asked := o.EndpointConfig.Copy()
	if asked == nil {
		asked = &mobynet.EndpointSettings{}
	}
	if err := checkEndpoint(name, asked); err != nil {
		return err
	}
	if asked.NetworkID == "" || listing.IsPredefined(name) {
		w, err := n.InspectNetwork(ctx, name, api.NetworkInspectOptions{})
		if err != nil {
			return err
		}
		name = w.Name
	}
	return n.changeNetworks(ctx, o.Container, name, func(c *ctr, r record) error {
		if _, in := r.Endpoints[name]; in && r.State.live() {
			return api.Errorf(errdefs.ErrPermissionDenied, "endpoint with name %s already exists in network %s", r.Name, name)
		}
		if r.State.live() {
			if err := n.enterNetwork(ctx, r, attachment(name, asked)); err != nil {
				return err
			}
		}
		err := c.update(func(r *record) error {
			if r.Endpoints == nil {
				r.Endpoints = map[string]*mobynet.EndpointSettings{}
			}
			r.Endpoints[name] = asked
			return nil
		})
		if err != nil && r.State.live() {
			err = errors.Join(err, n.network.Detach(ctx, c.id, asked.NetworkID))
		}
		if err == nil && r.State.live() {
			n.emitNetwork(events.ActionConnect, c.get(), name)
		}
		return err
	})
}

// checkEndpoint refuses addresses that a container can't have.
func checkEndpoint(name string, e *mobynet.EndpointSettings) error {
	if e.IPAMConfig == nil {
		return nil
	}
	local := e.IPAMConfig.LinkLocalIPs
	switch six := e.IPAMConfig.IPv6Address; {
	case e.IPAMConfig.IPv4Address.Unmap().Is6():
		return api.InvalidArgument("invalid IPv4 address: %s", e.IPAMConfig.IPv4Address)
	case six.Is4():
		return api.InvalidArgument("invalid IPv6 address: %s", six)
	case six.IsValid() && listing.IsPredefined(name):
		return api.InvalidArgument("network %s has no IPv6: use one made by `docker network create --ipv6`", name)
	case slices.ContainsFunc(local, netip.Addr.Is6):
		return api.NotImplemented("link-local IPv6 addresses are not supported yet")
	}
	for _, a := range local {
		if !a.IsLinkLocalUnicast() {
			return api.InvalidArgument("invalid link-local address: %s", a)
		}
	}
	return nil
}

// enterNetwork puts a running container into one more network. If that is its first one that leads
// elsewhere, its ports open.
func (n *Node) enterNetwork(ctx context.Context, r record, a network.Attachment) error {
	if err := n.network.Attach(ctx, r.ID, a); err != nil {
		return err
	}
	s, _ := n.network.Sandbox(r.ID)
	_, err := n.publish(ctx, r, s)
	if err == nil {
		return nil
	}
	if n.cfg.Claims != nil {
		_, free := n.cfg.Claims.ClaimPorts(ctx, r.ID, nil)
		err = errors.Join(err, free)
	}
	return errors.Join(err, n.network.Detach(ctx, r.ID, a.Network))
}

// DisconnectNetwork implements api.Networks.
func (n *Node) DisconnectNetwork(ctx context.Context, name string, o mobynet.DisconnectRequest) error {
	if w, err := n.InspectNetwork(ctx, name, api.NetworkInspectOptions{}); err == nil {
		name = w.Name
	}
	return n.changeNetworks(ctx, o.Container, name, func(c *ctr, r record) error {
		asked, in := r.Endpoints[name]
		if !in {
			if some, err := n.detachUnrecorded(ctx, r); some {
				return err
			}
			return api.Errorf(errdefs.ErrPermissionDenied, "container %s is not connected to network %s", r.Name, name)
		}
		if r.State.live() {
			if err := n.network.Detach(ctx, c.id, attachment(name, asked).Network); err != nil {
				return err
			}
		}
		err := c.update(func(r *record) error { delete(r.Endpoints, name); return nil })
		if err == nil && r.State.live() {
			n.emitNetwork(events.ActionDisconnect, r, name) // whoever hears it looks at the container
		}
		return err
	})
}

// detachUnrecorded takes a container out of networks that its record doesn't name, and says whether
// there were any: an agent that dies while it connects a container leaves such.
func (n *Node) detachUnrecorded(ctx context.Context, r record) (some bool, err error) {
	main := n.network.Info().ID
	recorded := map[string]bool{}
	for name, asked := range r.Endpoints {
		recorded[cmp.Or(attachment(name, asked).Network, main)] = true
	}
	s, _ := n.network.Sandbox(r.ID)
	for _, e := range s.Endpoints {
		if !recorded[e.NetworkID] {
			some = true
			err = errors.Join(err, n.network.Detach(ctx, r.ID, e.NetworkID))
		}
	}
	return some, err
}

// changeNetworks changes which networks a container is in, and what it is told of them.
func (n *Node) changeNetworks(ctx context.Context, id, name string, change func(*ctr, record) error) error {
	c, err := n.find(ctx, id)
	if err != nil {
		return err
	}
	if err := c.op.acquire(ctx); err != nil {
		return err
	}
	defer c.op.release()
	r := c.get()
	if err := checkNetworks(r.HostConfig.NetworkMode, name); err != nil {
		return err
	}
	if err := change(c, r); err != nil {
		return err
	}
	if r = c.get(); !r.State.live() {
		return nil
	}
	s, _ := n.network.Sandbox(c.id)
	return n.writeFiles(r, place{sandbox: s})
}

// checkNetworks refuses one more network to a container that can't have several.
func checkNetworks(mode container.NetworkMode, more string) error {
	switch {
	case mode.IsContainer():
		return api.InvalidArgument("container sharing network namespace with another container or host cannot be connected to any other network")
	case mode.IsHost() || more == mobynet.NetworkHost:
		return api.InvalidArgument("container cannot be disconnected from host network or connected to host network")
	case mode.IsNone() || more == mobynet.NetworkNone:
		return api.InvalidArgument("container cannot be connected to multiple networks with one of the networks in private (none) mode")
	}
	return nil
}

// allNetworks describes bridge, host and none, with who is connected.
func (n *Node) allNetworks(ctx context.Context) ([]mobynet.Inspect, error) {
	if err := n.up(ctx); err != nil {
		return nil, err
	}
	info := n.network.Info()
	bridge := describeNetwork(mobynet.NetworkBridge, n.networkID(mobynet.NetworkBridge), "bridge")
	bridge.IPAM.Config = []mobynet.IPAMConfig{{Subnet: info.Subnet, Gateway: info.Gateway}}
	bridge.Options = map[string]string{
		"com.docker.network.bridge.default_bridge":       "true",
		"com.docker.network.bridge.enable_icc":           "true",
		"com.docker.network.bridge.enable_ip_masquerade": "true",
		"com.docker.network.bridge.host_binding_ipv4":    "0.0.0.0",
		"com.docker.network.bridge.name":                 info.Bridge,
		"com.docker.network.driver.mtu":                  decimal(uint64(info.MTU)),
	}
	all := []mobynet.Inspect{
		bridge,
		describeNetwork(mobynet.NetworkHost, fixedNetworkID(mobynet.NetworkHost), "host"),
		describeNetwork(mobynet.NetworkNone, fixedNetworkID(mobynet.NetworkNone), "null"),
	}
	for _, c := range n.index.all() {
		r := c.get()
		if !r.State.live() {
			continue
		}
		for name := range r.Endpoints {
			s, _ := n.network.Sandbox(r.ID)
			e := s.In(n.networkID(name))
			for i := range all {
				if all[i].Name == name {
					all[i].Containers[r.ID] = mobynet.EndpointResource{
						Name: r.Name, EndpointID: e.ID,
						MacAddress: mobynet.HardwareAddr(e.MAC), IPv4Address: e.Address,
					}
				}
			}
		}
	}
	return all, nil
}

func describeNetwork(name, id, driver string) mobynet.Inspect {
	return mobynet.Inspect{
		Network: mobynet.Network{
			Name: name, ID: id, Scope: "local", Driver: driver, EnableIPv4: true, Created: time.Unix(0, 0).UTC(),
			IPAM:    mobynet.IPAM{Driver: "default", Config: []mobynet.IPAMConfig{}},
			Options: map[string]string{}, Labels: map[string]string{},
		},
		Containers: map[string]mobynet.EndpointResource{},
	}
}
