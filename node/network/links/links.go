// Package links connects containers' network namespaces with bridges of their host.
package links

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/namespace"
)

// MaxName is the longest name the kernel takes, in bytes.
const MaxName = unix.IFNAMSIZ - 1

// Inside is the name of a container's link inside its namespace.
const Inside = "eth0"

// Group is the group of all links that agents have containers behind.
const Group = 21320

// Scope tells the links of agents in one network namespace apart.
type Scope string

// Bridge is the default network's.
func (s Scope) Bridge() string { return "shoal-" + string(s) }

// VXLAN is the device of the default network.
func (s Scope) VXLAN() string { return "shoalx-" + string(s) }

// BridgeOf is that of a user-defined network.
func (s Scope) BridgeOf(vni uint32) string { return fmt.Sprintf("n%s-%05x", s, vni) }

// VXLANOf is the device of a user-defined network.
func (s Scope) VXLANOf(vni uint32) string { return fmt.Sprintf("x%s-%05x", s, vni) }

// Bridges matches those of all user-defined networks.
func (s Scope) Bridges() string { return "n" + string(s) + "-*" }

// VXLANs matches the devices of all user-defined networks.
func (s Scope) VXLANs() string { return "x" + string(s) + "-*" }

// Veths starts the name of the host's end of each container's link.
func (s Scope) Veths() string { return "v" + string(s) + "-" }

// hasty lets a connection over a link to an address that nobody has fail after 0.3 s instead
// of 3: neighbours on a bridge answer within microseconds, and whoever meets a container that
// has just stopped, a load balancer for one, tries another the sooner.
func hasty(link string) error {
	return namespace.Sysctl("ipv4/neigh/"+link+"/retrans_time_ms", "100")
}

// Quiet turns IPv6 off on a link, or on those to come: in a network without IPv6,
// the traffic of address configuration would be all it does.
func Quiet(link string) error {
	err := namespace.Sysctl("ipv6/conf/"+link+"/disable_ipv6", "1")
	if errors.Is(err, os.ErrNotExist) {
		return nil // a kernel without IPv6
	}
	return err
}

// Delete deletes a link, and with it the other end of a pair; one that is gone is no error.
func Delete(nl *netlink.Handle, name string) error {
	l, err := nl.LinkByName(name)
	if err == nil {
		err = nl.LinkDel(l)
	}
	if err != nil && !NotFound(err) {
		return fmt.Errorf("delete link %s: %w", name, err)
	}
	return nil
}

// With lists the names of links by prefix.
func With(nl *netlink.Handle, prefix string) ([]string, error) {
	ls, err := All(nl)
	var names []string
	for _, l := range ls {
		if strings.HasPrefix(l.Attrs().Name, prefix) {
			names = append(names, l.Attrs().Name)
		}
	}
	return names, err
}

// All lists the links.
func All(nl *netlink.Handle) ([]netlink.Link, error) {
	ls, err := nl.LinkList()
	for errors.Is(err, netlink.ErrDumpInterrupted) {
		ls, err = nl.LinkList()
	}
	if err != nil {
		return nil, fmt.Errorf("list links: %w", err)
	}
	return ls, nil
}

// NotFound tells the errors of links that are gone.
func NotFound(err error) bool {
	var nf netlink.LinkNotFoundError
	return errors.As(err, &nf) || errors.Is(err, unix.ENODEV)
}

// ToIPNet is a prefix as netlink takes it.
func ToIPNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

// ToPrefix is the inverse; invalid for nil.
func ToPrefix(n *net.IPNet) netip.Prefix {
	if n == nil {
		return netip.Prefix{}
	}
	a, ok := netip.AddrFromSlice(n.IP)
	if !ok {
		return netip.Prefix{}
	}
	ones, _ := n.Mask.Size()
	return netip.PrefixFrom(a.Unmap(), ones)
}

// Routed lists what a new network must not hide. IPv6 takes longer: every link has such routes.
func Routed(nl *netlink.Handle, ipv6 bool) ([]netip.Prefix, error) {
	const widest = 8 // wider routes stand for the default one, as VPN clients set them
	family := netlink.FAMILY_V4
	if ipv6 {
		family = netlink.FAMILY_ALL
	}
	routes, err := nl.RouteListFiltered(family, &netlink.Route{}, netlink.RT_FILTER_TABLE)
	ours := func(index int) bool {
		l, err := nl.LinkByIndex(index)
		return NotFound(err) || err == nil && l.Attrs().Group == Group
	}
	var all []netip.Prefix
	for _, r := range routes {
		if gateway, _ := netip.AddrFromSlice(r.Gw); gateway.Unmap().Is6() {
			all = append(all, netip.PrefixFrom(gateway, 128))
		}
		switch p := ToPrefix(r.Dst); {
		case p.Bits() < widest || !p.Addr().IsGlobalUnicast():
		case p.Addr().Is4() && r.Table != unix.RT_TABLE_LOCAL,
			p.Addr().Is6() && (r.Type == unix.RTN_UNICAST || r.Type == unix.RTN_LOCAL) && (r.LinkIndex == 0 || !ours(r.LinkIndex)):
			all = append(all, p)
		}
	}
	return all, err
}
