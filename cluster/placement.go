package cluster

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/mount"

	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/scheduler"
)

// schedule is a catalog's view as the scheduler sees it.
func (r *Router) schedule(v catalog.View) scheduler.View {
	lost, held := lostNodes(v), heldImages(v)
	at := map[string]int{}
	var out scheduler.View
	for _, n := range v.Nodes() {
		at[n.ID] = len(out.Nodes)
		out.Nodes = append(out.Nodes, scheduler.NodeInfo{
			ID: n.ID, Name: n.Name, Tags: n.Tags, OS: n.OS, Arch: n.Arch, CPUs: n.CPUs, Memory: n.Memory,
			Images: held[n.ID], Reachable: n.ID == r.self || !lost(n.ID),
		})
	}
	for _, c := range v.Containers() {
		i, ok := at[c.NodeID]
		if !ok {
			continue
		}
		n := &out.Nodes[i]
		n.Containers = append(n.Containers, scheduler.ContainerInfo{ID: c.ID, Name: c.Name, Tags: c.Tags})
		if catalog.Live(c.State) || c.State == "" || c.State == catalog.StateCreated {
			n.Running++
			n.Reserved += c.Memory
		}
	}
	return out
}

// heldImages are the names, IDs and digests of the images that nodes hold, by node ID; read only.
func heldImages(v catalog.View) map[string]map[string]bool {
	return catalog.OfImages(v, "held images", func() map[string]map[string]bool {
		held := map[string]map[string]bool{}
		for _, img := range clusterImages(v) {
			for node := range img.holders {
				if held[node] == nil {
					held[node] = map[string]bool{}
				}
				for _, s := range append(slices.Clone(img.names), img.id, img.digest) {
					held[node][s] = true
				}
			}
		}
		return held
	})
}

// pins are the nodes that a container must be on because of what it shares: the files
// and addresses of this host, or another container.
func (r *Router) pins(v catalog.View, p *creation) []scheduler.Pin {
	pins := slices.Clone(p.shared)
	for _, source := range p.tied {
		pins = append(pins, scheduler.Pin{NodeID: r.self, Why: "it took the request, which mounts " + source + " of its host"})
	}
	for _, name := range p.asked() {
		pins = append(pins, r.volumePin(v, name)...)
	}
	for _, bindings := range p.HostConfig.PortBindings {
		for _, b := range bindings {
			if b.HostIP.IsValid() && !b.HostIP.IsUnspecified() {
				pins = append(pins, addressPin(v, r.self, b.HostIP))
			}
		}
	}
	if len(pins) == 0 && len(p.rules) == 0 {
		return r.parentPin(v, p)
	}
	return pins
}

// parentPin keeps a container of a macvlan or ipvlan network on this node: other hosts may not have
// the parent link.
func (r *Router) parentPin(v catalog.View, p *creation) []scheduler.Pin {
	for _, n := range catalog.Networks(v) {
		if n.OnParent() && slices.ContainsFunc(p.joins, func(j catalog.Join) bool { return j.NetworkID == n.ID }) {
			return []scheduler.Pin{{NodeID: r.self, Why: "it took the request, and network " + n.Name + " uses a link of its host"}}
		}
	}
	return nil
}

// volumePin is the node that a named volume is on, if it is on one.
func (r *Router) volumePin(v catalog.View, name string) []scheduler.Pin {
	named := r.volumesNamed(v, name)
	if len(named) == 0 || named[0].NodeID == "" || isGlobal(named[0]) {
		return nil
	}
	return []scheduler.Pin{{NodeID: named[0].NodeID, Why: "volume " + name + " is there"}}
}

// projectPin is the node that volumes of a container go to which are nowhere yet.
func (r *Router) projectPin(v catalog.View, p *creation) []scheduler.Pin {
	for _, name := range p.asked() {
		if named := r.volumesNamed(v, name); len(named) > 0 && named[0].NodeID == "" {
			if node := catalog.NodeOfProject(v, named[0]); node != "" {
				return []scheduler.Pin{{NodeID: node, Why: "other volumes of its project are there"}}
			}
		}
	}
	return nil
}

// addressPin is the node that has an address; an address of nobody, such as the
// loopback one, is this node's.
func addressPin(v catalog.View, self string, ip netip.Addr) scheduler.Pin {
	for _, n := range v.Nodes() {
		if n.Host == ip {
			return scheduler.Pin{NodeID: n.ID, Why: fmt.Sprintf("address %s is its own", ip)}
		}
	}
	return scheduler.Pin{NodeID: self, Why: fmt.Sprintf("it took the request, which publishes a port at %s", ip)}
}

// sharePins are the nodes of the containers that a new one shares something with, or is linked to. That
// there is no such container is for the new one's node to say.
func (r *Router) sharePins(ctx context.Context, with []share) ([]scheduler.Pin, error) {
	var pins []scheduler.Pin
	for _, s := range with {
		c, err := r.find(ctx, s.ref)
		if errdefs.IsNotFound(err) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if s.why == sharesVolumes && !slices.ContainsFunc(c.Summary.Mounts, func(m catalog.Mount) bool { return m.Type != string(mount.TypeTmpfs) }) {
			continue // it has none
		}
		pins = append(pins, scheduler.Pin{NodeID: c.NodeID, Why: s.why + " container " + c.Name})
	}
	return pins, nil
}

// share is a container that another one is tied to.
type share struct{ ref, why string }

const sharesVolumes = "it shares the volumes of"

func shared(h *container.HostConfig) []share {
	var out []share
	for mode, why := range map[string]string{
		string(h.NetworkMode): "it shares the network of",
		string(h.IpcMode):     "it shares the IPC namespace of",
		string(h.PidMode):     "it shares the processes of",
	} {
		if ref, ok := strings.CutPrefix(mode, "container:"); ok {
			out = append(out, share{ref, why})
		}
	}
	for _, from := range h.VolumesFrom {
		ref, _, _ := strings.Cut(from, ":")
		out = append(out, share{ref, sharesVolumes})
	}
	slices.SortFunc(out, func(a, b share) int { return strings.Compare(a.why+a.ref, b.why+b.ref) })
	return out
}

func linked(h *container.HostConfig) []share {
	var out []share
	for _, l := range h.Links {
		ref, _ := listing.ParseLink(l)
		out = append(out, share{ref, "it is linked to"})
	}
	return out
}
