package rules

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	mobynet "github.com/moby/moby/api/types/network"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/overlay"
	"github.com/shoal-engine/shoal/node/network/ports"
)

// Table is the kernel's nftables table and what this process last made of it. Not safe for
// concurrent use.
type Table struct {
	ns      namespace.Namespace
	name    string
	applied *Desired // nil: unknown, the next Apply replaces the table
}

// New names the table; it isn't made before Apply.
func New(ns namespace.Namespace, name string) *Table { return &Table{ns: ns, name: name} }

// Apply makes the kernel's table as desired, in one transaction. If it fails the kernel's
// table is as before.
func (t *Table) Apply(d Desired) error {
	d.Ports = maps.Clone(d.Ports)
	if t.applied != nil && reflect.DeepEqual(t.applied.Frame, d.Frame) {
		// Somebody may have changed the table behind our back: then replace it.
		if err := t.commit(func(c *nftables.Conn) error { return t.adjust(c, *t.applied, d) }); err == nil {
			t.applied = &d
			return nil
		}
	}
	t.applied = nil
	if err := t.commit(func(c *nftables.Conn) error { return t.replace(c, d) }); err != nil {
		return fmt.Errorf("replace nftables table %s: %w", t.name, err)
	}
	t.applied = &d
	return nil
}

// Forget has the next Apply replace the table.
func (t *Table) Forget() { t.applied = nil }

// commit does what change asks for in one transaction.
func (t *Table) commit(change func(*nftables.Conn) error) error {
	return t.ns.Do(func() error {
		c, err := nftables.New()
		if err == nil {
			err = change(c)
		}
		if err != nil {
			return err
		}
		return c.Flush()
	})
}

// anew makes a table; one of before goes.
func anew(c *nftables.Conn, name string, family nftables.TableFamily) *nftables.Table {
	kt := c.AddTable(&nftables.Table{Name: name, Family: family}) // so that the deletion has something to delete
	c.DelTable(kt)
	return c.AddTable(kt)
}

// add makes the chain. What its rules don't refuse passes.
func (ch chain) add(c *nftables.Conn, kt *nftables.Table) {
	kc := &nftables.Chain{Name: ch.name, Table: kt, Type: ch.kind, Hooknum: ch.hook, Priority: ch.priority, Device: ch.device}
	if accept := nftables.ChainPolicyAccept; ch.kind != "" {
		kc.Policy = &accept
	}
	c.AddChain(kc)
	for _, r := range ch.rules {
		c.AddRule(&nftables.Rule{Table: kt, Chain: kc, Exprs: r.exprs})
	}
}

// adjust changes only the elements that differ.
func (t *Table) adjust(c *nftables.Conn, have, want Desired) error {
	sets := t.sets()
	for _, ch := range diffPorts(have.Ports, want.Ports) {
		name, e := element(ch.key, ch.to)
		change := c.SetDeleteElements
		if ch.to.IsValid() {
			change = c.SetAddElements
		}
		if err := change(sets[name], []nftables.SetElement{e}); err != nil {
			return err
		}
	}
	before := have.members()
	for name, es := range want.members() {
		if reflect.DeepEqual(before[name], es) {
			continue
		}
		c.FlushSet(sets[name])
		if err := addElements(c, sets[name], es); err != nil {
			return err
		}
	}
	return nil
}

func (t *Table) replace(c *nftables.Conn, d Desired) error {
	kt := anew(c, t.name, nftables.TableFamilyINet)
	elements := d.members()
	for k, to := range d.Ports {
		name, e := element(k, to)
		elements[name] = append(elements[name], e)
	}
	sets := t.sets()
	for _, name := range []string{mapAny, mapBound, setPeers, setClosed, setWithin, setBridges, setInternal, mapPeerMark, setKeepers, setHosts} {
		if err := c.AddSet(sets[name], nil); err != nil {
			return err
		}
		if err := addElements(c, sets[name], elements[name]); err != nil {
			return err
		}
	}
	if err := d.addSources6(c, kt); err != nil {
		return err
	}
	for _, ch := range d.chains() {
		ch.add(c, kt)
	}
	return nil
}

