package integration

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// netName is a network that is removed with the test, after its containers if these were named
// later.
func netName(t *testing.T, options ...string) string {
	t.Helper()
	s := fmt.Sprintf("net%d", shared.counter.Add(1))
	ok(t, 1, append(append([]string{"network", "create"}, options...), s)...)
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		_ = shared.command(ctx, 1, "network", "rm", s).Run() // it may be gone
	})
	return s
}

// in runs a server on a node, with more options.
func in(t *testing.T, n int, options ...string) string {
	t.Helper()
	c := name(t)
	ok(t, 1, append(append([]string{"run", "-d", "--name", c, "-e", "TEXT=" + c, "-e", fmt.Sprintf("constraint:node==node%d", n)}, options...), "web:1")...)
	return c
}

// asks has a container call another one, and returns its answer.
func asks(t *testing.T, c, other string) string {
	t.Helper()
	r := docker(t, 2, "exec", c, "/web", "-get", "http://"+other+"/")
	return r.out + r.err
}

// TestLoadBalancerWarns of containers that it can't reach.
func TestLoadBalancerWarns(t *testing.T) {
	c := in(t, 2, "--network", netName(t), "--label", "lb.host=warns.test")
	for _, args := range [][]string{{"lb"}, {"lb", "--once", "--out", filepath.Join(t.TempDir(), "haproxy.cfg")}} {
		require.Regexp(t, "container="+c+" .*publish port 80", shoal(t, 1, args...).err)
	}
}

