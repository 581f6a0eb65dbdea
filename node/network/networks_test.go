package network

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/overlay"
	"github.com/shoal-engine/shoal/node/network/rules"
)

// testNetwork describes a network 172.20.N.0/24 to a host that has containers of it, with the
// last number of their addresses.
func testNetwork(n int, peer string, here map[string]byte) Network {
	base := [4]byte{172, 20, byte(n), 0}
	at := func(last byte) netip.Addr { a := base; a[3] = last; return netip.AddrFrom4(a) }
	w := Network{
		ID: string(rune('a' + n)), Name: "test", VNI: overlay.FirstVNI + uint32(n), Subnet: netip.PrefixFrom(at(0), 24), Gateway: at(1),
		Addresses: map[string]netip.Addr{},
	}
	if peer != "" {
		w.Peers = []netip.Addr{netip.MustParseAddr(peer)}
	}
	for id, last := range here {
		w.Addresses[id] = at(last)
	}
	return w
}

func setNetworks(t *testing.T, h *Host, networks ...Network) {
	t.Helper()
	require.NoError(t, h.SetNetworks(t.Context(), networks))
}

// in connects a container with networks, given by their IDs.
func in(t *testing.T, h *Host, id string, ports []Publish, networks ...string) Sandbox {
	t.Helper()
	var as []Attachment
	for _, n := range networks {
		as = append(as, Attachment{Network: n})
	}
	s, err := run(h, id, as, ports...)
	require.NoError(t, err)
	return s
}

func requireNoAnswer(t *testing.T, netns, addr string) {
	t.Helper()
	_, err := ask(netns, addr)
	require.Error(t, err, "%s answers", addr)
}

func TestNetworksSpanHostsAndAreApart(t *testing.T) {
	h1, h2, _, n1, n2 := twoNodes(t)
	join2(t, n1, n2)
	setNetworks(t, n1, testNetwork(1, "192.168.50.2", map[string]byte{"a": 2}), testNetwork(2, "", map[string]byte{"c": 2}))
	setNetworks(t, n2, testNetwork(1, "192.168.50.1", map[string]byte{"b": 3}), testNetwork(2, "", nil))
	a, b := in(t, n1, "a", []Publish{tcp(8080, 80)}, "b"), in(t, n2, "b", nil, "b")
	c, d := in(t, n1, "c", nil, "c"), connect(t, n1, "d")
	for _, s := range []Sandbox{a, b, c, d.Sandbox} {
		serve(t, s.NetnsPath, ":80")
	}
	require.Equal(t, "172.20.1.2/24", a.Endpoints[0].Address.String())

	requireAnswer(t, a.NetnsPath, "172.20.1.3:80", "172.20.1.2")
	requireAnswer(t, b.NetnsPath, "172.20.1.2:80", "172.20.1.3")
	for _, apart := range [][2]string{
		{a.NetnsPath, "172.20.2.2:80"}, {c.NetnsPath, "172.20.1.2:80"}, {c.NetnsPath, "172.20.1.3:80"},
		{d.NetnsPath, "172.20.1.2:80"}, {a.NetnsPath, d.Address.Addr().String() + ":80"}, {b.NetnsPath, d.Address.Addr().String() + ":80"},
	} {
		requireNoAnswer(t, apart[0], apart[1])
	}
	// Published ports answer everybody, as anywhere.
	requireAnswer(t, h2.path, "192.168.50.1:8080", "192.168.50.2")
	requireAnswer(t, h1.path, "127.0.0.1:8080", "172.20.1.1")
	for _, s := range []Sandbox{a, b, c, d.Sandbox} {
		_, err := ask(s.NetnsPath, "192.168.50.1:8080")
		require.NoError(t, err)
	}
	// Containers reach what is outside with their host's address.
	serve(t, h2.path, "192.168.50.2:90")
	requireAnswer(t, a.NetnsPath, "192.168.50.2:90", "192.168.50.1")
}

