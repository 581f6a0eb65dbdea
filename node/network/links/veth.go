package links

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/namespace"
)

// Veth is a pair of links between a container's namespace and the host.
type Veth struct {
	Name  string          // of the host's end
	inner netlink.Link    // the container's end
	mtu   int             // in bytes
	nl    *netlink.Handle // in the container's namespace
}

// Inside is the name of the container's end.
func (c Veth) Inside() string { return c.inner.Attrs().Name }

// MakeVeth makes a pair that leads nowhere yet. It is called on a thread in the container's
// namespace, nl is the host's.
func MakeVeth(nl *netlink.Handle, ns *os.File, link, inside string, mtu int) (c Veth, err error) {
	attrs := netlink.NewLinkAttrs()
	attrs.Name, attrs.MTU, attrs.Flags = link, mtu, net.FlagUp
	attrs.NumTxQueues, attrs.NumRxQueues = 1, 1
	pair := netlink.NewVeth(attrs)
	pair.PeerName, pair.PeerNamespace = inside, netlink.NsFd(ns.Fd())
	if err := nl.LinkAdd(pair); err != nil {
		return c, fmt.Errorf("make link %s: %w", link, err)
	}
	c = Veth{Name: link, mtu: mtu}
	if c.nl, err = namespace.Netlink(unix.NETLINK_ROUTE); err == nil {
		c.inner, err = c.nl.LinkByName(inside)
	}
	if err == nil {
		err = hasty(inside)
	}
	if err != nil {
		c.Close()
		return c, errors.Join(fmt.Errorf("prepare %s: %w", inside, err), Delete(nl, link))
	}
	return c, nil
}

// Close lets go of the sockets in the container's namespace.
func (c Veth) Close() {
	if c.nl != nil {
		c.nl.Close()
	}
}

// Plug is where a pair of links leads, and what the container is called there.
type Plug struct {
	Bridge  int // its index
	MTU     int
	Address netip.Prefix
	Gateway netip.Addr
	More    []netip.Addr // link-local addresses of the container
	Route   bool         // its default route goes there
	MAC     net.HardwareAddr
	IPv6    IPv6 // zero in a network without it; see ConnectIPv6
}

// Connect plugs the container in. nl is the host's.
func (c Veth) Connect(nl *netlink.Handle, p Plug) error {
	outer, err := nl.LinkByName(c.Name)
	if err != nil {
		return fmt.Errorf("find %s: %w", c.Name, err)
	}
	inside := c.Inside()
	for _, step := range []struct {
		what string
		do   func() error
	}{
		{"set MTU of " + c.Name, func() error {
			if c.mtu == p.MTU {
				return nil
			}
			return errors.Join(nl.LinkSetMTU(outer, p.MTU), c.nl.LinkSetMTU(c.inner, p.MTU))
		}},
		{"connect " + c.Name + " to its bridge", func() error { return JoinBridge(nl, outer, p.Bridge, p.MAC) }},
		{"set hardware address of " + inside, func() error { return c.nl.LinkSetHardwareAddr(c.inner, p.MAC) }},
		{"add address " + p.Address.String(), func() error { return c.nl.AddrAdd(c.inner, &netlink.Addr{IPNet: ToIPNet(p.Address)}) }},
		{"add link-local addresses", func() (err error) {
			for _, a := range p.More {
				at := netip.PrefixFrom(a, 16)
				err = errors.Join(err, c.nl.AddrAdd(c.inner, &netlink.Addr{IPNet: ToIPNet(at)}))
			}
			return err
		}},
		{"set " + inside + " up", func() error { return c.nl.LinkSetUp(c.inner) }},
		{"add default route via " + p.Gateway.String(), func() error {
			if !p.Route {
				return nil
			}
			return c.nl.RouteAdd(&netlink.Route{LinkIndex: c.inner.Attrs().Index, Gw: p.Gateway.AsSlice()})
		}},
	} {
		if err := step.do(); err != nil {
			return fmt.Errorf("%s: %w", step.what, err)
		}
	}
	return nil
}

// Furnish sets up what every container's namespace has, from inside.
func Furnish() error {
	nl, err := namespace.Netlink(unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	defer nl.Close()
	lo, err := nl.LinkByName("lo")
	if err != nil {
		return fmt.Errorf("find lo: %w", err)
	}
	if err := nl.LinkSetUp(lo); err != nil {
		return fmt.Errorf("set lo up: %w", err)
	}
	for key, value := range map[string]string{
		"ipv4/ip_unprivileged_port_start": "0", // as in Docker: the namespace is the container's own
		"ipv4/ping_group_range":           "0\t2147483647",
		// Docker's containers inherit it from the host. VPN servers need it and can't set it.
		"ipv4/ip_forward": "1",
	} {
		if err := namespace.Sysctl(key, value); err != nil {
			return err
		}
	}
	return Quiet("default")
}

// Announce shows all hosts of a network where a container is now, whose link and address there are given:
// they may have learned that its hardware address is elsewhere.
func Announce(nl *netlink.Handle, link, netns string, address netip.Prefix) error {
	if err := awaitCarrier(nl, link); err != nil {
		return err
	}
	const discard = 9 // a port where nobody minds what comes
	return namespace.At(netns, func() error {
		s, err := net.DialUDP("udp4", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(ipam.Broadcast(address), discard)))
		if err != nil {
			return fmt.Errorf("announce the container: %w", err)
		}
		defer s.Close()
		_, err = s.Write([]byte{0})
		return err
	})
}

// awaitCarrier waits until a link that is up can carry packets. The kernel sees to that in the
// background, and until then the link's bridge drops what comes from it.
func awaitCarrier(nl *netlink.Handle, link string) error {
	return await(link, func() (bool, error) {
		l, err := nl.LinkByName(link)
		return err == nil && l.Attrs().OperState == netlink.OperUp, err
	})
}

// await waits for something that the kernel does in the background.
func await(what string, ready func() (bool, error)) error {
	const wait, step = time.Second, 200 * time.Microsecond
	again := time.NewTicker(step)
	defer again.Stop()
	for range wait / step {
		ok, err := ready()
		if err != nil {
			return fmt.Errorf("find %s: %w", what, err)
		}
		if ok {
			return nil
		}
		<-again.C
	}
	return fmt.Errorf("%s isn't ready after %s", what, wait)
}

// SetMTU changes the MTU of a container's link, both ends; inside is the one in its namespace.
func SetMTU(nl *netlink.Handle, link, netns, inside string, mtu int) error {
	l, err := nl.LinkByName(link)
	if err != nil {
		return fmt.Errorf("find %s: %w", link, err)
	}
	if err := nl.LinkSetMTU(l, mtu); err != nil {
		return fmt.Errorf("set MTU of %s: %w", link, err)
	}
	return onLink(netns, inside, func(nl *netlink.Handle, l netlink.Link) error {
		if err := nl.LinkSetMTU(l, mtu); err != nil {
			return fmt.Errorf("set MTU of %s: %w", inside, err)
		}
		return nil
	})
}

// onLink calls do with a container's link, on a thread in its namespace.
func onLink(netns, inside string, do func(*netlink.Handle, netlink.Link) error) error {
	return namespace.At(netns, func() error {
		nl, err := namespace.Netlink(unix.NETLINK_ROUTE)
		if err != nil {
			return err
		}
		defer nl.Close()
		l, err := nl.LinkByName(inside)
		if err != nil {
			return fmt.Errorf("find %s: %w", inside, err)
		}
		return do(nl, l)
	})
}
