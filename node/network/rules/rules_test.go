package rules

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/shoal-engine/shoal/node/network/ports"
)

// Applying a difference leads from any map to any other.
func TestDiffPorts(t *testing.T) {
	gen := rapid.MapOf(rapid.Custom(func(t *rapid.T) ports.Key {
		return ports.Key{Proto: "tcp", Port: rapid.Uint16Range(1, 8).Draw(t, "port")}
	}), rapid.Custom(func(t *rapid.T) netip.AddrPort {
		return netip.AddrPortFrom(netip.MustParseAddr("10.0.0.1"), rapid.Uint16Range(1, 3).Draw(t, "to"))
	}))
	rapid.Check(t, func(t *rapid.T) {
		have, want := gen.Draw(t, "have"), gen.Draw(t, "want")
		for _, c := range diffPorts(have, want) {
			if c.to.IsValid() {
				require.NotContains(t, have, c.key, "the kernel refuses to add a key that is there")
				have[c.key] = c.to
			} else {
				require.Contains(t, have, c.key)
				delete(have, c.key)
			}
		}
		require.Equal(t, want, have)
	})
}

func TestElement(t *testing.T) {
	set, e := element(ports.Key{Proto: "udp", Port: 0x1234}, netip.MustParseAddrPort("10.77.3.2:258"))
	require.Equal(t, mapAny, set)
	require.Equal(t, []byte{17, 0, 0, 0, 0x12, 0x34, 0, 0}, e.Key)
	require.Equal(t, []byte{10, 77, 3, 2, 1, 2, 0, 0}, e.Val)
	set, e = element(ports.Key{Addr: netip.MustParseAddr("1.2.3.4"), Proto: "tcp", Port: 80}, netip.AddrPort{})
	require.Equal(t, mapBound, set)
	require.Equal(t, []byte{1, 2, 3, 4, 6, 0, 0, 0, 0, 80, 0, 0}, e.Key)
	require.Nil(t, e.Val)
}

func TestRules(t *testing.T) {
	slice := netip.MustParsePrefix("10.77.3.0/24")
	f := Frame{Bridge: "br", VXLAN: "vx", Users: "net-*", Veths: "v-*", Slice: slice, Subnets: []netip.Prefix{slice}, Cluster: netip.MustParsePrefix("10.77.0.0/16"), VNI: 7, VXLANPort: 4789, Router: true}
	text := func(f Frame) string {
		var b strings.Builder
		for _, c := range f.chains() {
			b.WriteString(c.name + "\n")
			for _, r := range c.rules {
				require.NotEmpty(t, r.exprs)
				b.WriteString("  " + strings.ReplaceAll(r.text, "meta nfproto ipv4 ", "") + "\n")
			}
		}
		return b.String()
	}
	require.Equal(t, `guard
  iifname v-* drop
  iifname br ip daddr 127.0.0.0/8 drop
  iifname br ip daddr . meta l4proto . th dport @closed drop
  iifname br fib daddr type local meta l4proto 17 th dport 4789 drop
  iifname vx ip daddr 127.0.0.0/8 drop
  iifname vx ip daddr . meta l4proto . th dport @closed drop
  iifname vx fib daddr type local meta l4proto 17 th dport 4789 drop
  iifname net-* ip daddr 127.0.0.0/8 drop
  iifname net-* ip daddr . meta l4proto . th dport @closed drop
  iifname net-* fib daddr type local meta l4proto 17 th dport 4789 drop
  iifname net-* th dport 53 fib saddr . iif oif missing drop
  iifname != br iifname != lo ip daddr 10.77.3.1/32 meta l4proto 17 th dport 53 drop
  iifname != br iifname != lo ip daddr 10.77.3.1/32 meta l4proto 6 th dport 53 drop
clients
published_ports
  ip daddr 10.77.3.1/32 meta l4proto 17 th dport 53 return
  ip daddr 10.77.3.1/32 meta l4proto 6 th dport 53 return
  dnat ip to ip daddr . meta l4proto . th dport map @published_bound
  dnat ip to meta l4proto . th dport map @published
prerouting
  ip daddr 127.0.0.0/8 return
  iifname net-* fib daddr . iif type local meta l4proto 17 th dport 53 dnat ip to 10.77.3.1
  iifname net-* fib daddr . iif type local meta l4proto 6 th dport 53 dnat ip to 10.77.3.1
  fib daddr type local jump published_ports
output
  fib daddr type local jump published_ports
postrouting
  oifname br ip saddr 127.0.0.0/8 masquerade
  oifname net-* ip saddr 127.0.0.0/8 masquerade
  oifname net-* meta mark 0x5480a2 masquerade
  iifname net-* oifname != net-* masquerade
  oifname br ip saddr 10.77.3.0/24 ct status dnat masquerade
  oifname vx ct status dnat ip saddr != 10.77.0.0/16 ip daddr @keepers ip saddr != @hosts fib saddr type != local return
  oifname vx ip saddr != 10.77.3.0/24 masquerade
  ip saddr 10.77.3.0/24 oifname != br oifname != vx masquerade
forward
  oifname net-* iif . oif @within ct status dnat meta mark set 0x5480a2
  oifname net-* iif . oif @within return
  iif @internal drop
  oif @internal drop
  oifname net-* ct state & (established | related) == 0 ct status & dnat == 0 drop
  iifname net-* oifname vx ct state & (established | related) == 0 ct status & dnat == 0 drop
  oifname br iifname != br iifname != vx ct state & (established | related) == 0 ct status & dnat == 0 drop
  iifname br oifname != br oifname != vx ip daddr 10.77.0.0/16 ct status & dnat == 0 reject with icmpx host-unreachable
input
encapsulate
  oifname vx meta mark & 0xff000000 != 0x77000000 meta mark set 0x5480a1
own
  meta l4proto 17 th dport 4789 @th,96,24 & 0xffffff == 0x7 meta mark != 0x5480a1 drop
  meta l4proto 17 th dport 4789 @th,96,24 & 0xfc0000 == 0x80000 meta skuid >= 0 drop
  meta l4proto 17 th dport 4789 meta mark != 0x5480a1 meta skuid >= 0 udp checksum != 0 drop
`, text(f))
	f.Router, f.Overlay = false, true
	require.Contains(t, text(f), `reject with icmpx host-unreachable
  iifgroup 21320 return
  oifgroup 21320 return
  iif . oif @bridges return
  drop
`)
	require.Contains(t, text(f), `input
  meta l4proto 17 th dport 4789 @th,96,24 & 0xffffff == 0x7 ip saddr @peers meta mark set 0x5480a1 accept
  meta l4proto 17 th dport 4789 @th,96,24 & 0xffffff == 0x7 drop
  meta l4proto 17 th dport 4789 @th,96,24 & 0xfc0000 == 0x80000 ip saddr @peers meta mark set 0x5480a1 accept
  meta l4proto 17 th dport 4789 @th,96,24 & 0xfc0000 == 0x80000 drop
`)
}
