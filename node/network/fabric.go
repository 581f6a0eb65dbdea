package network

import (
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/vishvananda/netlink"

	"github.com/shoal-engine/shoal/node/network/forwarding"
	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/overlay"
	"github.com/shoal-engine/shoal/node/network/ports"
	"github.com/shoal-engine/shoal/node/network/rules"
	"github.com/shoal-engine/shoal/node/network/statefile"
)

// segment is a network as this host has it: devices that connect its containers here with each other
// and with those of other hosts. A kind of network is a type that implements it.
type segment interface {
	// sync makes the devices as they shall be. It is called on a thread in the host's namespace, while
	// fabric.kernel is held.
	sync(w wiring) error
	// device is the bridge that containers are plugged into; zero before the first sync.
	device() bridge
}

// bridge is the device of a network on this host.
type bridge struct{ index, mtu int }

func (b bridge) plug(address netip.Prefix, gateway netip.Addr, mac net.HardwareAddr) links.Plug {
	if mac == nil {
		mac = ipam.MAC(address.Addr())
	}
	return links.Plug{Bridge: b.index, MTU: b.mtu, Address: address, Gateway: gateway, MAC: mac}
}

// spot is a container's place in a network.
type spot struct {
	links.Plug
	network  string        // the ID of a user-defined one
	internal bool          // it leads nowhere else
	parent   *links.Parent // instead of a bridge
}

// endpoint is the record of the place, without its link.
func (s spot) endpoint() endpoint {
	return endpoint{
		ID: links.RandomID(32), Network: s.network, Internal: s.internal,
		Address: s.Address, Gateway: s.Gateway, IPv6: s.IPv6, MAC: s.MAC.String(),
	}
}

// wiring is what networks make their devices with.
type wiring struct {
	Config
	nl    *netlink.Handle
	scope links.Scope
	slice netip.Prefix // this host's
	told  told
	mtu   int // of containers' links
}

// vxlan describes a device that leads to other hosts.
func (w wiring) vxlan(name string, vni uint32) overlay.Device {
	return overlay.Device{Name: name, VNI: vni, Port: w.VXLANPort, Host: w.Host, Slice: w.slice, MTU: w.mtu}
}

// fabric is what all networks and containers of a host share.
type fabric struct {
	cfg     Config
	log     *slog.Logger
	scope   links.Scope
	files   statefile.Dir
	ns      namespace.Namespace
	status  status
	records records
	main    slice // the default network
	users   userNetworks
	ports   *ports.Claims
	pool    *links.Pool

	kernel     sync.Mutex      // serialises changes to devices, rules and parameters
	nl         *netlink.Handle // set by the first Setup, before status is ready
	table      *rules.Table
	forwarding forwarding.Forwarding
	firewall   *forwarding.Firewall
	firewall6  *forwarding.Firewall
	uplinks6   []int // see rules.Frame

	mu      sync.Mutex
	told    told
	router  bool  // others want the host to forward packets
	bridges []int // the indexes of all, also others'
	alone   error // see Info
}

func (f *fabric) warn(msg string, err error) {
	if err != nil {
		f.log.Warn(msg, "err", err)
	}
}

// hear changes what the cluster said last, also for the next agent.
func (f *fabric) hear(change func(*told)) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.told)
	return f.files.Write("overlay.json", f.told)
}

func (f *fabric) heard() told {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.told
}

// segment finds a network by its name in endpoints; nil if it isn't there.
func (f *fabric) segment(network string) segment {
	if network == "" {
		return &f.main
	}
	if u := f.users.find(network); u != nil {
		return u
	}
	return nil
}

