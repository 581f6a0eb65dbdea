package network

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/overlay"
)

// Network is a user-defined network as the cluster describes it to one of its hosts. Each host
// with containers of it has a bridge, whose address is the gateway; VXLAN joins the bridges.
type Network struct {
	ID, Name string
	VNI      uint32
	Subnet   netip.Prefix
	Gateway  netip.Addr
	Internal bool         // leads nowhere else
	Peers    []netip.Addr // other hosts with containers of it
	// Addresses are those of this host's containers, by container ID.
	Addresses map[string]netip.Addr
	// The same for IPv6, if Subnet6 is valid.
	Subnet6    netip.Prefix          `json:",omitzero"`
	Gateway6   netip.Addr            `json:",omitzero"`
	Addresses6 map[string]netip.Addr `json:",omitempty"`
	MTU        int                   `json:",omitempty"` // an upper limit in bytes; 0: none
	// Parent is set for a macvlan or ipvlan network, which has neither bridge nor VXLAN.
	Parent *links.Parent `json:",omitempty"`
}

func (n Network) check() error {
	if err := ipam.Check(n.Subnet); err != nil {
		return fmt.Errorf("network %s: %w", n.Name, err)
	}
	if n.VNI < overlay.FirstVNI || n.VNI >= overlay.FirstVNI+overlay.VNIs || !n.Subnet.Contains(n.Gateway) {
		return api.InvalidArgument("network %s: number %d or gateway %s is out of range", n.Name, n.VNI, n.Gateway)
	}
	if n.Subnet6.IsValid() && (!n.Gateway6.Is6() || !n.Subnet6.Contains(n.Gateway6)) {
		return api.InvalidArgument("network %s: gateway %s is out of range", n.Name, n.Gateway6)
	}
	return nil
}

// grants says whether a container has its addresses here, and those that it wants. It returns
// the attachment with them.
func (n Network) grants(container string, a Attachment) (Attachment, bool) {
	fits := func(has, want netip.Addr) bool { return has.IsValid() && (has == want || !want.IsValid()) }
	v4, v6 := n.Addresses[container], n.Addresses6[container]
	ok := fits(v4, a.Address) && (!n.Subnet6.IsValid() || fits(v6, a.Address6))
	a.Address, a.Address6 = v4, v6
	return a, ok
}

// userNetwork is a user-defined network as this host has it.
type userNetwork struct {
	mu     sync.Mutex
	said   Network // by the cluster
	bridge bridge  // there is none before the first container comes
	// synced says that its devices and rules are as they shall be. fabric.kernel guards it.
	synced bool
}

// describe takes what the cluster says now, and tells whether the devices have to change.
func (u *userNetwork) describe(n Network) (changed bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.synced = u.synced && reflect.DeepEqual(u.said.Peers, n.Peers)
	u.said = n
	return u.bridge.index != 0 && !u.synced
}

func (u *userNetwork) description() Network {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.said
}

// device implements segment.
func (u *userNetwork) device() bridge {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.bridge
}

// sync implements segment.
func (u *userNetwork) sync(w wiring) error {
	n := u.description()
	err := u.makeDevices(n, w)
	u.synced = err == nil
	if err != nil {
		return fmt.Errorf("network %s: %w", n.Name, err)
	}
	return nil
}

func (u *userNetwork) makeDevices(n Network, w wiring) error {
	if n.Parent != nil {
		return nil
	}
	if n.MTU > 0 {
		w.mtu = min(w.mtu, n.MTU)
	}
	// All hosts' bridges have the gateway's address, so they have one hardware address, too.
	l, err := links.EnsureBridge(w.nl, w.scope.BridgeOf(n.VNI), links.StableMAC(fmt.Sprint(n.VNI)), w.mtu,
		[]netip.Prefix{netip.PrefixFrom(n.Gateway, n.Subnet.Bits())}, netip.PrefixFrom(n.Gateway6, n.Subnet6.Bits()))
	if err != nil {
		return err
	}
	u.mu.Lock()
	u.bridge = bridge{l.Attrs().Index, w.mtu}
	u.mu.Unlock()
	if !w.told.On {
		return nil
	}
	return w.vxlan(w.scope.VXLANOf(n.VNI), n.VNI).Join(w.nl, l, n.Peers)
}

// spot is where a container is plugged in, once the devices are there.
func (u *userNetwork) spot(a Attachment) spot {
	u.mu.Lock()
	defer u.mu.Unlock()
	n := u.said
	to := spot{network: n.ID, internal: n.Internal, parent: n.Parent, Plug: u.bridge.plug(netip.PrefixFrom(a.Address, n.Subnet.Bits()), n.Gateway, a.MAC)}
	if n.Subnet6.IsValid() {
		to.IPv6 = links.IPv6{Address: netip.PrefixFrom(a.Address6, n.Subnet6.Bits()), Gateway: n.Gateway6, Route: !n.Internal}
	}
	if n.Parent != nil {
		to.MTU = n.MTU
	}
	return to
}

// userNetworks are those that the cluster told of, and those that containers here are still in.
type userNetworks struct {
	mu   sync.Mutex
	byID map[string]*userNetwork
	told chan struct{} // closed and replaced by set
}

// set makes networks the present ones; those that are inhabited stay. It returns all, the IDs
// of those whose devices have to change, and whether any network is gone.
func (us *userNetworks) set(networks []Network, inhabited func(id string) bool) (all []Network, changed []string, gone bool) {
	us.mu.Lock()
	defer us.mu.Unlock()
	now := map[string]*userNetwork{}
	for _, n := range networks {
		u := us.byID[n.ID]
		if u == nil {
			u = &userNetwork{}
		}
		if u.describe(n) {
			changed = append(changed, n.ID)
		}
		now[n.ID], all = u, append(all, n)
	}
	for id, u := range us.byID {
		switch {
		case now[id] != nil:
		case inhabited(id):
			now[id], all = u, append(all, u.description()) // the next agent has to know it
		default:
			gone = true
		}
	}
	us.byID = now
	close(us.told)
	us.told = make(chan struct{})
	return all, changed, gone
}

// find gives nil for an unknown network.
func (us *userNetworks) find(id string) *userNetwork {
	us.mu.Lock()
	defer us.mu.Unlock()
	return us.byID[id]
}

func (us *userNetworks) list() []*userNetwork {
	us.mu.Lock()
	defer us.mu.Unlock()
	return slices.Collect(maps.Values(us.byID))
}

// addressLimit is how long a container waits to hear which address it has in a network: the
// cluster has given it one before the start.
const addressLimit = 5 * time.Second

// await waits until a container has its addresses in a network, and returns the attachment with them.
func (us *userNetworks) await(ctx context.Context, container string, a Attachment) (Attachment, error) {
	limit := time.NewTimer(addressLimit)
	defer limit.Stop()
	for {
		us.mu.Lock()
		u, told := us.byID[a.Network], us.told
		us.mu.Unlock()
		if u != nil {
			if has, ok := u.description().grants(container, a); ok {
				return has, nil
			}
		}
		select {
		case <-told:
		case <-ctx.Done():
			return a, ctx.Err()
		case <-limit.C:
			if u == nil {
				return a, api.NotFound("network %s not found", a.Network)
			}
			return a, api.Unavailable("the cluster has given the container no address in network %s: start it again once a majority of its voters is reachable", u.description().Name)
		}
	}
}