// Every container is announced to its network: another host's bridge may have learned that its
// hardware address is elsewhere.
func TestContainersAreAnnounced(t *testing.T) {
	n := newTestHost(t).network(t, Config{})
	here := map[string]byte{"listener": 2}
	for i := range byte(20) {
		here[fmt.Sprint("c", i)] = 3 + i
	}
	setNetworks(t, n, testNetwork(1, "", here))
	listener := in(t, n, "listener", nil, "b")
	var heard net.PacketConn
	require.NoError(t, namespace.At(listener.NetnsPath, func() (err error) {
		heard, err = net.ListenPacket("udp4", ":9")
		return err
	}))
	t.Cleanup(func() { heard.Close() })
	for i := range 20 {
		s := in(t, n, fmt.Sprint("c", i), nil, "b")
		require.NoError(t, heard.SetReadDeadline(time.Now().Add(time.Second)))
		_, from, err := heard.ReadFrom(make([]byte, 1))
		require.NoError(t, err, "container %d", i)
		require.Equal(t, s.Endpoints[0].Address.Addr(), from.(*net.UDPAddr).AddrPort().Addr().Unmap())
	}
}

func TestNetworkByNetwork(t *testing.T) {
	h := newTestHost(t)
	n := h.network(t, Config{})
	inner := testNetwork(2, "", map[string]byte{"a": 2, "b": 3})
	inner.Internal = true
	setNetworks(t, n, testNetwork(1, "", map[string]byte{"a": 2}), inner)
	serve(t, h.path, "10.77.3.1:90")
	a, b := in(t, n, "a", nil, "b", "c"), in(t, n, "b", nil, "c")
	serve(t, a.NetnsPath, ":80")
	requireAnswer(t, b.NetnsPath, "172.20.2.2:80", "172.20.2.3")
	requireNoAnswer(t, b.NetnsPath, "172.20.1.2:80")
	requireAnswer(t, a.NetnsPath, "10.77.3.1:90", "172.20.1.2")
	requireNoAnswer(t, b.NetnsPath, "10.77.3.1:90") // an internal network has no way out

	require.NoError(t, n.Detach(t.Context(), "a", "c"))
	requireNoAnswer(t, b.NetnsPath, "172.20.2.2:80")
	require.NoError(t, n.Attach(t.Context(), "a", Attachment{Network: "c"}))
	requireAnswer(t, b.NetnsPath, "172.20.2.2:80", "172.20.2.3")
	require.NoError(t, n.Attach(t.Context(), "b", Attachment{}))
	requireAnswer(t, b.NetnsPath, "10.77.3.1:90", "10.77.3.2")
	require.NoError(t, n.Detach(t.Context(), "a", "b"))
	requireNoAnswer(t, a.NetnsPath, "10.77.3.1:90")
	s, ok := n.Sandbox("b")
	require.True(t, ok)
	require.Len(t, s.Endpoints, 2)
}

// A container in two networks forwards packets, as VPN servers need it, unless it is told not to.
func TestContainersForward(t *testing.T) {
	h := newTestHost(t)
	n := h.network(t, Config{})
	setNetworks(t, n, testNetwork(1, "", map[string]byte{"router": 2, "a": 3}), testNetwork(2, "", map[string]byte{"router": 2, "b": 3}))
	router, a, b := in(t, n, "router", nil, "b", "c"), in(t, n, "a", nil, "b"), in(t, n, "b", nil, "c")
	serve(t, b.NetnsPath, ":80")
	for netns, r := range map[string][2]string{a.NetnsPath: {"172.20.2.0/24", "172.20.1.2"}, b.NetnsPath: {"172.20.1.0/24", "172.20.2.2"}} {
		require.NoError(t, namespace.At(netns, func() error {
			return netlink.RouteAdd(&netlink.Route{Dst: links.ToIPNet(netip.MustParsePrefix(r[0])), Gw: net.ParseIP(r[1])})
		}))
	}
	requireAnswer(t, a.NetnsPath, "172.20.2.3:80", "172.20.1.3")
	require.NoError(t, namespace.At(router.NetnsPath, func() error { return namespace.Sysctl(ipForward, "0") })) // as --sysctl does
	requireNoAnswer(t, a.NetnsPath, "172.20.2.3:80")
}

// Docker neither opens nor takes the ports of a container that is in internal networks only.
func TestPortsNeedAWayOut(t *testing.T) {
	h := newTestHost(t)
	n := h.network(t, Config{})
	inner := testNetwork(2, "", map[string]byte{"a": 2})
	inner.Internal = true
	setNetworks(t, n, inner, testNetwork(1, "", map[string]byte{"a": 2}))
	a := in(t, n, "a", nil, "c")
	serve(t, a.NetnsPath, ":80")
	require.False(t, a.Outside)
	_, err := n.Publish(t.Context(), "a", "a", []Publish{tcp(8080, 80)})
	require.Error(t, err)

	for range 2 {
		require.NoError(t, n.Attach(t.Context(), "a", Attachment{Network: "b"}))
		s, err := n.Publish(t.Context(), "a", "a", []Publish{tcp(8080, 80)})
		require.NoError(t, err)
		require.Len(t, s.Ports, 1)
		requireAnswer(t, h.path, "127.0.0.1:8080", "172.20.1.1")
		require.NoError(t, n.Detach(t.Context(), "a", "b"))
		s, _ = n.Sandbox("a")
		require.Empty(t, s.Ports)
		connect(t, n, "other", tcp(8080, 80))
		require.NoError(t, n.Disconnect(t.Context(), "other"))
	}
}

