package catalog

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"

	"github.com/shoal-engine/shoal/api"
)

// KindRestore is of the command that a restored cluster begins with.
const KindRestore Kind = 24

// Restore brings back what a backup knows, before the first node enters. Nodes and their
// containers aren't members of the new cluster yet: what was decided about them waits until
// they come.
type Restore struct {
	Refs    []Ref     `json:",omitempty"`
	Private []Private `json:",omitempty"`
	Awaited []Awaited `json:",omitempty"`
}

// Kind implements Command.
func (Restore) Kind() Kind { return KindRestore }

// Awaited is what is kept for a container or node of a backup, or for a removed node, until
// it comes.
type Awaited struct {
	ID      string
	Name    string            `json:",omitempty"` // of a container
	Renames uint64            `json:",omitempty"`
	Tags    map[string]string `json:",omitempty"`
	Subnet  netip.Prefix      // of a node
}

var awaited = table[Awaited]{number: 11, name: "awaited", key: func(a *Awaited) string { return a.ID }}

func awaitedTable() declaration { return awaited.with(does(restore)) }

func restore(t tx, c Restore) (Result, error) {
	if rowSettings(t).Begun {
		return Result{}, api.Conflict("a backup can't be restored into a cluster that has nodes")
	}
	for _, r := range c.Refs {
		if err := refs.put(t, &r); err != nil {
			return Result{}, err
		}
	}
	for _, p := range c.Private {
		if err := privates.put(t, &p); err != nil {
			return Result{}, err
		}
	}
	for _, a := range c.Awaited {
		if err := awaited.put(t, &a); err != nil {
			return Result{}, err
		}
	}
	return Result{}, nil
}

// arrived returns what was kept for an ID, and forgets it.
func arrived(t tx, id string) (Awaited, bool, error) {
	a, ok := awaited.get(t.Txn, id)
	if !ok {
		return Awaited{}, false, nil
	}
	return *a, true, awaited.drop(t, a)
}

// WriteBackup writes a view as a snapshot without the cluster's secrets.
func WriteBackup(w io.Writer, of View) error {
	v, ok := under(of)
	if !ok {
		return fmt.Errorf("back the catalog up: a %T has no tables", of)
	}
	copied := &view{format: v.format, db: v.db.Snapshot(), index: v.index}
	t := tx{Txn: copied.db.Txn(true)}
	s := rowSettings(t)
	s.Secret = ""
	if err := errors.Join(allSettings.put(t, &s), gossipKeys.put(t, &GossipKeys{})); err != nil {
		return err
	}
	for _, a := range authorities.all(t.Txn) {
		if err := authorities.drop(t, a); err != nil {
			return err
		}
	}
	t.Commit()
	return WriteSnapshot(w, copied)
}

// restorePart is about how many bytes go into one command.
const restorePart = 1 << 20

// ReadBackup reads what WriteBackup wrote: the subnet of the cluster, and the commands that
// bring the rest back.
func ReadBackup(r io.Reader) (netip.Prefix, []Command, error) {
	db, _, err := readSnapshot(r, thisFormat())
	if err != nil {
		return netip.Prefix{}, nil, fmt.Errorf("read the backup: %w", err)
	}
	t := db.Txn(false)
	s, ok := allSettings.get(t, settingsKey)
	if !ok || !s.Subnet.IsValid() {
		return netip.Prefix{}, nil, fmt.Errorf("read the backup: it is of no cluster")
	}
	parts, size := []Restore{{}}, 0
	// part is the command that takes the next record.
	part := func(record any) *Restore {
		b, err := json.Marshal(record)
		if err != nil {
			b = nil // the catalog's types always encode
		}
		if size += len(b); size > restorePart {
			parts, size = append(parts, Restore{}), len(b)
		}
		return &parts[len(parts)-1]
	}
	for _, ref := range refs.all(t) {
		p := part(ref)
		p.Refs = append(p.Refs, *ref)
	}
	for _, private := range privates.all(t) {
		p := part(private)
		p.Private = append(p.Private, *private)
	}
	keep := func(a Awaited) {
		p := part(a)
		p.Awaited = append(p.Awaited, a)
	}
	for _, a := range awaited.all(t) {
		keep(*a)
	}
	for _, n := range nodes.all(t) {
		keep(Awaited{ID: n.ID, Tags: n.Tags, Subnet: n.Subnet})
	}
	for _, c := range containers.all(t) {
		keep(Awaited{ID: c.ID, Name: c.Name, Renames: c.Renames, Tags: c.Tags})
	}
	var all []Command
	for _, p := range parts {
		all = append(all, p)
	}
	for _, n := range networks.all(t) {
		if six, dual := networks6.get(t, n.ID); dual || n.OnParent() {
			all = append(all, RestoreExtendedNetwork{RestoreNetwork{*n}, six})
		} else {
			all = append(all, RestoreNetwork{*n})
		}
	}
	for _, v := range volumes.all(t) {
		if v.NodeID == "" { // no node will tell of it
			all = append(all, ReserveVolume{Name: v.Name, CreatedAt: v.CreatedAt, Driver: v.Driver, Scope: v.Scope, Labels: v.Labels, Options: v.Options})
		}
	}
	return s.Subnet, all, nil
}
