package cluster

import (
	"context"
	"log/slog"
	"net/http"
	"net/netip"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/events"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/api/server"
	"github.com/shoal-engine/shoal/cluster/catalog"
)

// Bounds of what a call waits for besides its own work.
const (
	// listSync is how long a listing waits to be up to date before it shows what is
	// known here: long enough for any healthy cluster, short enough for a broken one.
	listSync = 200 * time.Millisecond
	// missSync is the same for something that isn't known here at all.
	missSync = 2 * time.Second
	// settle is how long a change waits to be seen in the catalog before it is
	// reported done, so that ps, DNS and the caller agree.
	settle = time.Second
	// madeLimit is how long the removal of a claim waits for its container, which may be
	// being made, before the claim is taken for left behind.
	madeLimit = 3 * time.Second
	// takenRetry is the pause before a node is asked again that has a name in use which
	// the catalog knows to be free.
	takenRetry = 50 * time.Millisecond
	// undo bounds the cleaning up after a failed call.
	undo = 10 * time.Second
)

// Store is what a router needs of the catalog: its replica's views, and changes.
type Store interface {
	catalog.Reader
	Propose(ctx context.Context, c catalog.Command) (catalog.Result, error)
	// Sync returns once the views show all that was acknowledged before.
	Sync(ctx context.Context) error
}

// Peer is a single node: its engine, and the same behind HTTP for requests that are passed
// on unchanged.
type Peer interface {
	api.Engine
	http.Handler
}

// RouterConfig is what a router is made of; all but AskPorts and Logger is required.
type RouterConfig struct {
	Self  string // this node's ID
	Local api.Engine
	// Peer is a node, this one included. Closing it is not the router's business.
	Peer func(ctx context.Context, nodeID string) (Peer, error)
	// Store takes changes; its views may lag behind.
	Store Store
	// Reader is Store with liveness.
	Reader catalog.Reader
	// AskPorts asks a node which of some ports other programs of its host have.
	AskPorts    func(ctx context.Context, nodeID string, ports []catalog.Port) ([]catalog.Port, error)
	PackFiles   func(path string) ([]byte, error)
	Routed      func(ctx context.Context, ipv6 bool) []netip.Prefix  // of all hosts
	CheckParent func(driver string, options map[string]string) error // as Config has it, here and below
	Tell        func(events.Type, events.Action, string, map[string]string)
	Logger      *slog.Logger
}

// Router is the cluster as one engine, for a server: it decides about what the whole
// cluster has, and forwards calls about one container to its node. Its methods may be
// called concurrently.
type Router struct {
	// Engine is this node. It answers what doesn't depend on the cluster.
	api.Engine

	self   string
	peer   func(ctx context.Context, nodeID string) (Peer, error)
	store  Store
	reader catalog.Reader
	log    *slog.Logger

	upcoming upcoming

	askPorts    func(ctx context.Context, nodeID string, ports []catalog.Port) ([]catalog.Port, error)
	packFiles   func(path string) ([]byte, error)
	routed      func(ctx context.Context, ipv6 bool) []netip.Prefix
	checkParent func(driver string, options map[string]string) error
	tell        func(events.Type, events.Action, string, map[string]string)
}

var _ interface {
	api.Engine
	server.Forwarder
} = (*Router)(nil)

// NewRouter makes a router; it starts nothing.
func NewRouter(c RouterConfig) *Router {
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return &Router{
		Engine: c.Local, self: c.Self, peer: c.Peer, store: c.Store, reader: c.Reader, log: c.Logger,
		upcoming: upcoming{all: map[string]placed{}},
		askPorts: c.AskPorts, packFiles: c.PackFiles, routed: c.Routed, checkParent: c.CheckParent, tell: c.Tell,
	}
}

// sync is synced for callers who make do with what is known here.
func (r *Router) sync(ctx context.Context, limit time.Duration) { _ = r.synced(ctx, limit) }

// synced brings the local view up to date if that takes no longer than limit.
func (r *Router) synced(ctx context.Context, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err := r.store.Sync(ctx)
	if err != nil {
		r.log.Debug("the catalog may be behind", "err", err)
	}
	return err
}

// await waits a bounded time until the view satisfies ok.
func (r *Router) await(ctx context.Context, limit time.Duration, ok func(catalog.View) bool) bool {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		v := r.reader.View()
		if ok(v) {
			return true
		}
		if r.reader.Wait(ctx, v.Index()) != nil {
			return false
		}
	}
}

// find looks a container up, here and then in the whole cluster. Only a node that is
// up to date may say that there is none.
func (r *Router) find(ctx context.Context, ref string) (catalog.Container, error) {
	c, err := r.reader.View().Container(ref)
	if !errdefs.IsNotFound(err) {
		return c, err
	}
	behind := r.synced(ctx, missSync)
	c, err = r.reader.View().Container(ref)
	if errdefs.IsNotFound(err) && behind != nil {
		return c, api.Unavailable("container %s isn't known on this node, which can't ask the others now: %w", ref, behind)
	}
	return c, err
}

// owner is the node that a container is on.
func (r *Router) owner(ctx context.Context, c catalog.Container) (Peer, error) {
	p, err := r.peer(ctx, c.NodeID)
	if err != nil {
		return nil, api.Unavailable("container %s is on node %s, which can't be reached: %w", c.Name, r.nodeName(c.NodeID), err)
	}
	return p, nil
}

func (r *Router) nodeName(id string) string {
	if n, ok := r.reader.View().Node(id); ok {
		return n.Name
	}
	return id
}

// node is one reachable node with its engine.
type node struct {
	catalog.Node
	api.Engine
}

// alive are the reachable nodes of a view, this one first.
func (r *Router) alive(v catalog.View) []catalog.Node {
	lost := lostNodes(v)
	var first, rest []catalog.Node
	for _, n := range v.Nodes() {
		switch {
		case n.ID == r.self:
			first = append(first, n)
		case !lost(n.ID):
			rest = append(rest, n)
		}
	}
	return append(first, rest...)
}

// lostNodes says of a view which nodes can't be reached. A view with liveness
// knows; any other goes by what the leader wrote.
func lostNodes(v catalog.View) func(id string) bool {
	if l, ok := v.(interface{ Reachable(nodeID string) bool }); ok {
		return func(id string) bool { return !l.Reachable(id) }
	}
	return func(id string) bool {
		n, ok := v.Node(id)
		return !ok || n.Down
	}
}

// engines are the engines of nodes, as far as they can be had now.
func (r *Router) engines(ctx context.Context, ns []catalog.Node) []node {
	var out []node
	for _, n := range ns {
		e, err := r.peer(ctx, n.ID)
		if err != nil {
			r.log.Debug("node can't be reached", "node", n.Name, "err", err)
			continue
		}
		out = append(out, node{n, e})
	}
	return out
}

// cleanup is a context for undoing something after its caller may have gone.
func cleanup(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), undo)
}

// validName strips the slash that clients may write and checks the rest.
func validName(name string) (string, error) {
	if len(name) > 0 && name[0] == '/' {
		name = name[1:]
	}
	return name, listing.ValidateName(name)
}