// The resolver knows by the address who asks from an internal network, and must not be deceived.
func TestWhoAsksTheResolver(t *testing.T) {
	h := newTestHost(t)
	require.NoError(t, namespace.In(h.ns, func() error { return namespace.Sysctl("ipv4/conf/all/rp_filter", "2") }))
	n := h.network(t, Config{})
	inner := testNetwork(2, "", map[string]byte{"both": 2, "closed": 3})
	inner.Internal = true
	setNetworks(t, n, inner, testNetwork(1, "", map[string]byte{"both": 2}))
	both, closed := in(t, n, "both", nil, "c", "b"), in(t, n, "closed", nil, "c")
	require.Equal(t, []netip.Addr{netip.MustParseAddr("172.20.1.1")}, both.DNS)
	require.Equal(t, []netip.Addr{netip.MustParseAddr("172.20.2.1")}, closed.DNS)
	require.True(t, n.Internal(closed.Endpoints[0].Address.Addr()))
	require.False(t, n.Internal(both.Endpoints[1].Address.Addr()))
	require.False(t, n.Internal(netip.MustParseAddr("10.77.3.2")))

	var resolver net.PacketConn
	require.NoError(t, namespace.In(h.ns, func() (err error) {
		resolver, err = net.ListenPacket("udp4", "10.77.3.1:53")
		return err
	}))
	defer resolver.Close()
	heard := make(chan string)
	go func() {
		defer close(heard)
		b := make([]byte, 64)
		for {
			k, _, err := resolver.ReadFrom(b)
			if err != nil {
				return
			}
			heard <- string(b[:k])
		}
	}()
	for _, from := range []string{"172.20.1.2", "10.77.3.2", "172.20.2.3"} { // the last is its own
		require.NoError(t, namespace.At(closed.NetnsPath, func() error {
			l, err := netlink.LinkByName(links.Inside)
			if err != nil {
				return err
			}
			if from != "172.20.2.3" {
				if err := netlink.AddrAdd(l, &netlink.Addr{IPNet: links.ToIPNet(netip.MustParsePrefix(from + "/32"))}); err != nil {
					return err
				}
			}
			c, err := net.DialUDP("udp4", &net.UDPAddr{IP: net.ParseIP(from)}, &net.UDPAddr{IP: net.ParseIP("172.20.2.1"), Port: 53})
			if err != nil {
				return err
			}
			defer c.Close()
			_, err = c.Write([]byte(from))
			return err
		}))
	}
	require.Equal(t, "172.20.2.3", <-heard)
	require.NoError(t, resolver.Close())
	<-heard
}

// An internal network that was removed stays internal for the containers it still has, also if another
// network has got its subnet.
func TestInternalNetworkOutlivesItsRemoval(t *testing.T) {
	h := newTestHost(t)
	n := h.network(t, Config{})
	inner, next := testNetwork(1, "", map[string]byte{"a": 2}), testNetwork(2, "", nil)
	inner.Internal = true
	next.Subnet, next.Gateway = inner.Subnet, inner.Gateway
	setNetworks(t, n, inner)
	a := in(t, n, "a", nil, inner.ID)
	setNetworks(t, n, next)
	for range 100 { // networks have no order
		require.True(t, n.Internal(a.Endpoints[0].Address.Addr()))
	}
	require.NoError(t, n.Disconnect(t.Context(), "a"))
	setNetworks(t, n, next)
	require.False(t, n.Internal(a.Endpoints[0].Address.Addr()))
}

