package network

import (
	"net/netip"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
)

// Containers of macvlan and ipvlan networks are neighbours on the host's link. A kernel without the
// driver gives a clear error.
func TestParentNetworks(t *testing.T) {
	for _, driver := range []string{"macvlan", "ipvlan"} {
		t.Run(driver, func(t *testing.T) {
			h := newTestHost(t)
			lan, _ := host6(t)
			cable(t, h, lan, "eth0", "172.20.1.200/24", "172.20.1.1/24")
			ipIn(t, lan.path, "address add fd00:1::1/64 dev eth0", "address add 192.0.2.7/32 dev lo")
			serve(t, lan.path, ":80")
			serve(t, lan.path, "[::]:80")
			n, options := h.network(t, Config{}), map[string]string{"parent": "eth0"}
			require.ErrorContains(t, n.CheckParent(driver, nil), "-o parent=")
			require.ErrorContains(t, n.CheckParent(driver, map[string]string{"parent": "nosuch"}), "was not found")
			require.ErrorContains(t, n.CheckParent(driver, map[string]string{"parent": "eth0", driver + "_mode": "x"}), "is not supported")
			w := dualNetwork(1, "", map[string]byte{"a": 2})
			w.Parent = ParentOf(driver, options)
			setNetworks(t, n, w)
			if exec.Command("nsenter", "--net="+lan.path, "ip", "link", "add", "link", "eth0", "type", driver).Run() != nil {
				require.ErrorContains(t, n.CheckParent(driver, options), "kernel has no "+driver)
				_, err := run(n, "a", []Attachment{{Network: w.ID}})
				require.ErrorContains(t, err, "kernel has no "+driver)
				return
			}
			require.NoError(t, n.CheckParent(driver, options))
			serve(t, in(t, n, "a", nil, w.ID).NetnsPath, ":80") // keeps the namespace of the first start alive
			a := in(t, n, "a", nil, w.ID)
			require.False(t, a.Outside)
			require.Empty(t, a.DNS)
			awaitAnswer(t, a.NetnsPath, "192.0.2.7:80", "172.20.1.2")
			awaitAnswer(t, a.NetnsPath, "[fd00:1::1]:80", "fd00:1::2")

			require.NoError(t, n.Attach(t.Context(), "a", Attachment{}))
			next, err := New(n.cfg)
			require.NoError(t, err)
			defer next.Close()
			a, _ = next.Sandbox("a")
			require.Len(t, a.Endpoints, 2, "the next agent reads the record")
			require.Equal(t, []netip.Addr{n.Info().Gateway}, a.DNS)
			require.NoError(t, n.Detach(t.Context(), "a", w.ID))
			awaitAnswer(t, a.NetnsPath, "172.20.1.1:80", "172.20.1.200")
			require.NoError(t, n.Attach(t.Context(), "a", Attachment{Network: w.ID}))
			awaitAnswer(t, a.NetnsPath, "172.20.1.1:80", "172.20.1.2")
		})
	}
}
