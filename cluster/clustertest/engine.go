// Package clustertest runs whole clusters in one process, on networks in memory.
package clustertest

import (
	"context"
	"errors"
	"net/netip"
	"strconv"
	"sync"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/apitest"
	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/cluster"
	"github.com/shoal-engine/shoal/cluster/catalog"
)

// Hosts are the engines of the nodes of one cluster. They fetch images from each
// other, as nodes do.
type Hosts struct {
	reach func(from, to string) bool

	mu  sync.Mutex
	all map[string]*Host
}

// Host is one node's engine.
type Host struct {
	*apitest.Fake
	// Routes are the subnets that the host has routes to.
	Routes []netip.Prefix
	// BeforeCreate, if set, is called before a container is made.
	BeforeCreate func(name string)
	// AfterCreate, if set, may turn the answer to a container's creation into an error.
	AfterCreate func(name string) error
	// BeforeRename, if set, is called before a container is renamed. With an error it
	// isn't.
	BeforeRename func(id string) error
	// AfterNetwork, if set, may turn the answer to a container's connection to a network, or to
	// its end, into an error.
	AfterNetwork func() error
	// BeforeList, if set, is called before containers are listed.
	BeforeList func()
	// BeforeFiles, if set, is called before a volume's files are sent to another node, AfterMove when
	// the volume was removed because that has them.
	BeforeFiles, AfterMove func()

	hosts *Hosts
	id    string

	mu      sync.Mutex
	cluster *cluster.Cluster           // that says what containers have that start
	ports   map[string]network.PortMap // of containers that were started, by ID
	files   map[string]string          // of volumes, by name
}

// StartContainer implements api.Containers. Like a node, it asks the cluster for the
// ports and for addresses in user-defined networks.
func (h *Host) StartContainer(ctx context.Context, id string, o api.StartOptions) error {
	i, err := h.Fake.InspectContainer(ctx, id, api.InspectOptions{})
	if err != nil {
		return err
	}
	if i.State.Running {
		return h.Fake.StartContainer(ctx, id, o)
	}
	h.mu.Lock()
	c := h.cluster
	h.mu.Unlock()
	err = h.claimAddresses(ctx, c, i)
	if err == nil && len(i.HostConfig.PortBindings) > 0 {
		err = h.claimPorts(ctx, c, i.ID, i.HostConfig.PortBindings)
	}
	if err == nil {
		err = h.Fake.StartContainer(ctx, id, o)
	}
	if err != nil {
		return errors.Join(err, c.EndStart(ctx, i.ID))
	}
	return nil
}

func (h *Host) claimAddresses(ctx context.Context, c *cluster.Cluster, i container.InspectResponse) error {
	var in []catalog.Join
	for name, e := range i.NetworkSettings.Networks {
		if listing.IsPredefined(name) || e.NetworkID == "" {
			continue
		}
		j := catalog.Join{NetworkID: e.NetworkID}
		if e.IPAMConfig != nil {
			j.Address = e.IPAMConfig.IPv4Address
		}
		in = append(in, j)
	}
	if len(in) == 0 {
		return nil
	}
	_, err := c.ClaimAddresses(ctx, i.ID, in)
	return err
}