// A container that lost its address to another one waits for the one that it has now.
func TestNetworkAddressChanges(t *testing.T) {
	h := newTestHost(t)
	n := h.network(t, Config{})
	setNetworks(t, n, testNetwork(1, "", map[string]byte{"a": 2}))
	made := make(chan Sandbox, 1)
	go func() {
		s, _ := n.Connect(context.Background(), Request{ContainerID: "a", Networks: []Attachment{{Network: "b", Address: netip.MustParseAddr("172.20.1.3")}}})
		made <- s
	}()
	select {
	case <-made:
		t.Fatal("it takes the old address")
	case <-time.After(100 * time.Millisecond):
	}
	setNetworks(t, n, testNetwork(1, "", map[string]byte{"a": 3}))
	s := <-made
	require.Len(t, s.Endpoints, 1)
	require.Equal(t, "172.20.1.3/24", s.Endpoints[0].Address.String())
}

// A container waits a moment for its address. A network goes with its last container.
func TestNetworksComeAndGo(t *testing.T) {
	h := newTestHost(t)
	cfg := h.config(t, Config{})
	n, stop := h.start(t, cfg)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	made := make(chan error, 1)
	go func() {
		_, err := n.Connect(ctx, Request{ContainerID: "a", Networks: []Attachment{{Network: "b"}}})
		made <- err
	}()
	w := testNetwork(1, "", nil)
	setNetworks(t, n, w)
	w.Addresses = maps.Clone(w.Addresses)
	w.Addresses["a"] = netip.MustParseAddr("172.20.1.9")
	setNetworks(t, n, w)
	require.NoError(t, <-made)
	bridge := func() error { _, err := h.nl.LinkByName(links.Scope("test").BridgeOf(w.VNI)); return err }
	require.NoError(t, bridge())

	// The next agent finds everything.
	stop()
	require.NoError(t, n.Close())
	n = h.network(t, cfg)
	a, ok := n.Sandbox("a")
	require.True(t, ok)
	serve(t, a.NetnsPath, ":80")
	requireAnswer(t, h.path, "172.20.1.9:80", "172.20.1.1")
	l, err := h.nl.LinkByName(links.Scope("test").BridgeOf(w.VNI))
	require.NoError(t, err)
	require.NoError(t, h.nl.LinkDel(l))
	require.NoError(t, n.Setup(t.Context()))
	requireAnswer(t, h.path, "172.20.1.9:80", "172.20.1.1")

	setNetworks(t, n)
	requireAnswer(t, h.path, "172.20.1.9:80", "172.20.1.1")
	require.NoError(t, n.Disconnect(t.Context(), "a"))
	setNetworks(t, n)
	require.ErrorAs(t, bridge(), &netlink.LinkNotFoundError{})
}

// A network's devices go with it, also if the agent was restarted or was down.
func TestRemovedNetworksLeaveNothing(t *testing.T) {
	h := newTestHost(t)
	cfg := h.config(t, Config{})
	n, stop := h.start(t, cfg)
	restart := func(meanwhile func()) {
		stop()
		require.NoError(t, n.Close())
		meanwhile()
		n, stop = h.start(t, cfg)
	}
	bridges := func() []string {
		names, err := links.With(h.nl, "ntest-")
		require.NoError(t, err)
		return names
	}
	w, used := testNetwork(1, "", map[string]byte{"a": 2}), testNetwork(2, "", map[string]byte{"b": 2})
	setNetworks(t, n, w, used)
	in(t, n, "a", nil, w.ID)
	b := in(t, n, "b", nil, used.ID)
	serve(t, b.NetnsPath, ":80")
	require.NoError(t, n.Disconnect(t.Context(), "a"))
	restart(func() {})
	require.Len(t, bridges(), 2)
	setNetworks(t, n, used)
	require.Equal(t, []string{links.Scope("test").BridgeOf(used.VNI)}, bridges())

	// The last agent died before it deleted a bridge; another network is removed, but in use.
	setNetworks(t, n)
	restart(func() {
		left := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: links.Scope("test").BridgeOf(w.VNI)}}
		require.NoError(t, h.nl.LinkAdd(left))
	})
	require.Equal(t, []string{links.Scope("test").BridgeOf(used.VNI)}, bridges())
	requireAnswer(t, h.path, "172.20.2.2:80", "172.20.2.1")
	require.NoError(t, n.Disconnect(t.Context(), "b"))
	setNetworks(t, n)
	require.Empty(t, bridges())

	// An agent that has lost its networks' descriptions leaves a running container its bridge.
	setNetworks(t, n, used)
	b = in(t, n, "b", nil, used.ID)
	serve(t, b.NetnsPath, ":80")
	restart(func() { require.NoError(t, os.Remove(filepath.Join(cfg.Root, "overlay.json"))) })
	requireAnswer(t, h.path, "172.20.2.2:80", "172.20.2.1")
	stop()
	require.NoError(t, n.Teardown(context.Background()))
	require.NoError(t, n.Close())
	h.nothingLeft(t, cfg.RunDir)
}

