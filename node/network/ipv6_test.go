package network

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
)

// dualNetwork is a testNetwork that has fd00:N::/64, too.
func dualNetwork(n int, peer string, here map[string]byte) Network {
	w := testNetwork(n, peer, here)
	at := func(last byte) netip.Addr { return netip.MustParseAddr(fmt.Sprintf("fd00:%d::%d", n, last)) }
	w.Subnet6, w.Gateway6, w.Addresses6 = netip.PrefixFrom(at(0), 64), at(1), map[string]netip.Addr{}
	for id, last := range here {
		w.Addresses6[id] = at(last)
	}
	return w
}

// ipIn runs commands of ip(8) in a namespace.
func ipIn(t *testing.T, netns string, commands ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "nsenter", "--net="+netns, "ip", "-batch", "-")
	cmd.Stdin = strings.NewReader(strings.Join(commands, "\n"))
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

func sysctlIn(t *testing.T, netns, key, value string) {
	t.Helper()
	require.NoError(t, namespace.At(netns, func() error { return namespace.Sysctl(key, value) }))
}

// host6 is a host whose links have IPv6. Before Linux 6.17 it has to be a router to let containers out.
func host6(t *testing.T) (h *testHost, router bool) {
	h = newTestHost(t)
	sysctlIn(t, h.path, "ipv6/conf/default/accept_dad", "0")
	sysctlIn(t, h.path, "ipv6/conf/default/disable_ipv6", "0")
	if _, err := os.Stat("/proc/sys/net/ipv6/conf/all/force_forwarding"); err != nil {
		sysctlIn(t, h.path, "ipv6/conf/all/forwarding", "1")
		sysctlIn(t, h.path, "ipv6/conf/default/accept_ra", "2")
		return h, true
	}
	return h, false
}

// awaitAnswer is requireAnswer for links that may still be coming up.
func awaitAnswer(t *testing.T, netns, addr, sees string) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		got, err := ask(netns, addr)
		require.NoError(t, err)
		require.Equal(t, sees, got)
	}, 30*time.Second, 10*time.Millisecond)
}

// inbox6 listens on UDP port 7 of a namespace. first waits for a packet and returns its text.
func inbox6(t *testing.T, netns string) (first func() string) {
	var c net.PacketConn
	require.NoError(t, namespace.At(netns, func() (err error) {
		c, err = net.ListenPacket("udp6", "[::]:7")
		return err
	}))
	t.Cleanup(func() { c.Close() })
	return func() string {
		b := make([]byte, 100)
		require.NoError(t, c.SetDeadline(time.Now().Add(30*time.Second)))
		n, _, err := c.ReadFrom(b)
		require.NoError(t, err)
		return string(b[:n])
	}
}

// send6 sends to an inbox6 from any address, which is also the text.
func send6(t *testing.T, netns, from, to string) {
	t.Helper()
	sysctlIn(t, netns, "ipv6/ip_nonlocal_bind", "1")
	require.NoError(t, namespace.At(netns, func() error {
		c, err := net.DialUDP("udp6", &net.UDPAddr{IP: net.ParseIP(from)}, &net.UDPAddr{IP: net.ParseIP(to), Port: 7})
		if err != nil {
			return err
		}
		defer c.Close()
		_, err = c.Write([]byte(from))
		return err
	}))
}

// advertiseRouter offers a namespace as the default router to all on a link.
func advertiseRouter(netns, link string) error {
	return namespace.At(netns, func() error {
		l, err := net.InterfaceByName(link)
		if err != nil {
			return err
		}
		s, err := unix.Socket(unix.AF_INET6, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_ICMPV6)
		if err != nil {
			return err
		}
		defer unix.Close(s)
		return errors.Join(unix.SetsockoptInt(s, unix.IPPROTO_IPV6, unix.IPV6_MULTICAST_HOPS, 255),
			unix.Sendto(s, []byte{134, 6: 7, 15: 0}, 0, &unix.SockaddrInet6{Addr: netip.IPv6LinkLocalAllNodes().As16(), ZoneId: uint32(l.Index)}))
	})
}