func (h *Host) claimPorts(ctx context.Context, c *cluster.Cluster, id string, bindings network.PortMap) error {
	var wanted []catalog.PortRange
	for port, bs := range bindings {
		for _, b := range bs {
			n, _ := strconv.ParseUint(b.HostPort, 10, 16) // "" is any
			wanted = append(wanted, catalog.PortRange{Port: catalog.Port{HostPort: uint16(n), ContainerPort: port.Num(), Proto: string(port.Proto())}})
		}
	}
	ports, err := c.ClaimPorts(ctx, id, wanted)
	if err != nil {
		return err
	}
	published := network.PortMap{}
	for i, w := range wanted {
		if ports != nil {
			w.HostPort = ports[i]
		}
		port, _ := network.PortFrom(w.ContainerPort, network.IPProtocol(w.Proto))
		published[port] = append(published[port], network.PortBinding{HostPort: strconv.Itoa(int(w.HostPort))})
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ports[id] = published
	return nil
}

// RestartContainer implements api.Containers.
func (h *Host) RestartContainer(ctx context.Context, id string, o api.StopOptions) error {
	if err := h.StopContainer(ctx, id, o); err != nil && !errdefs.IsNotModified(err) {
		return err
	}
	return h.StartContainer(ctx, id, api.StartOptions{})
}

// ListContainers implements api.Observers.
func (h *Host) ListContainers(ctx context.Context, o api.ListOptions) ([]container.Summary, error) {
	if h.BeforeList != nil {
		h.BeforeList()
	}
	found, err := h.Fake.ListContainers(ctx, o)
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range found {
		for i, p := range s.Ports {
			port, _ := network.PortFrom(p.PrivatePort, network.IPProtocol(p.Type))
			for _, b := range h.ports[s.ID][port] {
				if s.State == container.StateRunning {
					n, _ := strconv.ParseUint(b.HostPort, 10, 16) // StartContainer wrote it
					s.Ports[i].PublicPort = uint16(n)
				}
			}
		}
	}
	return found, err
}

// InspectContainer implements api.Observers.
func (h *Host) InspectContainer(ctx context.Context, id string, o api.InspectOptions) (container.InspectResponse, error) {
	i, err := h.Fake.InspectContainer(ctx, id, o)
	if err == nil && i.State.Running {
		h.mu.Lock()
		defer h.mu.Unlock()
		i.NetworkSettings.Ports = h.ports[i.ID]
	}
	return i, err
}

// CreateContainer implements api.Containers.
func (h *Host) CreateContainer(ctx context.Context, o api.CreateOptions) (container.CreateResponse, error) {
	if h.BeforeCreate != nil {
		h.BeforeCreate(o.Name)
	}
	made, err := h.Fake.CreateContainer(ctx, o)
	if err == nil && h.AfterCreate != nil {
		err = h.AfterCreate(o.Name)
	}
	return made, err
}

// ConnectNetwork implements api.Networks.
func (h *Host) ConnectNetwork(ctx context.Context, id string, o network.ConnectRequest) error {
	return h.afterNetwork(h.Fake.ConnectNetwork(ctx, id, o))
}

// DisconnectNetwork implements api.Networks.
func (h *Host) DisconnectNetwork(ctx context.Context, id string, o network.DisconnectRequest) error {
	return h.afterNetwork(h.Fake.DisconnectNetwork(ctx, id, o))
}

func (h *Host) afterNetwork(err error) error {
	if err == nil && h.AfterNetwork != nil {
		return h.AfterNetwork()
	}
	return err
}

// RenameContainer implements api.Containers.
func (h *Host) RenameContainer(ctx context.Context, id, name string) error {
	if h.BeforeRename != nil {
		if err := h.BeforeRename(id); err != nil {
			return err
		}
	}
	return h.Fake.RenameContainer(ctx, id, name)
}

// NewHosts makes an empty set. reach says whether a host can fetch from another.
func NewHosts(reach func(from, to string) bool) *Hosts {
	return &Hosts{reach: reach, all: map[string]*Host{}}
}

// Host is the engine of a node, made at the first call.
func (h *Hosts) Host(id string, seed uint64) *Host {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.all[id] == nil {
		h.all[id] = &Host{Fake: apitest.NewFake(id, seed), hosts: h, id: id, ports: map[string]network.PortMap{}, files: map[string]string{}}
	}
	return h.all[id]
}

// Close ends all containers.
func (h *Hosts) Close() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range h.all {
		if err := e.Fake.Close(); err != nil {
			return err
		}
	}
	return nil
}

// holder is another host that has an image.
func (h *Host) holder(ctx context.Context, ref string) *Host {
	h.hosts.mu.Lock()
	defer h.hosts.mu.Unlock()
	for id, o := range h.hosts.all {
		if id == h.id || !h.hosts.reach(h.id, id) {
			continue
		}
		if _, err := o.InspectImage(ctx, ref, api.ImageInspectOptions{}); err == nil {
			return o
		}
	}
	return nil
}

// PullImage takes the image with the digest from another host, if one has it. A tag
// means what the registry says, if it knows.
func (h *Host) PullImage(ctx context.Context, o api.PullOptions) (api.Stream[api.Progress], error) {
	if o.Digest == "" {
		s, err := h.Fake.PullImage(ctx, o)
		if !errdefs.IsNotFound(err) || o.Known == "" {
			return s, err
		}
		o.Digest = o.Known
	}
	if _, err := h.InspectImage(ctx, o.Digest, api.ImageInspectOptions{}); errdefs.IsNotFound(err) {
		from := h.holder(ctx, o.Digest)
		if from == nil {
			return nil, api.NotFound("manifest for %s@%s not found", o.Ref, o.Digest)
		}
		archive, err := from.SaveImages(ctx, []string{o.Digest}, o.Platform)
		if err != nil {
			return nil, err
		}
		defer archive.Close()
		s, err := h.Fake.LoadImages(ctx, archive, api.LoadOptions{})
		if err != nil {
			return nil, err
		}
		for _, err := range api.All(s) {
			if err != nil {
				return nil, err
			}
		}
	}
	if err := h.TagImage(ctx, o.Digest, o.Ref); err != nil {
		return nil, err
	}
	return api.One(ctx, func(context.Context) (api.Progress, error) {
		return api.Progress{Status: "Status: Downloaded newer image for " + o.Ref}, nil
	}), nil
}
