package integration

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// reaches waits until a container gets another one's answer at an address.
func reaches(t *testing.T, c, address, other string) {
	t.Helper()
	within(t, time.Minute, c+" reaches "+address, func() bool { return strings.Contains(asks(t, c, address), other+" from") })
}

func TestNetworksWithIPv6(t *testing.T) {
	fixed, automatic := netName(t, "--ipv6", "--subnet", "fd00:7::/64"), netName(t, "--ipv6")
	require.Regexp(t, `^true 172\S+ fd\S+::/64$`, ok(t, 1, "network", "inspect", "-f", "{{.EnableIPv6}}{{range .IPAM.Config}} {{.Subnet}}{{end}}", automatic))
	db, web := in(t, 2, "--network", fixed, "--ip6", "fd00:7::77"), in(t, 3, "--network", automatic)
	require.Equal(t, "fd00:7::77/64 fd00:7::1",
		ok(t, 1, "inspect", "-f", "{{range .NetworkSettings.Networks}}{{.GlobalIPv6Address}}/{{.GlobalIPv6PrefixLen}} {{.IPv6Gateway}}{{end}}", db))
	within(t, time.Minute, "the network lists the address", func() bool { return strings.Contains(ok(t, 1, "network", "inspect", fixed), "fd00:7::77/64") })
	require.Contains(t, docker(t, 1, "network", "connect", "--ip6", "fd00:7::77", fixed, web).err, "Address already in use")
	ok(t, 1, "network", "connect", "--ip6", "fd00:7::78", fixed, web)
	reaches(t, db, "[fd00:7::78]", web)
	ok(t, 1, "restart", "-t", "1", db)
	reaches(t, web, "[fd00:7::77]", db)
}

// TestMacvlanNetworks: containers stay on the host that is asked, unless a constraint says otherwise.
func TestMacvlanNetworks(t *testing.T) {
	require.Contains(t, docker(t, 1, "network", "create", "-d", "macvlan", "-o", "parent=nosuch", "lan").err, "was not found on the host")
	if exec.Command("unshare", "-n", "sh", "-c", "ip link add one type veth peer two && ip link add link one type macvlan").Run() != nil {
		require.Contains(t, docker(t, 1, "network", "create", "-d", "macvlan", "-o", "parent=eth0", "lan").err, "kernel has no macvlan")
		return
	}
	lan := netName(t, "-d", "macvlan", "-o", "parent=eth0", "--subnet", "10.204.0.0/24")
	db := in(t, 2, "--network", lan, "--ip", "10.204.0.77")
	for range 2 {
		web := name(t)
		ok(t, 3, "run", "-d", "--name", web, "--network", lan, "web:1")
		require.Equal(t, "node3", ok(t, 3, "inspect", "-f", "{{.Node.Name}}", web))
		reaches(t, web, "10.204.0.77", db)
	}
}

func TestNetworkOptions(t *testing.T) {
	net := netName(t, "-o", "com.docker.network.driver.mtu=1300")
	require.Equal(t, "1300\n02:00:00:00:07:07",
		ok(t, 1, "run", "--rm", "--network", net, "--mac-address", "02:00:00:00:07:07", "busybox", "cat", "/sys/class/net/eth0/mtu", "/sys/class/net/eth0/address"))
	server := in(t, 2, "-p", "8472:80")
	reaches(t, in(t, 3, "--network", net, "--add-host", "host.docker.internal:host-gateway"), "host.docker.internal:8472", server)

	// A range that is partly taken takes nothing; one to choose from gives a free port.
	require.Contains(t, docker(t, 1, "run", "-d", "--name", name(t), "-p", "8471-8473:80-82", "web:1").err, "port is already allocated")
	for asked, got := range map[string]int{"8471:80": 8471, "8472-8473:80": 8473} {
		require.Contains(t, ok(t, 1, "port", in(t, 1, "-p", asked)), fmt.Sprint(":", got))
	}
}
