package node

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/events"
	mobynet "github.com/moby/moby/api/types/network"
	"github.com/opencontainers/runtime-spec/specs-go"
	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network"
)

// connectTo puts a container into a network as the cluster does.
func connectTo(a *agent, id, name string) error {
	return a.ConnectNetwork(context.Background(), name, mobynet.ConnectRequest{
		Container: id, EndpointConfig: &mobynet.EndpointSettings{NetworkID: "id of " + name},
	})
}

// On a host that can't make networks, containers have the host's. Who needs more is told what lacks.
func TestHostWithoutNetworks(t *testing.T) {
	w := newWorld(t)
	w.fail["Connect"], w.fail["Info"] = api.Unavailable("no network"), errors.New("this host has no bridge")
	a := w.boot(t, w.handle(0))
	id := a.create(t, "cc", nil, "forever")
	a.start(t, id)
	i := a.state(t, id, container.StateRunning)
	require.Equal(t, []string{"host"}, slices.Collect(maps.Keys(i.NetworkSettings.Networks)))
	for _, ns := range w.tasks[id].bundle.Spec.Linux.Namespaces {
		require.NotEqual(t, specs.NetworkNamespace, ns.Type)
	}
	info, err := a.Info(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"WARNING: containers have the host's network, and no published ports: this host has no bridge"}, info.Warnings)

	none := a.create(t, "none", &container.HostConfig{NetworkMode: "none"}, "forever")
	require.ErrorContains(t, a.StartContainer(t.Context(), none, api.StartOptions{}), "no network")
	publishes := &container.HostConfig{PortBindings: mobynet.PortMap{mobynet.MustParsePort("80/tcp"): {{HostPort: "8080"}}}}
	err = a.StartContainer(t.Context(), a.create(t, "port", publishes, "forever"), api.StartOptions{})
	require.ErrorContains(t, err, "ports can't be published here: this host has no bridge")
	id = a.create(t, "networked", nil, "forever")
	require.NoError(t, connectTo(a, id, "net"))
	err = a.StartContainer(t.Context(), id, api.StartOptions{})
	require.ErrorContains(t, err, "containers can't be in network net here: this host has no bridge")
}

// Whoever hears that a container left a network finds it so: the event comes after the change.
func TestDisconnectIsToldWhenDone(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	began := time.Now()
	id := a.create(t, "cc", nil, "forever")
	a.start(t, id)
	require.NoError(t, connectTo(a, id, "net"))
	told := func() (n int) {
		s, err := a.Events(t.Context(), api.EventsOptions{Since: began, Until: time.Now(), Filters: api.Filters{"event": {string(events.ActionDisconnect)}}})
		require.NoError(t, err)
		for _, err := range api.All(s) {
			require.NoError(t, err)
			n++
		}
		return n
	}
	inWay := filepath.Join(a.containerDir(id), configFile+spareSuffix)
	require.NoError(t, os.RemoveAll(inWay))
	require.NoError(t, os.Mkdir(inWay, 0o700))
	leave := func() error { return a.DisconnectNetwork(t.Context(), "net", mobynet.DisconnectRequest{Container: id}) }
	require.Error(t, leave(), "the record can't be written")
	require.Zero(t, told())
	require.NoError(t, os.Remove(inWay))
	require.NoError(t, leave())
	require.Equal(t, 1, told())
}

// An agent that dies while it connects a container leaves it in no network that nobody knows of.
func TestCrashWhileConnecting(t *testing.T) {
	life := func(a *agent) {
		r, err := a.CreateContainer(context.Background(), api.CreateOptions{Name: "cc", Config: &container.Config{Image: "busybox", Cmd: []string{"forever"}}})
		if err == nil && a.StartContainer(context.Background(), r.ID, api.StartOptions{}) == nil {
			_ = connectTo(a, r.ID, "net")
		}
	}
	for n := 1; ; n++ {
		w := newWorld(t)
		if !w.die(t, n, life) {
			require.Greater(t, n, 10, "the test saw no calls")
			return
		}
		b := w.boot(t, w.handle(0))
		list, err := b.ListContainers(t.Context(), api.ListOptions{}) // those that run
		require.NoError(t, err)
		for _, c := range list {
			s, _ := b.network.Sandbox(c.ID)
			require.Len(t, s.Endpoints, len(c.NetworkSettings.Networks), "step %d", n)
		}
	}
}

func TestDisconnectFromUnrecordedNetwork(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	id := a.create(t, "cc", nil, "forever")
	a.start(t, id)
	require.NoError(t, a.network.Attach(t.Context(), id, network.Attachment{Network: "id of net"}))
	leave := func() error { return a.DisconnectNetwork(t.Context(), "net", mobynet.DisconnectRequest{Container: id}) }
	require.NoError(t, leave())
	s, _ := a.network.Sandbox(id)
	require.Len(t, s.Endpoints, 1)
	require.ErrorContains(t, leave(), "is not connected to network net")
}

// The ports of a container in an internal network open when it enters one that leads elsewhere.
func TestPortsOpenWithAWayOut(t *testing.T) {
	w := newWorld(t)
	taken, asked := false, 0
	w.claims = &clusterSays{
		ports: func(wanted []PortRange) ([]uint16, error) {
			asked = len(wanted)
			if taken && len(wanted) > 0 {
				return nil, api.Internal("port is already allocated")
			}
			return nil, nil
		},
		addresses: func([]network.Attachment) (map[string][]netip.Addr, error) { return nil, nil },
	}
	a := w.boot(t, w.handle(0))
	c, err := a.CreateContainer(t.Context(), api.CreateOptions{
		Config:     &container.Config{Image: "busybox", Cmd: []string{"forever"}},
		HostConfig: &container.HostConfig{NetworkMode: "inner", PortBindings: mobynet.PortMap{mobynet.MustParsePort("80/tcp"): {{HostPort: "8080"}}}},
		Networking: &mobynet.NetworkingConfig{EndpointsConfig: map[string]*mobynet.EndpointSettings{"inner": {NetworkID: "id of inner"}}},
	})
	require.NoError(t, err)
	a.start(t, c.ID)
	ports := func() []mobynet.PortBinding {
		return a.state(t, c.ID, container.StateRunning).NetworkSettings.Ports[mobynet.MustParsePort("80/tcp")]
	}
	require.Zero(t, asked)
	require.Empty(t, ports())

	taken = true
	require.ErrorContains(t, connectTo(a, c.ID, "net"), "port is already allocated")
	require.Zero(t, asked, "the claim is given back")
	require.Len(t, a.state(t, c.ID, container.StateRunning).NetworkSettings.Networks, 1)
	taken = false
	require.NoError(t, connectTo(a, c.ID, "net"))
	require.Equal(t, "8080", ports()[0].HostPort)
}
