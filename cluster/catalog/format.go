package catalog

import (
	"encoding/json"
	"fmt"
	"sync"

	"github.com/hashicorp/go-memdb"

	"github.com/shoal-engine/shoal/api"
)

// tables lists the tables of this version. A table is declared, with its commands and
// their appliers, in a file of its own.
func tables() []declaration {
	return []declaration{
		settingsTable(), nodeTable(), containerTable(), portTable(), imageTable(), refTable(),
		seqTable(), goneTable(), privateTable(), volumeTable(), awaitedTable(), gossipTable(), replicaTable(),
		networkTable(), attachmentTable(), authorityTable(), certificateTable(), movesTable(),
		network6Table(), attachments6.with(),
	}
}

// command declares what a kind of command does.
type command struct {
	kind  Kind
	since uint8 // the first format that has it; 0 for those that all versions know
	apply func(tx, Entry) (Result, error)
	empty func() Command
}

// does declares the applier of a command. It checks everything before its first write,
// so that an error leaves nothing behind.
func does[C Command](f func(tx, C) (Result, error)) command {
	var c C
	return command{kind: c.Kind(), empty: func() Command { return c }, apply: func(t tx, e Entry) (Result, error) {
		var c C
		if err := json.Unmarshal(e.body, &c); err != nil {
			return Result{}, &corruptError{fmt.Errorf("decode command: %w", err)}
		}
		if err := permit(t, e, c); err != nil {
			return Result{}, err
		}
		return f(t, c)
	}}
}

// since marks a command that came with a newer format. It is refused until all members
// know that format.
func since(format uint8, c command) command {
	c.since = format
	return c
}

// format is everything that a version of shoal can store and apply.
type format struct {
	version  uint8 // what nodes publish as Node.Format
	tables   []declaration
	byNumber map[byte]declaration
	commands map[Kind]command
	schema   *memdb.DBSchema
}

// firstFormat is that of all commands that aren't marked by since.
const firstFormat = 5

// thisFormat is the one of this version.
var thisFormat = sync.OnceValue(func() *format {
	if isNext {
		return nextFormat()
	}
	return newFormat(tables())
})

// NextFormat is the format of the next version in tests of upgrades: there, tagging nodes needs
// one that releases don't know.
const NextFormat = 200

func nextFormat() *format {
	f := newFormat(tables())
	f.commands[KindNodeTags], f.version = since(NextFormat, f.commands[KindNodeTags]), NextFormat
	return f
}

func newFormat(tables []declaration) *format {
	f := &format{
		version: firstFormat, tables: tables, byNumber: map[byte]declaration{}, commands: map[Kind]command{},
		schema: &memdb.DBSchema{Tables: map[string]*memdb.TableSchema{}},
	}
	for _, d := range tables {
		if _, twice := f.byNumber[d.number]; twice || d.number == 0 {
			panic(fmt.Sprintf("catalog: two tables have number %d", d.number)) // every test finds it
		}
		f.byNumber[d.number] = d
		f.schema.Tables[d.schema.Name] = d.schema
		for _, c := range d.commands {
			if _, twice := f.commands[c.kind]; twice || c.kind == 0 {
				panic(fmt.Sprintf("catalog: two commands have number %d", c.kind))
			}
			f.commands[c.kind] = c
			f.version = max(f.version, c.since)
		}
	}
	return f
}

func (f *format) newDB() *memdb.MemDB {
	db, err := memdb.NewMemDB(f.schema)
	if err != nil {
		panic(fmt.Sprintf("catalog schema: %v", err)) // it is a constant, and every test opens it
	}
	return db
}

// Format is the newest format of the catalog that this version of shoal knows.
func Format() uint8 { return thisFormat().version }

// raise lets in a command that needs a format, once all members know it. Every replica
// decides so in the order of the log, also one that doesn't know the command: an older
// node that entered a moment before isn't surprised.
func raise(t tx, format uint8) error {
	if format == 0 {
		return nil
	}
	s := rowSettings(t)
	if format <= s.Format {
		return nil
	}
	for _, n := range nodes.all(t.Txn) {
		if n.Format < format {
			return outdated(n)
		}
	}
	s.Format = format
	return allSettings.put(t, &s)
}

// Understands is the leader's check before a command goes into the log. It corrects a
// format that is too low: the proposer isn't the judge of it.
func (s *State) Understands(e *Entry, leader string) error {
	v := s.view()
	c, known := v.format.commands[e.kind]
	if !known {
		self, _ := v.Node(leader)
		return outdated(&self)
	}
	if e.format = max(e.format, c.since); e.format == 0 {
		return nil
	}
	for _, n := range v.Nodes() {
		if n.Format < e.format {
			return outdated(&n)
		}
	}
	return nil
}

func outdated(n *Node) error {
	return api.Unavailable("node %s runs shoal %s, which doesn't know this yet: upgrade it first", n.Name, n.Version)
}
