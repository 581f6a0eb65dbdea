package cluster

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/events"
	"github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/cluster/catalog"
)

// networks are this node's and the user-defined ones, with the containers of all nodes.
func (r *Router) networks(ctx context.Context) ([]network.Inspect, error) {
	all, err := r.Engine.ListNetworks(ctx, nil)
	if err != nil {
		return nil, err
	}
	r.sync(ctx, listSync)
	v := r.reader.View()
	six := catalog.Networks6(v)
	for _, n := range catalog.Networks(v) {
		all = append(all, shownNetwork(n, six[n.ID]))
	}
	at := map[string]int{}
	for i := range all {
		at[all[i].Name], all[i].Containers = i, map[string]network.EndpointResource{}
	}
	for _, c := range v.Containers() {
		if !catalog.Live(c.State) {
			continue
		}
		for name, e := range c.Summary.Networks {
			// Each node has its own bridge network under the same name.
			if i, ok := at[name]; ok && (listing.IsPredefined(name) || all[i].ID == e.NetworkID) {
				all[i].Containers[c.ID] = resource(c.Name, shownEndpoint(e))
			}
		}
	}
	return all, nil
}

func shownNetwork(n, six catalog.Network) network.Inspect {
	out := network.Inspect{Network: network.Network{
		Name: n.Name, ID: n.ID, Created: n.Created, Scope: "local", Driver: n.Driver, EnableIPv4: true,
		IPAM:     network.IPAM{Driver: "default", Options: map[string]string{}, Config: []network.IPAMConfig{{Subnet: n.Subnet, IPRange: n.Range, Gateway: n.Gateway}}},
		Internal: n.Internal, Attachable: n.Attachable, Options: n.Options, Labels: n.Labels,
	}}
	if out.EnableIPv6 = six.Subnet.IsValid(); out.EnableIPv6 {
		out.IPAM.Config = append(out.IPAM.Config, network.IPAMConfig{Subnet: six.Subnet, IPRange: six.Range, Gateway: six.Gateway})
	}
	if n.Driver == "overlay" {
		out.Scope = "swarm"
	}
	if out.Options == nil { // not null: clients in Python look into it
		out.Options = map[string]string{}
	}
	return out
}

// ListNetworks implements api.Networks.
func (r *Router) ListNetworks(ctx context.Context, f api.Filters) ([]network.Inspect, error) {
	all, err := r.networks(ctx)
	if err != nil {
		return nil, err
	}
	return listing.Networks(all, f)
}

// InspectNetwork implements api.Networks.
func (r *Router) InspectNetwork(ctx context.Context, id string, o api.NetworkInspectOptions) (network.Inspect, error) {
	all, err := r.networks(ctx)
	if err != nil {
		return network.Inspect{}, err
	}
	return listing.FindNetwork(slices.DeleteFunc(all, func(n network.Inspect) bool { return o.Scope != "" && o.Scope != n.Scope }), id)
}

// encrypts says whether all nodes do. One that comes later and doesn't reaches none of these.
func encrypts(v catalog.View) bool {
	return !slices.ContainsFunc(v.Nodes(), func(n catalog.Node) bool { return n.WireGuard == 0 })
}

// CreateNetwork implements api.Networks.
func (r *Router) CreateNetwork(ctx context.Context, o network.CreateRequest) (network.CreateResponse, error) {
	var none network.CreateResponse
	if err := listing.CheckNetwork(o); err != nil {
		return none, err
	}
	if _, want := o.Options["encrypted"]; want && !encrypts(r.reader.View()) {
		return none, api.Unavailable("this cluster doesn't encrypt its containers' traffic: set network.encrypt = true in agent.toml on all hosts, and restart their agents")
	}
	n := catalog.Network{
		ID: newID(), Name: o.Name, Driver: cmp.Or(strings.TrimPrefix(o.Driver, "default"), "bridge"),
		Internal: o.Internal, Attachable: o.Attachable, Labels: o.Labels, Options: o.Options,
	}
	if n.OnParent() {
		if err := r.checkParent(n.Driver, n.Options); err != nil {
			return none, err
		}
	}
	create, err := r.withSubnets(ctx, n, o)
	if err != nil {
		return none, err
	}
	res, err := r.store.Propose(ctx, create)
	if err != nil {
		return none, err
	}
	r.reach(ctx, res.Index)
	r.tellNetwork(events.ActionCreate, n.ID, n.Name, n.Driver)
	return network.CreateResponse{ID: n.ID}, nil
}

func (r *Router) tellNetwork(action events.Action, id, name, driver string) {
	r.tell(events.NetworkEventType, action, id, map[string]string{"name": name, "type": driver})
}

// surroundings are the subnets that hosts are probably in.
func surroundings(v catalog.View) []netip.Prefix {
	var out []netip.Prefix
	for _, n := range v.Nodes() {
		if n.Host.Is4() {
			out = append(out, netip.PrefixFrom(n.Host, 16).Masked())
		}
	}
	return out
}