// A network that could only be half made is made whole with the next container.
func TestNetworkIsTriedAgain(t *testing.T) {
	h1, _, _, n1, n2 := twoNodes(t)
	join2(t, n1, n2)
	w := testNetwork(1, "192.168.50.2", map[string]byte{"a": 2})
	inWay := &netlink.Vxlan{LinkAttrs: netlink.LinkAttrs{Name: "inway"}, VxlanId: int(w.VNI), Port: 4789}
	require.NoError(t, h1.nl.LinkAdd(inWay))
	setNetworks(t, n1, w)
	_, err := n1.Connect(t.Context(), Request{ContainerID: "a", Networks: []Attachment{{Network: w.ID}}})
	require.Error(t, err)
	require.NoError(t, h1.nl.LinkDel(inWay))
	in(t, n1, "a", nil, w.ID)
	_, err = h1.nl.LinkByName(links.Scope("one").VXLANOf(w.VNI))
	require.NoError(t, err)
}

// Nobody but peers sends into a network, not even behind a packet of another overlay.
func TestNetworksTakePacketsOfPeersOnly(t *testing.T) {
	h1, h2, stranger, n1, n2 := twoNodes(t)
	cable(t, stranger, h1, "lan3", "192.168.70.9/24", "192.168.70.1/24")
	join2(t, n1, n2)
	w := testNetwork(1, "192.168.50.2", map[string]byte{"a": 2})
	setNetworks(t, n1, w)
	setNetworks(t, n2, testNetwork(1, "192.168.50.1", map[string]byte{"b": 3}))
	a, b := in(t, n1, "a", nil, "b"), in(t, n2, "b", nil, "b")
	lan, err := h2.nl.LinkByName("lan")
	require.NoError(t, err)
	require.NoError(t, h2.nl.LinkSetGSOMaxSegs(lan, 1)) // batches are taken apart there, as network cards do
	var inbox net.PacketConn
	require.NoError(t, namespace.At(a.NetnsPath, func() (err error) {
		inbox, err = net.ListenPacket("udp4", ":9")
		return err
	}))
	defer inbox.Close()
	packet := func(vni uint32, text string) []byte {
		to := a.Endpoints[0].Address.Addr()
		raw := encapsulated(vni, n1.Info().Subnet, to.Next(), to, text)
		copy(raw[8:], ipam.MAC(to))
		return raw
	}
	for _, from := range []struct {
		netns, to string
		mark      int
	}{{stranger.path, "192.168.70.1", rules.OverlayMark}, {h2.path, "192.168.50.1", 0}, {h1.path, "192.168.50.1", 0}} {
		sendOverlay(t, from.netns, from.to, from.mark, packet(w.VNI, "single from "+from.netns))
		sendOverlay(t, from.netns, from.to, from.mark, packet(7, "behind, from "+from.netns), packet(w.VNI, "behind, from "+from.netns))
	}
	require.NoError(t, namespace.At(b.NetnsPath, func() error {
		c, err := net.Dial("udp4", "172.20.1.2:9")
		if err != nil {
			return err
		}
		defer c.Close()
		_, err = c.Write([]byte("from a peer's container"))
		return err
	}))
	got := make([]byte, 200)
	require.NoError(t, inbox.SetDeadline(time.Now().Add(time.Minute)))
	k, _, err := inbox.ReadFrom(got)
	require.NoError(t, err)
	require.Equal(t, "from a peer's container", string(got[:k]), "the first one to arrive")
}

