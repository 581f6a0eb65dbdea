package rules

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// The rules that keep networks apart and masquerade look at links, so they hold for both versions of IP.
// Those here exist only while a bridge has IPv6.

// setSources6 has the addresses that containers may send from. IPv6 has no rp_filter.
const setSources6 = "sources6" // link . range of addresses

func (f Frame) addSources6(c *nftables.Conn, kt *nftables.Table) error {
	if len(f.Subnets6) == 0 {
		return nil
	}
	set := &nftables.Set{ID: 11, Table: kt, Name: setSources6, Concatenation: true, Interval: true,
		KeyType: nftables.MustConcatSetType(nftables.TypeIFIndex, nftables.TypeIP6Addr)}
	if err := c.AddSet(set, nil); err != nil {
		return err
	}
	var es []nftables.SetElement
	for index, subnet := range f.Subnets6 {
		link := binaryutil.NativeEndian.PutUint32(uint32(index))
		for _, p := range []netip.Prefix{subnet, netip.MustParsePrefix("fe80::/64")} {
			last := p.Addr().AsSlice()
			for bit := p.Bits(); bit < 128; bit++ {
				last[bit/8] |= 0x80 >> (bit % 8)
			}
			es = append(es, nftables.SetElement{Key: slices.Concat(link, p.Addr().AsSlice()), KeyEnd: slices.Concat(link, last)})
		}
	}
	return addElements(c, set, es)
}

// input6 keeps forged packets from the host, and router advertisements from its programs.
func (f Frame) input6() []rule {
	if len(f.Subnets6) == 0 {
		return nil
	}
	const routerAdvertisement = 134
	drop := verdict(expr.VerdictDrop, "")
	return []rule{
		join(f.forged6(), drop),
		join(ipv6(), iif(expr.CmpOpEq, f.Users), l4proto(unix.IPPROTO_ICMPV6), rule{"icmpv6 type nd-router-advert", []expr.Any{
			&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Len: 1},
			&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{routerAdvertisement}},
		}}, drop),
	}
}

// forward6 drops forged packets that leave their network, and what strangers send through the host.
func (f Frame) forward6() []rule {
	if len(f.Subnets6) == 0 {
		return nil
	}
	drop, pass := verdict(expr.VerdictDrop, ""), verdict(expr.VerdictReturn, "")
	rules := []rule{
		// Bridged packets come here, too, if the host filters them.
		join(ipv6(), within(setWithin), pass),
		join(ipv6(), within(setBridges), pass),
		join(f.forged6(), drop),
	}
	for _, index := range f.Uplinks6 {
		rules = append(rules, join(ipv6(), rule{fmt.Sprint("iif ", index), []expr.Any{
			&expr.Meta{Key: expr.MetaKeyIIF, Register: 1},
			&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: binaryutil.NativeEndian.PutUint32(uint32(index))},
		}}, ofGroup(expr.CmpOpNeq, "oifgroup", expr.MetaKeyOIFGROUP), drop))
	}
	return rules
}

// forged6 matches what containers send from an address outside their network.
func (f Frame) forged6() rule {
	const offsetSaddr6 = 8
	return join(ipv6(), iif(expr.CmpOpEq, f.Users), rule{"iif . ip6 saddr != @" + setSources6, []expr.Any{
		&expr.Meta{Key: expr.MetaKeyIIF, Register: 8},
		&expr.Payload{DestRegister: 9, Base: expr.PayloadBaseNetworkHeader, Offset: offsetSaddr6, Len: 16},
		&expr.Lookup{SourceRegister: 8, SetName: setSources6, Invert: true},
	}})
}

func ipv6() rule {
	return rule{"meta nfproto ipv6", []expr.Any{
		&expr.Meta{Key: expr.MetaKeyNFPROTO, Register: 1},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{unix.NFPROTO_IPV6}},
	}}
}