// RemoveNetwork implements api.Networks.
func (r *Router) RemoveNetwork(ctx context.Context, id string) error {
	n, err := r.network(ctx, id)
	if err != nil {
		return err
	}
	if listing.IsPredefined(n.Name) {
		return listing.PredefinedNetwork(n.Name)
	}
	return r.dropNetwork(ctx, n.ID, n.Name, n.Driver)
}

func (r *Router) dropNetwork(ctx context.Context, id, name, driver string) error {
	res, err := r.store.Propose(ctx, catalog.RemoveNetwork{ID: id})
	if err != nil {
		return err
	}
	r.reach(ctx, res.Index)
	r.tellNetwork(events.ActionDestroy, id, name, driver)
	return nil
}

// PruneNetworks implements api.Networks.
func (r *Router) PruneNetworks(ctx context.Context, f api.Filters) (network.PruneReport, error) {
	report := network.PruneReport{NetworksDeleted: []string{}}
	all, err := r.networks(ctx)
	if err != nil {
		return report, err
	}
	found, err := listing.PrunableNetworks(all, f, time.Now())
	for _, n := range found {
		err := r.dropNetwork(ctx, n.ID, n.Name, n.Driver)
		if errdefs.IsPermissionDenied(err) {
			continue // a container has just started there
		}
		if err != nil {
			return report, err
		}
		report.NetworksDeleted = append(report.NetworksDeleted, n.Name)
	}
	if err == nil {
		r.tell(events.NetworkEventType, events.ActionPrune, "", map[string]string{"reclaimed": "0"})
	}
	return report, err
}

// network finds a network, here and then in the whole cluster.
func (r *Router) network(ctx context.Context, ref string) (catalog.Network, error) {
	n, err := findNetwork(r.reader.View(), ref)
	if errdefs.IsNotFound(err) {
		r.sync(ctx, missSync)
		n, err = findNetwork(r.reader.View(), ref)
	}
	return n, err
}

// findNetwork finds a user-defined network in a view. Those that every engine has have a name only.
func findNetwork(v catalog.View, ref string) (catalog.Network, error) {
	if ref == network.NetworkDefault {
		ref = network.NetworkBridge
	}
	if listing.IsPredefined(ref) {
		return catalog.Network{Name: ref}, nil
	}
	var all []network.Inspect
	networks := catalog.Networks(v)
	for _, n := range networks {
		all = append(all, network.Inspect{Network: network.Network{ID: n.ID, Name: n.Name}})
	}
	found, err := listing.FindNetwork(all, ref)
	if err != nil {
		return catalog.Network{}, err
	}
	return networks[slices.IndexFunc(networks, func(n catalog.Network) bool { return n.ID == found.ID })], nil
}

// resolveNetworks replaces what a request calls the networks of a new container by their names and
// IDs, and returns what the container asks for there.
func (r *Router) resolveNetworks(ctx context.Context, o *api.CreateOptions) ([]catalog.Join, error) {
	mode := o.HostConfig.NetworkMode
	own := mode != "" && mode.IsUserDefined()
	asked := map[string]*network.EndpointSettings{}
	if o.Networking != nil {
		maps.Copy(asked, o.Networking.EndpointsConfig)
	}
	if name := string(mode); own && asked[name] == nil {
		asked[name] = &network.EndpointSettings{}
	}
	if own && len(o.HostConfig.Links) > 0 { // names in that network, which tie nobody to a host
		e := asked[string(mode)].Copy()
		if len(e.Links) == 0 {
			e.Links = o.HostConfig.Links
		}
		asked[string(mode)], o.HostConfig.Links = e, nil
	}
	var joins []catalog.Join
	named := map[string]*network.EndpointSettings{}
	for ref, e := range asked {
		n, err := r.network(ctx, ref)
		if errdefs.IsNotFound(err) {
			n.Name, err = ref, nil // the start will say so, as with Docker
		}
		if err != nil {
			return nil, err
		}
		if own && string(mode) == ref {
			o.HostConfig.NetworkMode = container.NetworkMode(n.Name)
		}
		if named[n.Name] = inNetwork(n, e); n.ID != "" {
			joins = append(joins, join(n, e)...)
		}
	}
	o.Networking = &network.NetworkingConfig{EndpointsConfig: named}
	slices.SortStableFunc(joins, func(a, b catalog.Join) int { return strings.Compare(a.NetworkID, b.NetworkID) })
	return joins, nil
}

// inNetwork is what a node is told of a container's part in a network.
func inNetwork(n catalog.Network, e *network.EndpointSettings) *network.EndpointSettings {
	if e = e.Copy(); e == nil {
		e = &network.EndpointSettings{}
	}
	e.NetworkID = n.ID
	return e
}

func join(n catalog.Network, e *network.EndpointSettings) []catalog.Join {
	if e == nil || e.IPAMConfig == nil {
		return []catalog.Join{{NetworkID: n.ID}}
	}
	return catalog.Joins(n.ID, e.IPAMConfig.IPv4Address, e.IPAMConfig.IPv6Address)
}