// A container may invent any number of hardware addresses; hosts remember few of them.
func TestInventedHardwareAddresses(t *testing.T) {
	h1, h2, _, n1, n2 := twoNodes(t)
	join2(t, n1, n2)
	setNetworks(t, n1, testNetwork(1, "192.168.50.2", map[string]byte{"a": 2, "near": 3}))
	setNetworks(t, n2, testNetwork(1, "192.168.50.1", map[string]byte{"b": 4}))
	a, near, b := in(t, n1, "a", nil, "b"), in(t, n1, "near", nil, "b"), in(t, n2, "b", nil, "b")
	serve(t, a.NetnsPath, ":80")
	learned := func(h *testHost) (n int) {
		entries, err := h.nl.NeighList(0, unix.AF_BRIDGE)
		require.NoError(t, err)
		for _, e := range entries {
			if e.HardwareAddr[0] == 0x06 && e.HardwareAddr[1] == 0 { // the random address of a link may begin with 06, too
				n++
			}
		}
		return n
	}
	require.NoError(t, namespace.At(a.NetnsPath, func() error { return sendFrom(net.HardwareAddr{0x06, 0, 0, 0, 0, 0}, 3*overlay.MaxLearned) }))
	require.Zero(t, learned(h1))
	var kernel unix.Utsname
	require.NoError(t, unix.Uname(&kernel))
	var major, minor int
	_, err := fmt.Sscanf(string(kernel.Release[:]), "%d.%d", &major, &minor)
	require.NoError(t, err)
	if major > 6 || major == 6 && minor >= 8 {
		require.LessOrEqual(t, learned(h2), 2*overlay.MaxLearned, "in the bridge and the VXLAN device")
	}

	// It may change its own, as other engines let it.
	require.NoError(t, namespace.At(a.NetnsPath, func() error {
		l, err := netlink.LinkByName(links.Inside)
		if err != nil {
			return err
		}
		return netlink.LinkSetHardwareAddr(l, net.HardwareAddr{0x02, 1, 2, 3, 4, 5})
	}))
	for _, from := range []Sandbox{near, b} {
		requireAnswer(t, from.NetnsPath, "172.20.1.2:80", from.Endpoints[0].Address.Addr().String())
	}
}

// A container that sends from a neighbour's hardware address doesn't get what is for that one.
func TestTakenHardwareAddress(t *testing.T) {
	_, _, _, n1, n2 := twoNodes(t)
	join2(t, n1, n2)
	setNetworks(t, n1, testNetwork(1, "192.168.50.2", map[string]byte{"a": 2, "near": 3}))
	setNetworks(t, n2, testNetwork(1, "192.168.50.1", map[string]byte{"b": 4, "thief": 5}))
	a, near := in(t, n1, "a", nil, "b"), in(t, n1, "near", nil, "b")
	b, thief := in(t, n2, "b", nil, "b"), in(t, n2, "thief", nil, "b")
	for _, s := range []Sandbox{a, near} {
		serve(t, s.NetnsPath, ":80")
	}
	requireAnswer(t, b.NetnsPath, "172.20.1.2:80", "172.20.1.4") // its host has learned where a is
	require.NoError(t, namespace.At(thief.NetnsPath, func() error { return sendFrom(a.Endpoints[0].MAC, 1) }))
	requireAnswer(t, thief.NetnsPath, "172.20.1.3:80", "172.20.1.5") // the frame is there, too
	for _, from := range []Sandbox{b, near} {
		requireAnswer(t, from.NetnsPath, "172.20.1.2:80", from.Endpoints[0].Address.Addr().String())
	}
}

// sendFrom sends n frames to everybody, from a hardware address and those that follow it.
func sendFrom(first net.HardwareAddr, n int) error {
	l, err := net.InterfaceByName(links.Inside)
	if err != nil {
		return err
	}
	s, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW, 0)
	if err != nil {
		return err
	}
	defer unix.Close(s)
	frame := make([]byte, 60)
	copy(frame, []byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff})
	copy(frame[6:], first)
	frame[12], frame[13] = 0x88, 0xb5 // a protocol for experiments
	low := binary.BigEndian.Uint32(first[2:])
	for i := range n {
		binary.BigEndian.PutUint32(frame[8:], low+uint32(i))
		if err := unix.Sendto(s, frame, 0, &unix.SockaddrLinklayer{Ifindex: l.Index}); err != nil {
			return err
		}
	}
	return nil
}

// A network's option lowers the MTU, but never raises it above what the overlay carries.
func TestNetworkMTU(t *testing.T) {
	_, _, _, n1, n2 := twoNodes(t)
	small, big := testNetwork(1, "", map[string]byte{"a": 2}), testNetwork(2, "", map[string]byte{"a": 2})
	small.MTU, big.MTU = 1300, 9000
	setNetworks(t, n1, small, big)
	a := in(t, n1, "a", nil, small.ID, big.ID)
	join2(t, n1, n2)
	require.Contains(t, ipIn(t, a.NetnsPath, "link show eth0"), "mtu 1300")
	require.Contains(t, ipIn(t, a.NetnsPath, "link show eth1"), "mtu 1450")
}
