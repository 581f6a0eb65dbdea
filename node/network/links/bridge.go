package links

import (
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/namespace"
)

// EnsureBridge makes the bridge or adopts it, and gives it exactly the IPv4 addresses. It has IPv6
// only if six is valid.
func EnsureBridge(nl *netlink.Handle, name string, mac net.HardwareAddr, mtu int, addrs []netip.Prefix, six netip.Prefix) (netlink.Link, error) {
	l, err := nl.LinkByName(name)
	if NotFound(err) {
		attrs := netlink.NewLinkAttrs()
		attrs.Name, attrs.MTU = name, mtu
		// A fixed hardware address: otherwise it changes with the containers that come and
		// go, and so do neighbours' caches.
		attrs.HardwareAddr = mac
		no := false
		if err := nl.LinkAdd(&netlink.Bridge{LinkAttrs: attrs, MulticastSnooping: &no}); err != nil && !errors.Is(err, unix.EEXIST) {
			return nil, fmt.Errorf("make bridge %s: %w", name, err)
		}
		l, err = nl.LinkByName(name)
	}
	if err != nil {
		return nil, fmt.Errorf("find bridge %s: %w", name, err)
	}
	if l.Type() != "bridge" {
		return nil, fmt.Errorf("%s is a %s, not a bridge", name, l.Type())
	}
	if l.Attrs().MTU != mtu {
		if err := nl.LinkSetMTU(l, mtu); err != nil {
			return nil, fmt.Errorf("set MTU of %s: %w", name, err)
		}
	}
	if six.IsValid() {
		err = enableIPv6(name)
	} else {
		err = Quiet(name)
	}
	if err != nil {
		return nil, err
	}
	// Strict: a container may only send from an address that is routed to the bridge.
	for key, value := range map[string]string{"rp_filter": "1", "route_localnet": "1", "send_redirects": "0"} {
		if err := namespace.Sysctl("ipv4/conf/"+name+"/"+key, value); err != nil {
			return nil, err
		}
	}
	if err := hasty(name); err != nil {
		return nil, err
	}
	if err := nl.LinkSetGroup(l, Group); err != nil {
		return nil, fmt.Errorf("set group of %s: %w", name, err)
	}
	if err := SetAddresses(nl, l, addrs); err != nil {
		return nil, err
	}
	if err := nl.LinkSetUp(l); err != nil {
		return nil, fmt.Errorf("set %s up: %w", name, err)
	}
	if six.IsValid() {
		return l, addIPv6(nl, l, mac, six)
	}
	return l, nil
}

// SetAddresses gives a link exactly these IPv4 addresses.
func SetAddresses(nl *netlink.Handle, l netlink.Link, want []netip.Prefix) error {
	name := l.Attrs().Name
	have, err := nl.AddrList(l, unix.AF_INET)
	if err != nil {
		return fmt.Errorf("list addresses of %s: %w", name, err)
	}
	missing := map[netip.Prefix]bool{}
	for _, p := range want {
		missing[p] = true
	}
	for _, a := range have {
		p := ToPrefix(a.IPNet)
		if missing[p] {
			delete(missing, p)
			continue
		}
		if err := nl.AddrDel(l, &a); err != nil && !errors.Is(err, unix.EADDRNOTAVAIL) {
			return fmt.Errorf("remove address %s of %s: %w", p, name, err)
		}
	}
	for _, p := range want { // in order: the first one is what the host speaks with
		if !missing[p] {
			continue
		}
		if err := nl.AddrAdd(l, &netlink.Addr{IPNet: ToIPNet(p)}); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add address %s to %s: %w", p, name, err)
		}
	}
	return nil
}

// SetHostRoutes routes exactly these single addresses to a link.
func SetHostRoutes(nl *netlink.Handle, l netlink.Link, want []netip.Addr) error {
	have, err := nl.RouteListFiltered(unix.AF_INET, &netlink.Route{LinkIndex: l.Attrs().Index, Protocol: unix.RTPROT_STATIC},
		netlink.RT_FILTER_OIF|netlink.RT_FILTER_PROTOCOL)
	if err != nil {
		return fmt.Errorf("list routes to %s: %w", l.Attrs().Name, err)
	}
	missing := map[netip.Prefix]bool{}
	for _, a := range want {
		missing[netip.PrefixFrom(a, 32)] = true
	}
	for _, r := range have {
		if p := ToPrefix(r.Dst); missing[p] {
			delete(missing, p)
		} else if err := nl.RouteDel(&r); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("remove route to %s: %w", p, err)
		}
	}
	for p := range missing {
		r := netlink.Route{LinkIndex: l.Attrs().Index, Dst: ToIPNet(p), Scope: unix.RT_SCOPE_LINK, Protocol: unix.RTPROT_STATIC}
		if err := nl.RouteReplace(&r); err != nil {
			return fmt.Errorf("add route to %s: %w", p, err)
		}
	}
	return nil
}

// JoinBridge connects the host's end of a container's link with a bridge.
func JoinBridge(nl *netlink.Handle, outer netlink.Link, bridge int, mac net.HardwareAddr) error {
	if err := nl.LinkSetMasterByIndex(outer, bridge); err != nil {
		return err
	}
	// A container that calls its own published port gets its packet back over the port it came in.
	if err := nl.LinkSetHairpin(outer, true); err != nil {
		return err
	}
	// The bridge is told the container's hardware address and learns no other: a container may
	// invent any number, or take a neighbour's. What is for one that it really uses goes to
	// everybody in the network, as for any unknown address.
	if err := nl.LinkSetLearning(outer, false); err != nil {
		return err
	}
	// Sticky: otherwise the bridge believes another host's container that sends from the address.
	return nl.NeighSet(&netlink.Neigh{
		LinkIndex: outer.Attrs().Index, Family: unix.AF_BRIDGE, State: netlink.NUD_NOARP,
		Flags: netlink.NTF_MASTER | netlink.NTF_STICKY, HardwareAddr: mac,
	})
}

// StableMAC derives a bridge's hardware address from its name.
func StableMAC(name string) net.HardwareAddr {
	mac := net.HardwareAddr{0x0a, 0x42, 0, 0, 0, 0}
	for i, b := range []byte(name) {
		mac[2+i%4] = mac[2+i%4]*31 + b
	}
	return mac
}
