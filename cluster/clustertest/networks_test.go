package clustertest_test

import (
	"net/netip"
	"sync"
	"testing"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/network"
	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/cluster/clustertest"
)

// TestOneAddressOneContainer starts two containers at once that want the same address.
func TestOneAddressOneContainer(t *testing.T) {
	inBubble(t, func(t *testing.T, l *clustertest.Lab) {
		nodes := l.Form(t.Context(), "a", "b", "c")
		load(t, nodes[0].Engine())
		subnet := []network.IPAMConfig{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}}
		_, err := nodes[0].Engine().CreateNetwork(t.Context(), network.CreateRequest{Name: "net", IPAM: &network.IPAM{Config: subnet}})
		require.NoError(t, err)
		fixed := &network.EndpointSettings{IPAMConfig: &network.EndpointIPAMConfig{IPv4Address: netip.MustParseAddr("10.1.0.9")}}
		var ids []string
		for range 2 {
			c, err := nodes[1].Engine().CreateContainer(t.Context(), api.CreateOptions{
				Config:     &container.Config{Image: "busybox:latest", Cmd: []string{"sleep", "10000"}},
				HostConfig: &container.HostConfig{NetworkMode: "net"},
				Networking: &network.NetworkingConfig{EndpointsConfig: map[string]*network.EndpointSettings{"net": fixed}},
			})
			require.NoError(t, err)
			ids = append(ids, c.ID)
		}
		for range 10 {
			errs := make([]error, 2)
			var starts sync.WaitGroup
			for i, id := range ids {
				starts.Go(func() { errs[i] = nodes[i].Engine().StartContainer(t.Context(), id, api.StartOptions{}) })
			}
			starts.Wait()
			nodes[2].Until(t.Context(), t, "one has the address", func(v catalog.View) bool {
				running := 0
				for _, id := range ids {
					if c, err := v.Container(id); err == nil && catalog.Live(c.State) {
						running++
					}
				}
				return running < 2
			})
			require.True(t, errs[0] != nil || errs[1] != nil)
			for _, id := range ids {
				now := 0
				_ = nodes[0].Engine().StopContainer(t.Context(), id, api.StopOptions{Timeout: &now}) // one doesn't run
			}
		}
	})
}

// TestAddressTakenMeanwhile starts a container by itself, as its host does by a restart policy,
// after another one has taken its address.
func TestAddressTakenMeanwhile(t *testing.T) {
	inBubble(t, func(t *testing.T, l *clustertest.Lab) {
		nodes := l.Form(t.Context(), "a", "b", "c")
		load(t, nodes[0].Engine())
		subnet := []network.IPAMConfig{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}}
		_, err := nodes[0].Engine().CreateNetwork(t.Context(), network.CreateRequest{Name: "net", IPAM: &network.IPAM{Config: subnet}})
		require.NoError(t, err)
		fixed := &network.EndpointSettings{IPAMConfig: &network.EndpointIPAMConfig{IPv4Address: netip.MustParseAddr("10.1.0.9")}}
		var ids []string
		for _, node := range []string{"a", "b"} {
			c, err := nodes[0].Engine().CreateContainer(t.Context(), api.CreateOptions{
				Config:     &container.Config{Image: "busybox:latest", Cmd: []string{"sleep", "10000"}, Env: []string{"constraint:node==node-" + node}},
				HostConfig: &container.HostConfig{NetworkMode: "net"},
				Networking: &network.NetworkingConfig{EndpointsConfig: map[string]*network.EndpointSettings{"net": fixed}},
			})
			require.NoError(t, err)
			ids = append(ids, c.ID)
		}
		now := 0
		require.NoError(t, nodes[0].Engine().StartContainer(t.Context(), ids[0], api.StartOptions{}))
		require.NoError(t, nodes[0].Engine().StopContainer(t.Context(), ids[0], api.StopOptions{Timeout: &now}))
		require.NoError(t, nodes[0].Engine().StartContainer(t.Context(), ids[1], api.StartOptions{}))
		require.ErrorContains(t, nodes[0].Host.StartContainer(t.Context(), ids[0], api.StartOptions{}), "Address already in use")
		require.NoError(t, nodes[0].Engine().StopContainer(t.Context(), ids[1], api.StopOptions{Timeout: &now}))
		require.NoError(t, nodes[0].Host.StartContainer(t.Context(), ids[0], api.StartOptions{}))
		require.ErrorContains(t, nodes[0].Engine().StartContainer(t.Context(), ids[1], api.StartOptions{}), "Address already in use")

		// Without a majority, containers start as they were.
		require.NoError(t, nodes[0].Host.StopContainer(t.Context(), ids[0], api.StopOptions{Timeout: &now}))
		l.Stop("b")
		l.Stop("c")
		require.NoError(t, nodes[0].Host.StartContainer(t.Context(), ids[0], api.StartOptions{}))
	})
}