// syncDevices makes the devices of all networks that have containers as they shall be, and those of the
// default one. Caller holds kernel.
func (f *fabric) syncDevices() error {
	told, mtu := f.heard(), f.cfg.MTU
	if mtu == 0 {
		var err error
		if mtu, err = overlay.UnderlayMTU(f.nl, told.Routes); err != nil {
			return err
		}
	}
	if told.On {
		mtu -= overlay.Overhead
	}
	err := f.sync("", mtu)
	if err == nil && told.On && f.cfg.KeepsClients {
		err = f.table.AnswerClients(f.scope.VXLAN(), told.Routes)
	}
	if err != nil && !errors.Is(err, overlay.ErrMissing) {
		return err
	}
	f.pool.Use(f.nl, mtu)
	f.mu.Lock()
	if err != nil && f.alone == nil {
		f.log.Warn(noVXLAN, "err", err)
	}
	f.alone = err
	f.mu.Unlock()
	var errs []error
	for _, u := range f.users.list() {
		if id := u.description().ID; u.device().index != 0 || f.records.inhabited(id) {
			errs = append(errs, f.sync(id, mtu))
		}
	}
	return errors.Join(errs...)
}

// sync makes a network's devices as they shall be, and adapts its containers. Caller holds kernel.
func (f *fabric) sync(network string, mtu int) error {
	n := f.segment(network)
	before := n.device().mtu
	w := wiring{Config: f.cfg, nl: f.nl, scope: f.scope, slice: f.main.current().Subnet, told: f.heard(), mtu: mtu}
	err := f.ns.Do(func() error { return n.sync(w) })
	if n.device().mtu == before {
		return err
	}
	for _, r := range f.records.list() {
		for _, e := range r.Endpoints {
			if e.Network == network {
				// One that fails still learns from the host which packets are too big.
				f.warn("container keeps its MTU", links.SetMTU(f.nl, e.Link, f.pool.Path(r.Netns), e.inside(), n.device().mtu))
			}
		}
	}
	return err
}

// cleanNetworks deletes the devices of networks that this host doesn't know. An earlier agent may
// have left them. A bridge that a container is connected to stays. Caller holds kernel.
func (f *fabric) cleanNetworks() error {
	all, err := links.All(f.nl)
	if err != nil {
		return err
	}
	keep := f.records.inUse()
	for _, u := range f.users.list() {
		vni := u.description().VNI
		keep[f.scope.BridgeOf(vni)], keep[f.scope.VXLANOf(vni)] = true, true
	}
	used := map[int]bool{} // bridges of containers, by index
	for _, l := range all {
		if a := l.Attrs(); a.MasterIndex != 0 && l.Type() == "veth" && keep[a.Name] {
			used[a.MasterIndex] = true
		}
	}
	bridges, vxlans := strings.TrimSuffix(f.scope.Bridges(), "*"), strings.TrimSuffix(f.scope.VXLANs(), "*")
	var errs []error
	for _, l := range all {
		a := l.Attrs()
		ours := l.Type() == "bridge" && strings.HasPrefix(a.Name, bridges) || l.Type() == "vxlan" && strings.HasPrefix(a.Name, vxlans)
		if ours && !keep[a.Name] && !used[a.Index] && !used[a.MasterIndex] {
			errs = append(errs, links.Delete(f.nl, a.Name))
		}
	}
	return errors.Join(errs...)
}

// syncRules makes the nftables table as it shall be. Caller holds kernel.
func (f *fabric) syncRules() error { return f.table.Apply(f.rules()) }

// resync brings the kernel's rules up to date after a change to ports.
func (f *fabric) resync(changed []Publish) error {
	f.kernel.Lock()
	err := f.syncRules()
	f.kernel.Unlock()
	if err == nil {
		f.warn("old UDP flows stay", ports.ForgetFlows(f.nl, changed))
	}
	return err
}

