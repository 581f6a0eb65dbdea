package catalog

import (
	"github.com/containerd/errdefs"
	"github.com/hashicorp/go-memdb"

	"github.com/shoal-engine/shoal/api"
)

// ErrBadSecret is what AdmitNode answers when the secret isn't the cluster's.
var ErrBadSecret = api.Errorf(errdefs.ErrPermissionDenied, "the cluster doesn't take this token: `shoal token` on a member prints the present one")

// selfReport is a command in which a node reports about itself. Nobody else may propose it.
type selfReport interface{ reporter() string }

func (c PutNode) reporter() string { return c.Node.ID }

// permit checks whether the proposer may change the state like this. Every replica asks
// it when the command's turn comes, so a node that was removed a moment before is refused
// wherever its command was on the way.
func permit(t tx, e Entry, c Command) error {
	if e.local {
		return nil
	}
	if !isMember(t.Txn, e.By) && !founds(t, c) {
		return NotMember(e.By)
	}
	if r, ok := c.(selfReport); ok && r.reporter() != e.By {
		return api.Errorf(errdefs.ErrPermissionDenied, "node %s may not report about node %s", e.By, r.reporter())
	}
	return nil
}

// founds says whether a command belongs to the beginning of a cluster, before its first
// node has entered.
func founds(t tx, c Command) bool {
	if rowSettings(t).Begun {
		return false
	}
	k := c.Kind()
	return k == KindSetSettings || k == KindRestore || k == KindRestoreNetwork || k == KindRestoreExtendedNetwork ||
		k == KindReserveVolume || k == KindPutNode
}

func isMember(t *memdb.Txn, id string) bool {
	_, ok := nodes.get(t, id)
	return ok
}

// NotMember is what a node hears that isn't in the cluster.
func NotMember(id string) error {
	return api.Errorf(errdefs.ErrPermissionDenied, "node %s isn't in the cluster", id)
}