// TestHalfConnected loses the node's answers when a container enters and leaves a network: the
// address is the container's as long as it may be there.
func TestHalfConnected(t *testing.T) {
	inBubble(t, func(t *testing.T, l *clustertest.Lab) {
		nodes := l.Form(t.Context(), "a", "b", "c")
		e := nodes[0].Engine()
		load(t, e)
		net, err := e.CreateNetwork(t.Context(), network.CreateRequest{Name: "net"})
		require.NoError(t, err)
		c, err := e.CreateContainer(t.Context(), api.CreateOptions{Config: &container.Config{
			Image: "busybox:latest", Cmd: []string{"sleep", "10000"}, Env: []string{"constraint:node==node-b"},
		}})
		require.NoError(t, err)
		require.NoError(t, e.StartContainer(t.Context(), c.ID, api.StartOptions{}))
		in := func() int {
			require.NoError(t, nodes[0].Store().Sync(t.Context()))
			return len(catalog.AttachmentsOf(nodes[0].Reader().View(), c.ID))
		}
		nodes[1].Host.AfterNetwork = func() error { return api.Unavailable("the answer is lost") }
		connect, disconnect := network.ConnectRequest{Container: c.ID}, network.DisconnectRequest{Container: c.ID}
		require.ErrorContains(t, e.ConnectNetwork(t.Context(), net.ID, connect), "the answer is lost")
		require.Equal(t, 1, in())
		require.ErrorContains(t, e.ConnectNetwork(t.Context(), net.ID, connect), "already exists in network")
		require.Equal(t, 1, in())

		require.ErrorContains(t, e.DisconnectNetwork(t.Context(), net.ID, disconnect), "the answer is lost")
		require.Equal(t, 1, in())
		require.ErrorContains(t, e.DisconnectNetwork(t.Context(), net.ID, disconnect), "is not connected")
		require.Zero(t, in())
	})
}

func TestSubnetsAvoidAllHostsRoutes(t *testing.T) {
	inBubble(t, func(t *testing.T, l *clustertest.Lab) {
		nodes := l.Form(t.Context(), "a", "b", "c")
		for i, route := range []string{"172.18.0.0/16", "172.19.0.0/16", "172.20.0.0/24"} {
			nodes[i].Host.Routes = []netip.Prefix{netip.MustParsePrefix(route)}
		}
		nodes[2].Host.Routes = append(nodes[2].Host.Routes, netip.MustParsePrefix("2001:db8::/64"))
		create := func(name, six string) error {
			yes := true
			subnet := []network.IPAMConfig{{Subnet: netip.MustParsePrefix(six)}}
			_, err := nodes[0].Engine().CreateNetwork(t.Context(), network.CreateRequest{Name: name, EnableIPv6: &yes, IPAM: &network.IPAM{Config: subnet}})
			return err
		}
		require.ErrorContains(t, create("net", "2001:db8::/64"), "a host uses 2001:db8::/64")
		require.NoError(t, create("net", "2001:db8:0:0:1::/80"))
		require.Equal(t, "172.20.16.0/20", catalog.Networks(nodes[0].Reader().View())[0].Subnet.String())
		l.Stop("c")
		require.NoError(t, create("next", "fd00::/64"), "a host that is away holds nothing up")
	})
}