// rules are those for the current state.
func (f *fabric) rules() rules.Desired {
	to, l := f.ports.Targets(), f.main.current()
	f.mu.Lock()
	told, router, bridges := f.told, f.router, f.bridges
	f.mu.Unlock()
	d := rules.Desired{Ports: to, Bridges: bridges, Frame: rules.Frame{
		Bridge: f.scope.Bridge(), VXLAN: f.scope.VXLAN(), Users: f.scope.Bridges(), Veths: f.scope.Veths() + "*",
		Subnets6: f.subnets6(), Uplinks6: f.uplinks6,
		Slice: l.Subnet, Cluster: l.Cluster, Host: f.cfg.Host, Under: f.cfg.Under, Router: router, Own: f.cfg.own(),
		Overlay: told.On, Clients: told.On && f.cfg.KeepsClients, VNI: f.cfg.VNI, VXLANPort: f.cfg.VXLANPort,
	}}
	if l.Subnet.IsValid() { // Teardown works without
		d.Subnets = append(d.Subnets, l.Subnet)
	}
	for _, r := range f.records.list() {
		for _, e := range r.Endpoints {
			if e.Network == "" {
				d.Subnets = append(d.Subnets, e.Address.Masked())
			}
		}
	}
	d.Subnets = sorted(d.Subnets, netip.Prefix.Compare)
	for _, u := range f.users.list() {
		index := u.device().index
		if index == 0 {
			continue
		}
		d.Within = append(d.Within, index)
		if u.description().Internal {
			d.Internal = append(d.Internal, index)
		}
	}
	slices.Sort(d.Within)
	slices.Sort(d.Internal)
	d.Closed = slices.Clone(f.cfg.Control)
	for _, r := range told.Routes {
		d.Peers, d.Slices = append(d.Peers, r.Host), append(d.Slices, r.Subnet.Masked())
		d.Hosts = append(append(d.Hosts, r.Host), r.Addresses...)
		if r.KeepsClients {
			d.Keepers = append(d.Keepers, r.VTEP())
		}
		d.Closed = append(append(d.Closed, r.Control...), netip.AddrPortFrom(r.Host, f.cfg.VXLANPort))
	}
	d.Peers, d.Closed = sorted(d.Peers, netip.Addr.Compare), sorted(d.Closed, netip.AddrPort.Compare)
	d.Hosts = sorted(slices.DeleteFunc(d.Hosts, func(a netip.Addr) bool { return !a.Is4() }), netip.Addr.Compare)
	return d
}

// sorted is a set in order.
func sorted[T comparable](all []T, compare func(a, b T) int) []T {
	slices.SortFunc(all, compare)
	return slices.Compact(all)
}

// syncForwarding has the kernel forward what is from or to containers. Caller holds kernel.
func (f *fabric) syncForwarding() error {
	router, err := f.forwarding.ByOthers()
	if err != nil {
		return err
	}
	all, err := links.All(f.nl)
	if err != nil {
		return err
	}
	var bridges []int
	for _, l := range all {
		if l.Type() == "bridge" {
			bridges = append(bridges, l.Attrs().Index)
		}
	}
	slices.Sort(bridges)
	f.mu.Lock()
	f.router, f.bridges = router, bridges
	f.mu.Unlock()
	if err := f.syncRulesAndIPv6(); err != nil { // before anything is forwarded
		return err
	}
	return f.forwarding.Start()
}

// subnets6 are the IPv6 subnets of this host's bridges, by their indexes.
func (f *fabric) subnets6() map[int]netip.Prefix {
	all := map[int]netip.Prefix{}
	for _, u := range f.users.list() {
		if index, subnet := u.device().index, u.description().Subnet6; index != 0 && subnet.IsValid() {
			all[index] = subnet
		}
	}
	return all
}

// syncRulesAndIPv6 is syncRules after bridges or the host's links may have changed. The host forwards IPv6
// for containers as long as one of its bridges has it. Caller holds kernel.
func (f *fabric) syncRulesAndIPv6() error {
	bridges := slices.Collect(maps.Keys(f.subnets6()))
	err := f.forwarding.SyncIPv6(f.nl, bridges, func(uplinks []int) error {
		f.uplinks6 = uplinks
		return f.syncRules()
	})
	if err == nil && len(bridges) > 0 {
		f.warn("the host's firewall may stop containers' IPv6 traffic", f.firewall6.Open(f.nl))
	}
	return err
}