// GuardBridges keeps what strangers sent from user-defined networks, in a table for bridged frames.
// Here, too, the rules for packets see only the first VNI of a batch (see Frame.input).
func (t *Table) GuardBridges(vxlans string) error {
	err := t.commit(func(c *nftables.Conn) error {
		chain{name: "guard", kind: nftables.ChainTypeFilter, hook: nftables.ChainHookPrerouting, priority: nftables.ChainPriorityFilter, rules: []rule{
			join(iif(expr.CmpOpEq, vxlans), unmarked(), verdict(expr.VerdictDrop, "")),
		}}.add(c, anew(c, t.name, nftables.TableFamilyBridge))
		return nil
	})
	if err != nil {
		return fmt.Errorf("make nftables table %s for bridges: %w", t.name, err)
	}
	return nil
}

// There reports whether the kernel has the table.
func (t *Table) There() (found bool, err error) {
	err = t.commit(func(c *nftables.Conn) error {
		tables, err := c.ListTablesOfFamily(nftables.TableFamilyINet)
		found = slices.ContainsFunc(tables, func(kt *nftables.Table) bool { return kt.Name == t.name })
		return err
	})
	return found, err
}

// Remove deletes the table, and those beside it.
func (t *Table) Remove() error {
	t.applied = nil
	for _, kt := range []nftables.Table{
		{Name: t.name, Family: nftables.TableFamilyINet}, {Name: t.name, Family: nftables.TableFamilyBridge},
		{Name: t.name + clientTables, Family: nftables.TableFamilyINet}, {Name: t.name, Family: nftables.TableFamilyNetdev},
	} {
		err := t.commit(func(c *nftables.Conn) error { c.DelTable(&kt); return nil })
		if err != nil && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("delete nftables table %s: %w", kt.Name, err)
		}
	}
	return nil
}

// sets are the table's named sets. The IDs only tell them apart within a transaction.
func (t *Table) sets() map[string]*nftables.Set {
	kt := &nftables.Table{Name: t.name, Family: nftables.TableFamilyINet}
	target := nftables.MustConcatSetType(nftables.TypeIPAddr, nftables.TypeInetService)
	return map[string]*nftables.Set{
		mapAny: {ID: 1, Table: kt, Name: mapAny, IsMap: true, Concatenation: true,
			KeyType: nftables.MustConcatSetType(nftables.TypeInetProto, nftables.TypeInetService), DataType: target},
		mapBound: {ID: 2, Table: kt, Name: mapBound, IsMap: true, Concatenation: true,
			KeyType: nftables.MustConcatSetType(nftables.TypeIPAddr, nftables.TypeInetProto, nftables.TypeInetService), DataType: target},
		setPeers: {ID: 3, Table: kt, Name: setPeers, KeyType: nftables.TypeIPAddr},
		setClosed: {ID: 4, Table: kt, Name: setClosed, Concatenation: true,
			KeyType: nftables.MustConcatSetType(nftables.TypeIPAddr, nftables.TypeInetProto, nftables.TypeInetService)},
		setWithin: {ID: 5, Table: kt, Name: setWithin, Concatenation: true,
			KeyType: nftables.MustConcatSetType(nftables.TypeIFIndex, nftables.TypeIFIndex)},
		setBridges: {ID: 7, Table: kt, Name: setBridges, Concatenation: true,
			KeyType: nftables.MustConcatSetType(nftables.TypeIFIndex, nftables.TypeIFIndex)},
		setInternal: {ID: 6, Table: kt, Name: setInternal, KeyType: nftables.TypeIFIndex},
		mapPeerMark: {ID: 8, Table: kt, Name: mapPeerMark, IsMap: true, KeyType: nftables.TypeEtherAddr, DataType: nftables.TypeMark},
		setKeepers:  {ID: 9, Table: kt, Name: setKeepers, KeyType: nftables.TypeIPAddr},
		setHosts:    {ID: 10, Table: kt, Name: setHosts, KeyType: nftables.TypeIPAddr},
	}
}

