package links

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/namespace"
)

// IPv6 is what a container has of it on one link.
type IPv6 struct {
	Address netip.Prefix `json:"address"`
	Gateway netip.Addr   `json:"gateway"`
	Route   bool         `json:"route,omitempty"` // a default route leads to the gateway
}

// enableIPv6 turns IPv6 on for a link of the calling thread's namespace. Neighbours can't give it
// addresses or routes.
func enableIPv6(link string) error {
	const noAutomaticAddress = "1"
	for _, p := range [][2]string{{"accept_ra", "0"}, {"accept_redirects", "0"}, {"addr_gen_mode", noAutomaticAddress}, {"disable_ipv6", "0"}} {
		err := namespace.Sysctl("ipv6/conf/"+link+"/"+p[0], p[1])
		if errors.Is(err, os.ErrNotExist) {
			return errors.New("this host's kernel has no IPv6, or its containers' MTU is below 1280: use a network without IPv6")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// addIPv6 gives a link an address and a link-local one, and waits until they work. It skips duplicate address
// detection: that takes a second, and all hosts' bridges have the same addresses.
func addIPv6(nl *netlink.Handle, l netlink.Link, mac net.HardwareAddr, address netip.Prefix) error {
	local := netip.AddrFrom16([16]byte{0xfe, 0x80, 8: mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]})
	for _, p := range []netip.Prefix{netip.PrefixFrom(local, 64), address} {
		if err := nl.AddrAdd(l, &netlink.Addr{IPNet: ToIPNet(p), Flags: unix.IFA_F_NODAD}); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add address %s to %s: %w", p, l.Attrs().Name, err)
		}
	}
	// If the kernel is too busy for that, the address works a little later.
	_ = await(address.String(), func() (bool, error) {
		routes, err := nl.RouteGet(address.Addr().AsSlice())
		return err == nil && len(routes) > 0 && routes[0].Type == unix.RTN_LOCAL, nil
	})
	return nil
}

// ConnectIPv6 gives a container's link, which is up, what p says of IPv6.
func ConnectIPv6(netns, inside string, p Plug) error {
	if !p.IPv6.Address.IsValid() {
		return nil
	}
	return onLink(netns, inside, func(nl *netlink.Handle, l netlink.Link) error {
		if err := enableIPv6(inside); err != nil {
			return err
		}
		if err := addIPv6(nl, l, p.MAC, p.IPv6.Address); err != nil {
			return err
		}
		_ = advertise(l, p.IPv6.Address.Addr()) // without it, neighbours find out when their caches expire
		if !p.IPv6.Route {
			return nil
		}
		return addDefaultRoute(nl, l, p.IPv6.Gateway)
	})
}

// addDefaultRoute adds one that counts after those of earlier links. It takes over when these go.
func addDefaultRoute(nl *netlink.Handle, l netlink.Link, gateway netip.Addr) error {
	const usualMetric = 1024
	index := l.Attrs().Index
	if err := nl.RouteAdd(&netlink.Route{LinkIndex: index, Gw: gateway.AsSlice(), Priority: usualMetric + index}); err != nil {
		return fmt.Errorf("add default route via %s: %w", gateway, err)
	}
	return nil
}

// advertise tells all neighbours that an address is at this link now. They may remember the hardware
// address of the container that had it before.
func advertise(l netlink.Link, a netip.Addr) error {
	const neighbourAdvertisement, override, targetHardwareAddress, padding = 136, 0x20, 2, 1
	s, err := unix.Socket(unix.AF_INET6, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_ICMPV6)
	if err != nil {
		return err
	}
	defer unix.Close(s)
	message := slices.Concat([]byte{neighbourAdvertisement, 4: override, 7: 0}, a.AsSlice(), []byte{targetHardwareAddress, 1}, l.Attrs().HardwareAddr)
	return errors.Join(
		unix.SetsockoptInt(s, unix.IPPROTO_IPV6, unix.IPV6_MULTICAST_HOPS, 255),
		unix.SetsockoptInt(s, unix.IPPROTO_IPV6, unix.IPV6_MULTICAST_LOOP, 0),
		// The bridge's neighbour suppression keeps the message from other hosts, unless it follows an
		// extension header. This one is empty.
		unix.SetsockoptString(s, unix.IPPROTO_IPV6, unix.IPV6_DSTOPTS, string([]byte{2: padding, 4, 7: 0})),
		unix.Sendto(s, message, 0, &unix.SockaddrInet6{Addr: netip.IPv6LinkLocalAllNodes().As16(), ZoneId: uint32(l.Attrs().Index)}),
	)
}