func TestIPv6SpansHosts(t *testing.T) {
	h1, h2, _, n1, n2 := twoNodes(t)
	join2(t, n1, n2)
	setNetworks(t, n1, dualNetwork(1, "192.168.50.2", map[string]byte{"a": 2}))
	w := dualNetwork(1, "192.168.50.1", map[string]byte{"b": 3, "next": 4})
	w.Addresses6["next"] = w.Addresses6["b"]
	setNetworks(t, n2, w)
	a, b := in(t, n1, "a", nil, w.ID), in(t, n2, "b", nil, w.ID)
	require.Equal(t, "fd00:1::2/64", a.Endpoints[0].Address6.String())
	sysctlIn(t, a.NetnsPath, "ipv6/neigh/eth0/delay_first_probe_time", "600") // it never doubts its cache
	serve(t, b.NetnsPath, "[::]:80")
	awaitAnswer(t, a.NetnsPath, "[fd00:1::3]:80", "fd00:1::2")
	// Each host is the gateway of its own containers.
	serve(t, h1.path, "[::]:91")
	serve(t, h2.path, "[::]:92")
	awaitAnswer(t, a.NetnsPath, "[fd00:1::1]:91", "fd00:1::2")
	awaitAnswer(t, b.NetnsPath, "[fd00:1::1]:92", "fd00:1::3")

	// A running container takes the address over, with another hardware address.
	require.NoError(t, n2.Disconnect(t.Context(), "b"))
	serve(t, connect(t, n2, "next").NetnsPath, "[::]:81")
	require.NoError(t, n2.Attach(t.Context(), "next", Attachment{Network: w.ID}))
	awaitAnswer(t, a.NetnsPath, "[fd00:1::3]:81", "fd00:1::2")

	// A link that somebody deleted returns with IPv6.
	rec, _ := n1.records.find("a")
	require.NoError(t, links.Delete(h1.nl, rec.Endpoints[0].Link))
	require.NoError(t, n1.Setup(t.Context()))
	awaitAnswer(t, a.NetnsPath, "[fd00:1::3]:81", "fd00:1::2")
}

func TestIPv6Isolation(t *testing.T) {
	h, router := host6(t)
	outside, _ := host6(t)
	stranger, _ := host6(t)
	cable(t, h, outside, "wan", "2001:db8:1::1/64", "2001:db8:1::9/64")
	cable(t, h, stranger, "lan", "2001:db8:2::1/64", "2001:db8:2::9/64")
	n := h.network(t, Config{})
	inner := dualNetwork(3, "", map[string]byte{"closed": 2})
	inner.Internal = true
	setNetworks(t, n, dualNetwork(1, "", map[string]byte{"a": 2, "near": 3}), dualNetwork(2, "", map[string]byte{"other": 2}), inner)
	a, near := in(t, n, "a", nil, "b").NetnsPath, in(t, n, "near", nil, "b").NetnsPath
	other, closed := in(t, n, "other", nil, "c").NetnsPath, in(t, n, "closed", nil, "d").NetnsPath
	ipIn(t, closed, "route add default via fd00:3::1")
	ipIn(t, stranger.path, "route add default via 2001:db8:2::1")
	// All know their neighbours afterwards, so that packets arrive in order.
	serve(t, h.path, "[::]:80")
	for netns, own := range map[string]string{a: "fd00:1::2", other: "fd00:2::2", closed: "fd00:3::2", stranger.path: "2001:db8:2::9", outside.path: "2001:db8:1::9"} {
		awaitAnswer(t, netns, "[2001:db8:1::1]:80", own)
	}

	first := inbox6(t, a)
	send6(t, other, "fd00:2::2", "fd00:1::2")
	send6(t, closed, "fd00:3::2", "fd00:1::2")
	send6(t, stranger.path, "2001:db8:2::9", "fd00:1::2")
	send6(t, near, "fd00:1::3", "fd00:1::2")
	require.Equal(t, "fd00:1::3", first(), "only its own network reaches a container")

	first = inbox6(t, outside.path)
	send6(t, closed, "fd00:3::2", "2001:db8:1::9")
	send6(t, a, "fd00:2::2", "2001:db8:1::9")
	if !router {
		send6(t, stranger.path, "2001:db8:2::9", "2001:db8:1::9")
	}
	send6(t, a, "fd00:1::2", "2001:db8:1::9")
	require.Equal(t, "fd00:1::2", first(), "nothing internal, forged or of strangers leaves")

	first = inbox6(t, h.path)
	send6(t, a, "2001:db8:1::9", "fd00:1::1")
	require.NoError(t, advertiseRouter(a, "eth0"))
	// The bridge leaves frames for this address to the port that they came in.
	ipIn(t, a, "neigh replace ff02::1 lladdr 01:80:c2:00:00:0e dev eth0")
	require.NoError(t, advertiseRouter(a, "eth0"))
	send6(t, a, "fd00:1::2", "fd00:1::1")
	require.Equal(t, "fd00:1::2", first(), "nothing forged reaches the host")
	for _, netns := range []string{h.path, near} {
		require.NotContains(t, ipIn(t, netns, "route show table all"), "proto ra")
	}
}

