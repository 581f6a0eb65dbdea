package links

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/namespace"
)

// Parent is a link of the host that containers share.
type Parent struct {
	Driver string // "macvlan" or "ipvlan"
	Mode   string // "": bridge for macvlan, l2 for ipvlan
	Link   string
}

// child describes a container's link.
func (p Parent) child(attrs netlink.LinkAttrs) (netlink.Link, error) {
	if p.Driver == "ipvlan" {
		if cmp.Or(p.Mode, "l2") != "l2" {
			return nil, api.InvalidArgument("ipvlan mode %.20q is not supported: use l2", p.Mode)
		}
		attrs.HardwareAddr = nil // it has its parent's
		return &netlink.IPVlan{LinkAttrs: attrs, Mode: netlink.IPVLAN_MODE_L2}, nil
	}
	mode, ok := map[string]netlink.MacvlanMode{
		"bridge": netlink.MACVLAN_MODE_BRIDGE, "private": netlink.MACVLAN_MODE_PRIVATE, "vepa": netlink.MACVLAN_MODE_VEPA,
	}[cmp.Or(p.Mode, "bridge")]
	if !ok {
		return nil, api.InvalidArgument("macvlan mode %.20q is not supported: use bridge, private or vepa", p.Mode)
	}
	return &netlink.Macvlan{LinkAttrs: attrs, Mode: mode}, nil
}

// Add makes a link on the parent, in a container's namespace. It is down. nl is the host's; an MTU
// of 0 means the parent's.
func (p Parent) Add(nl *netlink.Handle, netns, inside string, to Plug) error {
	if p.Link == "" || len(p.Link) > MaxName {
		return api.InvalidArgument("%s networks need a link of the host: name it, as in -o parent=eth0", p.Driver)
	}
	parent, err := nl.LinkByName(p.Link)
	if NotFound(err) {
		return api.InvalidArgument("parent interface %s was not found on the host: create it, or use another host", p.Link)
	}
	if err != nil {
		return fmt.Errorf("find %s: %w", p.Link, err)
	}
	ns, err := os.Open(netns)
	if err != nil {
		return fmt.Errorf("open the container's network: %w", err)
	}
	defer ns.Close()
	attrs := netlink.NewLinkAttrs()
	// Older kernels refuse a name that a link of the host has.
	attrs.Name, attrs.Namespace = "new"+RandomID(6), netlink.NsFd(ns.Fd())
	attrs.ParentIndex, attrs.MTU, attrs.HardwareAddr = parent.Attrs().Index, min(to.MTU, parent.Attrs().MTU), to.MAC
	l, err := p.child(attrs)
	if err != nil {
		return err
	}
	switch err := nl.LinkAdd(l); {
	case errors.Is(err, unix.EOPNOTSUPP):
		return api.NotImplemented("this host's kernel has no %s: load the module, or use another driver", p.Driver)
	case err != nil:
		return fmt.Errorf("make a %s link on %s: %w", p.Driver, p.Link, err)
	}
	return onLink(netns, attrs.Name, func(nl *netlink.Handle, l netlink.Link) error {
		if err := nl.LinkSetName(l, inside); err != nil {
			return errors.Join(fmt.Errorf("name the link %s: %w", inside, err), nl.LinkDel(l))
		}
		return nil
	})
}

// ConnectChild sets up a link that Parent.Add made, and returns its hardware address.
func ConnectChild(netns, inside string, p Plug) (mac net.HardwareAddr, err error) {
	err = onLink(netns, inside, func(nl *netlink.Handle, l netlink.Link) error {
		mac = l.Attrs().HardwareAddr
		addresses := []netip.Prefix{p.Address}
		for _, a := range p.More {
			addresses = append(addresses, netip.PrefixFrom(a, 16))
		}
		// Switches and neighbours hear of the container when its link comes up.
		if err := errors.Join(namespace.Sysctl("ipv4/conf/"+inside+"/arp_notify", "1"), SetAddresses(nl, l, addresses)); err != nil {
			return err
		}
		if err := nl.LinkSetUp(l); err != nil {
			return fmt.Errorf("set %s up: %w", inside, err)
		}
		if !p.Route {
			return nil
		}
		return addDefaultRoute(nl, l, p.Gateway)
	})
	if err != nil {
		return nil, err
	}
	return mac, ConnectIPv6(netns, inside, p)
}

// DeleteChild deletes a link that Parent.Add made; one that is gone is no error.
func DeleteChild(netns, inside string) error {
	if err := onLink(netns, inside, (*netlink.Handle).LinkDel); err != nil && !NotFound(err) {
		return fmt.Errorf("delete link %s: %w", inside, err)
	}
	return nil
}