// TestNetworks: containers on different hosts find each other by name within a network, and
// nobody else.
func TestNetworks(t *testing.T) {
	one, two := netName(t), netName(t)
	web := in(t, 1, "--network", one)
	db, other := in(t, 2, "--network", one, "--network-alias", "db"), in(t, 3, "--network", two, "--network-alias", "db")
	neighbour, plain := in(t, 3, "--network", two, "-p", "8087:80"), in(t, 1)
	for _, name := range []string{db, "db", "db.shoal"} {
		require.Contains(t, asks(t, web, name), db+" from", name)
	}
	linked := in(t, 1, "--network", one, "--link", db+":database")
	require.Contains(t, asks(t, linked, "database"), db+" from")
	require.Contains(t, asks(t, web, "database"), "no such host")
	ok(t, 1, "rm", "-f", linked)
	require.Contains(t, asks(t, db, web), web+" from")
	require.Contains(t, asks(t, neighbour, "db"), other+" from")
	for _, apart := range [][2]string{{web, other}, {neighbour, db}, {plain, web}, {plain, "db"}, {web, plain}} {
		require.Contains(t, asks(t, apart[0], apart[1]), "no such host", "%s asks for %s", apart[0], apart[1])
	}
	address := ok(t, 2, "inspect", "-f", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", other)
	require.NotContains(t, asks(t, web, address), other+" from")
	for n := 1; n <= 3; n++ {
		require.Contains(t, inside(t, n, "curl", "-sS", "-m", "10", "http://127.0.0.1:8087/").out, neighbour+" from")
	}

	r := docker(t, 1, "network", "rm", one)
	require.Equal(t, 1, r.code)
	require.Contains(t, r.err, "has active endpoints")
	require.Contains(t, ok(t, 3, "network", "inspect", one), web)
	ok(t, 1, "rm", "-f", web, db)
	ok(t, 2, "network", "rm", one)
	require.NotContains(t, ok(t, 3, "network", "ls"), one)
	for _, event := range []string{"create", "destroy"} {
		within(t, 5*time.Second, event+" in whole seconds", func() bool { // as the client counts them
			return strings.Contains(ok(t, 3, "events", "--since", "2m", "--until", "0s", "--filter", "type=network", "--filter", "event="+event), "name="+one)
		})
	}
}

func TestNetworksOfARunningContainer(t *testing.T) {
	one, two := netName(t), netName(t, "--internal", "--subnet", "10.201.7.0/24")
	web, db := in(t, 1, "--network", one), in(t, 2, "--network", two, "--ip", "10.201.7.77")
	both := in(t, 3, "--network", "name="+one+",alias=both", "--network", two)
	require.Contains(t, asks(t, web, "both"), both+" from")
	require.Contains(t, asks(t, db, both), both+" from")
	ok(t, 1, "rm", "-f", both)
	require.Contains(t, asks(t, web, db), "no such host")
	ok(t, 3, "network", "connect", "--alias", "front", two, web)
	require.Contains(t, asks(t, web, db), db+" from")
	require.Contains(t, asks(t, db, "front"), web+" from")
	require.Contains(t, asks(t, web, "10.201.7.77"), db+" from")
	r := docker(t, 1, "network", "connect", two, web)
	require.Contains(t, r.err, "already exists in network")

	ok(t, 3, "network", "disconnect", one, web)
	require.Contains(t, asks(t, web, db), db+" from")
	ok(t, 1, "restart", "-t", "1", web)
	require.Contains(t, asks(t, web, db), db+" from")
	ok(t, 1, "network", "disconnect", two, web)
	require.Contains(t, asks(t, db, "front"), "no such host")

	r = docker(t, 1, "run", "--rm", "--network", two, "--ip", "10.201.7.77", "busybox", "true")
	require.Contains(t, r.err, "Address already in use")
	r = docker(t, 1, "network", "create", "--subnet", "10.201.0.0/16", "wide")
	require.Contains(t, r.err, "Pool overlaps with other one on this address space")
}

// TestPortsOfInternalNetworks: containers there take no ports, until they enter another network.
func TestPortsOfInternalNetworks(t *testing.T) {
	inner, outer := netName(t, "--internal"), netName(t)
	first, second := in(t, 1, "--network", inner, "-p", "8088:80"), in(t, 2, "--network", inner, "-p", "8088:80")
	require.Empty(t, ok(t, 3, "port", first))
	answers := func(who string) {
		t.Helper()
		within(t, 5*time.Second, who+" answers on every host", func() bool {
			return strings.Contains(inside(t, 1, "curl", "-sS", "-m", "10", "http://127.0.0.1:8088/").out, who+" from") &&
				strings.Contains(inside(t, 2, "curl", "-sS", "-m", "10", "http://127.0.0.1:8088/").out, who+" from")
		})
	}
	ok(t, 3, "network", "connect", outer, second)
	answers(second)
	r := docker(t, 3, "network", "connect", outer, first)
	require.Contains(t, r.err, "port is already allocated")
	require.NotContains(t, ok(t, 3, "inspect", "-f", "{{json .NetworkSettings.Networks}}", first), outer)
	ok(t, 3, "network", "disconnect", outer, second)
	ok(t, 3, "network", "connect", outer, first)
	answers(first)
}

// TestNetworkSurvives agents that die and hosts that reboot.
func TestNetworkSurvives(t *testing.T) {
	net := netName(t)
	web, db := in(t, 1, "--network", net, "--restart", "always"), in(t, 3, "--network", net, "--restart", "always")
	require.NoError(t, shared.lab.Kill(t.Context(), 3))
	require.Contains(t, asks(t, web, db), db+" from")
	require.NoError(t, shared.lab.Start(t.Context(), 3))
	within(t, time.Minute, "the agent", func() bool { return strings.Contains(asks(t, db, web), web+" from") })
	require.NoError(t, shared.lab.Reboot(t.Context(), 3))
	within(t, time.Minute, "the container", func() bool { return strings.Contains(asks(t, web, db), db+" from") })
	require.Contains(t, asks(t, db, web), web+" from")
	allReady(t, shared.lab)
}

// TestNetworkAddressAtAnyStart: a container that its host starts by itself gets no address that another one
// has by now.
func TestNetworkAddressAtAnyStart(t *testing.T) {
	net := netName(t, "--subnet", "10.203.0.0/24")
	host := shared.lab.NodeSocket(3)
	first := in(t, 3, "--network", net, "--ip", "10.203.0.9")
	ok(t, 1, "stop", "-t", "1", first)
	next := in(t, 1, "--network", net, "--ip", "10.203.0.9")
	require.Contains(t, tryDocker(t, host, "start", first).err, "Address already in use")
	ok(t, 1, "rm", "-f", next)
	dockerAt(t, host, "start", first)
	require.Equal(t, "10.203.0.9", dockerAt(t, host, "inspect", "-f", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", first))
}

// TestComposeSteps does what Compose does for a project of two services, and then for a change of
// one: a new container beside the old one, which takes its name and address.
func TestComposeSteps(t *testing.T) {
	label := "com.docker.compose.project=shop"
	net := netName(t, "--label", label, "--label", "com.docker.compose.network=default", "--subnet", "10.202.0.0/24")
	require.Equal(t, net, ok(t, 2, "network", "ls", "-q", "--filter", "label="+label, "--format", "{{.Name}}"))
	service := func(c, service string, options ...string) {
		t.Helper()
		args := []string{"create", "--name", c, "--label", label, "--network", net, "--network-alias", service, "--network-alias", c, "-e", "TEXT=" + c}
		ok(t, 1, append(append(args, options...), "web:1")...)
	}
	db, web, next := name(t), name(t), name(t)
	service(db, "db", "--ip", "10.202.0.10")
	service(web, "web")
	ok(t, 1, "start", db)
	ok(t, 2, "start", web)
	require.Contains(t, asks(t, web, "db"), db+" from")

	service(next, "db", "--ip", "10.202.0.10", "--label", "com.docker.compose.replace="+db)
	ok(t, 3, "stop", "-t", "1", db)
	ok(t, 3, "rm", db)
	ok(t, 3, "rename", next, db)
	ok(t, 3, "start", db)
	require.Contains(t, asks(t, web, "db"), next+" from")
	require.Contains(t, asks(t, web, "10.202.0.10"), next+" from")
	ok(t, 1, "rm", "-f", db, web)
	require.Contains(t, ok(t, 1, "network", "prune", "-f", "--filter", "label="+label), net)
}

// TestServersSeeTheirClients: whichever host a client asks, the container sees the client's address.
func TestServersSeeTheirClients(t *testing.T) {
	guest, err := shared.lab.Guest()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, guest.Close()) })
	run := func(args ...string) string {
		return output(t, guest.Start, exec.CommandContext(t.Context(), args[0], args[1:]...))
	}
	client := strings.Fields(run("hostname", "-I"))[0]
	for port, options := range map[string][]string{"8085": nil, "8086": {"--network", netName(t)}} {
		c := in(t, 2, append(options, "-p", port+":80")...)
		for n := 1; n <= 3; n++ {
			within(t, 10*time.Second, fmt.Sprintf("%s sees %s through node%d", c, client, n), func() bool {
				return strings.Contains(run("curl", "-s", "-m", "2", "http://"+address(n)+":"+port+"/"), " to "+client+":")
			})
			// Hosts, the container's own among them, are answered with another address.
			require.Contains(t, inside(t, n, "curl", "-sS", "-m", "10", "http://"+address(1)+":"+port+"/").out, c+" from")
		}
	}
}