// Containers get out although ip6tables drops by default. The host keeps the route that its router
// advertised, and is as before without IPv6 networks.
func TestIPv6LeavesTheHostAlone(t *testing.T) {
	h, _ := host6(t)
	outside, _ := host6(t)
	cable(t, h, outside, "wan", "2001:db8:1::1/64", "2001:db8:1::9/64")
	sysctlIn(t, outside.path, "ipv6/conf/all/forwarding", "1")
	ipIn(t, outside.path, "address add 2001:db8:7::7/128 dev lo")
	serve(t, outside.path, "[::]:80")
	require.Eventually(t, func() bool {
		err := advertiseRouter(outside.path, "wan")
		_, unanswered := ask(h.path, "[2001:db8:7::7]:80")
		return err == nil && unanswered == nil
	}, time.Minute, 10*time.Millisecond)
	h.dropForwarded(t, nftables.TableFamilyIPv6)
	forwards := func() (on bool) {
		require.NoError(t, namespace.At(h.path, func() error { on = namespace.IsOn("ipv6/conf/wan/force_forwarding"); return nil }))
		return on
	}
	cfg := h.config(t, Config{})
	n, stop := h.start(t, cfg)
	setNetworks(t, n, dualNetwork(1, "", map[string]byte{"a": 2}), dualNetwork(2, "", map[string]byte{"a": 2}))
	require.False(t, forwards())
	a := in(t, n, "a", nil, "b", "c")
	awaitAnswer(t, a.NetnsPath, "[2001:db8:7::7]:80", "2001:db8:1::1")
	require.Subset(t, n.Routed(true), []netip.Prefix{netip.MustParsePrefix("2001:db8:1::/64"), netip.MustParsePrefix("2001:db8:1::1/128"), n.Info().Subnet})
	require.NotContains(t, n.Routed(true), netip.MustParsePrefix("fd00:1::/64"))

	stop()
	require.NoError(t, n.Close())
	n = h.network(t, cfg)
	require.NoError(t, n.Detach(t.Context(), "a", "b"))
	awaitAnswer(t, a.NetnsPath, "[2001:db8:7::7]:80", "2001:db8:1::1")
	require.NoError(t, n.Disconnect(context.Background(), "a"))
	setNetworks(t, n)
	require.False(t, forwards())
	awaitAnswer(t, h.path, "[2001:db8:7::7]:80", "2001:db8:1::1")
}
