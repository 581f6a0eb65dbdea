package catalog

import (
	"github.com/shoal-engine/shoal/api"
)

// KindMoveContainer is the command that makes a container another node's.
const KindMoveContainer Kind = 44

// MoveContainer makes a container a node's, with its volumes and all that it has claimed. If it has moved
// since Turn moves ago, nothing happens: of a container that two nodes have, the first to ask gets it.
type MoveContainer struct {
	ID, NodeID string
	Turn       uint64 // how often it had moved before
}

// Kind implements Command.
func (MoveContainer) Kind() Kind { return KindMoveContainer }

// moves counts how often a container was moved.
type moves struct {
	ID, NodeID string // where it is now
	Times      uint64
}

var allMoves = table[moves]{
	number: 28, name: "moves",
	key: func(m *moves) string { return m.ID }, node: func(m *moves) string { return m.NodeID },
}

func movesTable() declaration { return allMoves.with(does(moveContainer)) }

// Moves is how often a container has moved.
func Moves(of View, id string) uint64 {
	v, ok := under(of)
	if !ok {
		return 0
	}
	if m, ok := allMoves.get(v.db.Txn(false), id); ok {
		return m.Times
	}
	return 0
}

func moveContainer(t tx, c MoveContainer) (Result, error) {
	old, ok := containers.get(t.Txn, c.ID)
	if !ok {
		return Result{}, noSuchContainer(c.ID)
	}
	var had moves
	if m, ok := allMoves.get(t.Txn, c.ID); ok {
		had = *m
	}
	if had.Times != c.Turn {
		return claimed(old), nil
	}
	if !isMember(t.Txn, c.NodeID) {
		return Result{}, api.NotFound("node %s not found", c.NodeID)
	}
	x := *old
	x.NodeID = c.NodeID
	if x.NodeID != old.NodeID {
		x.Addresses = nil // it has ended there, and has others here
		if Live(x.State) {
			x.State = StateExited
		}
		if err := moveClaims(t, old, x.NodeID); err != nil {
			return Result{}, err
		}
	}
	if err := allMoves.put(t, &moves{c.ID, c.NodeID, c.Turn + 1}); err != nil {
		return Result{}, err
	}
	return claimed(&x), containers.put(t, &x)
}

// moveClaims makes a container's volumes, ports and addresses another node's.
func moveClaims(t tx, c *Container, node string) error {
	for _, m := range c.Summary.Mounts {
		v, ok := volumes.get(t.Txn, volumeKey(c.NodeID, m.Name))
		if m.Type != "volume" || !ok || v.Scope == "global" {
			continue
		}
		moved := *v
		moved.NodeID = node
		if err := volumes.drop(t, v); err != nil {
			return err
		}
		if err := volumes.put(t, &moved); err != nil {
			return err
		}
	}
	for _, p := range portClaims.by(t.Txn, "container", c.ID) {
		moved := *p
		moved.NodeID = node
		if err := portClaims.put(t, &moved); err != nil {
			return err
		}
	}
	for _, f := range families() {
		for _, a := range f.attachments.by(t.Txn, "container", c.ID) {
			moved := *a
			moved.NodeID = node
			if err := f.attachments.put(t, &moved); err != nil {
				return err
			}
		}
	}
	return nil
}