// members are the elements of the sets.
func (d Desired) members() map[string][]nftables.SetElement {
	es := map[string][]nftables.SetElement{setClosed: nil, setWithin: nil, setBridges: nil, setInternal: nil, mapPeerMark: nil}
	for set, links := range map[string][]int{setWithin: d.Within, setBridges: d.Bridges} {
		for _, link := range links {
			i := binaryutil.NativeEndian.PutUint32(uint32(link))
			es[set] = append(es[set], nftables.SetElement{Key: slices.Concat(i, i)})
		}
	}
	for _, link := range d.Internal {
		es[setInternal] = append(es[setInternal], nftables.SetElement{Key: binaryutil.NativeEndian.PutUint32(uint32(link))})
	}
	for set, addrs := range map[string][]netip.Addr{setPeers: d.Peers, setKeepers: d.Keepers, setHosts: d.Hosts} {
		es[set] = nil
		for _, a := range addrs {
			es[set] = append(es[set], nftables.SetElement{Key: a.AsSlice()})
		}
	}
	for _, s := range d.Slices {
		es[mapPeerMark] = append(es[mapPeerMark], nftables.SetElement{Key: overlay.MAC(s), Val: binaryutil.NativeEndian.PutUint32(overlay.Mark(s))})
	}
	for _, a := range d.Closed {
		if !a.Addr().Is4() {
			continue // nodes listen on IPv4 only
		}
		for _, proto := range []mobynet.IPProtocol{mobynet.TCP, mobynet.UDP} {
			_, e := element(ports.Key{Addr: a.Addr(), Proto: proto, Port: a.Port()}, netip.AddrPort{})
			es[setClosed] = append(es[setClosed], e)
		}
	}
	return es
}

// addElements adds in portions: all elements of a message share one attribute of 64 KiB.
func addElements(c *nftables.Conn, s *nftables.Set, es []nftables.SetElement) error {
	for part := range slices.Chunk(es, 256) {
		if err := c.SetAddElements(s, part); err != nil {
			return err
		}
	}
	return nil
}

// element is a published port as an element of the map it belongs in. The kernel pads each
// part of a concatenation to four bytes.
func element(k ports.Key, to netip.AddrPort) (set string, e nftables.SetElement) {
	set = mapAny
	if k.Addr.IsValid() {
		set = mapBound
		e.Key = append(e.Key, k.Addr.AsSlice()...)
	}
	e.Key = append(e.Key, k.ProtoNumber(), 0, 0, 0, byte(k.Port>>8), byte(k.Port), 0, 0)
	if to.IsValid() {
		e.Val = append(to.Addr().AsSlice(), byte(to.Port()>>8), byte(to.Port()), 0, 0)
	}
	return set, e
}

// change is one step from one map of ports to another.
type change struct {
	key ports.Key
	to  netip.AddrPort // invalid: the port goes
}

// diffPorts is what leads from have to want; what goes comes first.
func diffPorts(have, want map[ports.Key]netip.AddrPort) []change {
	var gone, come []change
	for k, to := range have {
		if want[k] != to {
			gone = append(gone, change{key: k})
		}
	}
	for k, to := range want {
		if have[k] != to {
			come = append(come, change{k, to})
		}
	}
	order := func(a, b change) int {
		return cmp.Or(cmp.Compare(a.key.Proto, b.key.Proto), cmp.Compare(a.key.Port, b.key.Port), a.key.Addr.Compare(b.key.Addr))
	}
	slices.SortFunc(gone, order)
	slices.SortFunc(come, order)
	return append(gone, come...)
}
