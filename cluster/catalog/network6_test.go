package catalog_test

import (
	"bytes"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/cluster/catalog"
)

func dual(name, subnet string) catalog.CreateExtendedNetwork {
	return catalog.CreateExtendedNetwork{
		CreateNetwork: catalog.CreateNetwork{Network: catalog.Network{ID: name, Name: name}},
		IPv6:          &catalog.Network{Subnet: netip.MustParsePrefix(subnet)},
	}
}

func TestIPv6Addresses(t *testing.T) {
	s := withNodes(t, "a")
	propose(t, s, dual("net", "fd00::/126"))
	for subnet, why := range map[string]string{"fd00::/48": "overlaps", "fe80::/64": "invalid", "ff00::/64": "invalid", "fd01::1/64": "invalid", "2000::/3": "invalid"} {
		_, err := s.Propose(t.Context(), dual("other", subnet))
		require.ErrorContains(t, err, why, subnet)
	}
	require.Len(t, catalog.Networks(s.View()), 1)
	propose(t, s, catalog.CreateNetwork{Network: catalog.Network{ID: "four", Name: "four"}})
	for i, id := range []string{"1", "2", "3"} {
		propose(t, s, catalog.PutContainers{NodeID: "id-a", Seq: uint64(i + 1), Items: []catalog.Container{{ID: id, Name: "c" + id, State: catalog.StateRunning}}})
	}
	join := func(id, network, address string) string {
		six, _ := netip.ParseAddr(address)
		res, err := s.Propose(t.Context(), catalog.JoinNetworks{ContainerID: id, Networks: catalog.Joins(network, netip.Addr{}, six), Now: true})
		if err != nil {
			require.Empty(t, catalog.AttachmentsOf(s.View(), id))
			return err.Error()
		}
		return res.Attachments[0].Address.String() + " " + res.Attachments[1].Address.String()
	}
	require.Equal(t, "172.18.0.2 fd00::3", join("1", "net", "fd00::3"))
	require.Equal(t, "172.18.0.2 fd00::3", join("1", "net", ""))
	require.Contains(t, join("2", "net", "fd00::3"), "already in use")
	require.Contains(t, join("2", "net", "fd00::1"), "already in use")
	require.Contains(t, join("2", "net", "fd01::2"), "does not belong")
	require.Contains(t, join("2", "four", "fd00::2"), "does not belong")
	require.Equal(t, "172.18.0.3 fd00::2", join("2", "net", ""))
	require.Contains(t, join("3", "net", ""), "no available IPv6 addresses")
	propose(t, s, catalog.RemoveContainer{ID: "1"})
	require.Equal(t, "172.18.0.4 fd00::3", join("3", "net", ""))
}

func TestIPv6WaitsForOlderNodes(t *testing.T) {
	s := withNodes(t, "a")
	propose(t, s, catalog.PutNode{Node: catalog.Node{ID: "old", Name: "old", Format: 5}})
	_, err := s.Propose(t.Context(), dual("net", "fd00::/64"))
	require.ErrorContains(t, err, "upgrade it first")
	propose(t, s, dual("net", "fd00::/64").CreateNetwork)
}

func TestIPv6IsRestored(t *testing.T) {
	s, next := withNodes(t, "a"), catalog.NewState()
	propose(t, s, catalog.SetSettings{Subnet: catalog.DefaultSubnet})
	propose(t, s, dual("net", "fd00::/64"))
	var backup bytes.Buffer
	require.NoError(t, catalog.WriteBackup(&backup, s.View()))
	_, commands, err := catalog.ReadBackup(&backup)
	require.NoError(t, err)
	for _, c := range commands {
		propose(t, next, c)
	}
	require.Equal(t, catalog.Networks6(s.View()), catalog.Networks6(next.View()))
	propose(t, next, catalog.PutNode{Node: catalog.Node{ID: "a", Name: "a", Format: catalog.Format()}})
	c := catalog.Container{ID: "1", Name: "c", State: catalog.StateRunning}
	c.Summary.Networks = map[string]catalog.Endpoint{"net": {
		NetworkID: "net", IPAddress: netip.MustParseAddr("172.18.0.9"), GlobalIPv6Address: netip.MustParseAddr("fd00::9"),
	}}
	propose(t, next, catalog.PutContainers{NodeID: "a", Seq: 1, Items: []catalog.Container{c}})
	require.Len(t, catalog.AttachmentsOf(next.View(), "1"), 2)
}