// ClaimAddresses has a container of this node that is about to start get its addresses in
// user-defined networks, and returns them by network: another one may have taken them while it
// didn't run. None means that there is nobody to ask.
func (c *Cluster) ClaimAddresses(ctx context.Context, id string, in []catalog.Join) (map[string][]netip.Addr, error) {
	s, err := c.current()
	if err != nil {
		return nil, nil // it is in no cluster
	}
	ctx, cancel := context.WithTimeoutCause(ctx, missSync, catalog.ErrNoLeader)
	defer cancel()
	res, err := s.cat.Propose(ctx, catalog.JoinNetworks{ContainerID: id, Networks: in, Now: true})
	if errdefs.IsNotFound(err) {
		if _, unknown := s.cat.View().Container(id); unknown == nil {
			return nil, err // there is no such network
		}
	}
	if errdefs.IsUnavailable(err) || errdefs.IsNotFound(err) {
		s.log.Warn("a container starts without a claim to its addresses", "container", id, "err", err)
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	claimed := map[string][]netip.Addr{}
	for _, a := range res.Attachments {
		claimed[a.NetworkID] = append(claimed[a.NetworkID], a.Address)
	}
	return claimed, nil
}

// confirmAddresses ends a container that was started although another one has its address in a
// network by now, whose start was asked for at the same time.
func (r *Router) confirmAddresses(ctx context.Context, p Peer, id string) error {
	if !slices.ContainsFunc(catalog.AttachmentsOf(r.reader.View(), id), func(a catalog.Attachment) bool { return !a.Address.IsValid() }) {
		return nil
	}
	return errors.Join(api.Conflict("Address already in use"), r.end(ctx, p, id))
}

// ConnectNetwork implements api.Networks.
func (r *Router) ConnectNetwork(ctx context.Context, id string, o network.ConnectRequest) error {
	n, err := r.network(ctx, id)
	if err != nil {
		return err
	}
	c, err := r.find(ctx, o.Container)
	if err != nil {
		return err
	}
	e, err := r.owner(ctx, c)
	if err != nil {
		return err
	}
	_, in := c.Summary.Networks[n.Name]
	if n.ID != "" {
		j := join(n, o.EndpointConfig)
		if in && catalog.Live(c.State) {
			j = join(n, nil) // the node will refuse: the container keeps what it has
		}
		if _, err := r.store.Propose(ctx, catalog.JoinNetworks{ContainerID: c.ID, Networks: j, Now: catalog.Live(c.State)}); err != nil {
			return err
		}
	}
	err = e.ConnectNetwork(ctx, n.Name, network.ConnectRequest{Container: c.ID, EndpointConfig: inNetwork(n, o.EndpointConfig)})
	if err != nil {
		// The node may have done its part, now or before: then the container uses the address.
		if !in && ctx.Err() == nil && !errdefs.IsUnavailable(err) && !errdefs.IsPermissionDenied(err) {
			r.leaveNetwork(ctx, c.ID, n.ID)
		}
		return err
	}
	r.await(ctx, settle, func(v catalog.View) bool { return isIn(v, c.ID, n.Name) })
	return nil
}

// isIn says whether a container is shown in a network.
func isIn(v catalog.View, id, name string) bool {
	c, err := v.Container(id)
	if err != nil {
		return false
	}
	e, in := c.Summary.Networks[name]
	return in && (e.IPAddress.IsValid() || !catalog.Live(c.State))
}

// leaveNetwork gives a container's address in a network back.
func (r *Router) leaveNetwork(ctx context.Context, container, id string) {
	if id == "" {
		return
	}
	ctx, cancel := cleanup(ctx)
	defer cancel()
	if _, err := r.store.Propose(ctx, catalog.LeaveNetwork{ContainerID: container, NetworkID: id}); err != nil {
		r.log.Warn("a container keeps its address in a network that it has left", "container", container, "network", id, "err", err)
	}
}

// DisconnectNetwork implements api.Networks. By force it takes a container's address away also if
// its node can't be reached, so that the network can be removed. A container that doesn't run can
// leave a network that is gone.
func (r *Router) DisconnectNetwork(ctx context.Context, id string, o network.DisconnectRequest) error {
	n, missing := r.network(ctx, id)
	if missing != nil && !errdefs.IsNotFound(missing) {
		return missing
	}
	c, err := r.find(ctx, o.Container)
	if err != nil {
		return err
	}
	if missing != nil && catalog.Live(c.State) {
		return missing
	}
	n.Name = cmp.Or(n.Name, id)
	e, err := r.onNode(ctx, c.NodeID)
	if err == nil {
		err = e.DisconnectNetwork(ctx, n.Name, network.DisconnectRequest{Container: c.ID, Force: o.Force})
	}
	forced := o.Force && errdefs.IsUnavailable(err)
	if err != nil && !forced && !errdefs.IsPermissionDenied(err) {
		return err
	}
	r.leaveNetwork(ctx, c.ID, n.ID) // also if it isn't connected: an earlier call may have got that far
	if forced {
		return nil
	}
	if err != nil {
		return err
	}
	r.await(ctx, settle, func(v catalog.View) bool { return !isIn(v, c.ID, n.Name) })
	return nil
}
