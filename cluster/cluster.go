package cluster

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/events"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/cluster/identity"
	"github.com/shoal-engine/shoal/cluster/membership"
	"github.com/shoal-engine/shoal/cluster/replica"
)

// Wire opens and accepts streams between nodes that have proven their IDs. It should
// ask Cluster.Allow who may open what. If it has OnDisconnect, a broken connection
// counts as a first sign of a node's death.
type Wire interface {
	ID() string
	SetPeer(peerID string, addrs []string)
	ForgetPeer(peerID string)
	Listen(protocol string) (net.Listener, error)
	Dial(ctx context.Context, peerID, protocol string) (net.Conn, error)
}

// Members is gossip; see package membership.
type Members interface {
	Run(ctx context.Context) error
	Join(ctx context.Context, addrs []string) error
	Leave(ctx context.Context) error
	Alive(nodeID string) bool
	Suspect(nodeID string)
	Forget(nodeID string)
	SetKeys(used []byte, others ...[]byte) error
	Watch(ctx context.Context) ([]membership.Member, <-chan membership.Event)
}

// Config describes a node's part in a cluster. All but HostUp, TakenPorts, PackFiles, Routed, CheckParent, Tell, Subnet, Now, OnChange
// and Logger is required.
type Config struct {
	// Dir keeps cluster.json and catalog/.
	Dir string
	// Self is what the node says about itself; its ID is the wire's.
	Self catalog.Node
	Wire Wire
	// Members makes the gossip of a cluster with that key.
	Members func(key []byte) (Members, error)
	// Local is this node, Peer any other one. What Local serves asks Shown.
	Local Peer
	Peer  func(ctx context.Context, nodeID string) (Peer, error)
	// HostUp says whether a host answers whose agent doesn't: then its containers go on.
	// If nil, a host is taken to end with its agent.
	HostUp func(context.Context, catalog.Node) bool
	// TakenPorts says which of some published ports other programs of this host have. If nil,
	// none.
	TakenPorts func([]catalog.Port) []catalog.Port
	// PackFiles reads small files of this host for containers of other nodes. What belongs to the
	// host is an error. If nil, everything does.
	PackFiles func(path string) ([]byte, error)
	// Volumes gives volumes to other nodes over Bulk, and takes theirs. If nil, they stay.
	Volumes VolumeMover
	// Containers does the same with containers.
	Containers ContainerMover
	Bulk       replica.Wire
	// Routed are the subnets that this host has routes to: networks get others. If nil, none.
	Routed func(ipv6 bool) []netip.Prefix
	// CheckParent says why this host can't have a macvlan or ipvlan network. If nil, it can have any.
	CheckParent func(driver string, options map[string]string) error
	// Tell adds an event of the cluster to this node's. If nil, nobody hears of it.
	Tell func(kind events.Type, action events.Action, id string, attributes map[string]string)
	// Subnet of the containers of a cluster that Init begins; catalog.DefaultSubnet if
	// invalid.
	Subnet netip.Prefix
	// Remote is where this node takes clients of other machines; empty if it doesn't.
	Remote string
	// Now stamps what this node writes into the catalog; time.Now if nil.
	Now func() time.Time
	// OnChange is called, one call at a time, when the node has become a member and
	// when it is none any more. Engine and Reader answer accordingly from then on.
	OnChange func(member bool)
	Logger   *slog.Logger // nil discards
}

// Cluster is this node's membership in a cluster, or the lack of one. Run must run for
// everything else to work; all methods may be called concurrently.
type Cluster struct {
	cfg   Config
	log   *slog.Logger
	empty *catalog.State
	enter chan arrival

	mu      sync.Mutex
	session *session // nil while the node is in no cluster
	joining bool
	// recovered is told how the entrance after a recovery went.
	recovered chan error
}

// entrance is how the node comes into a cluster.
type entrance struct {
	state identity.State
	first *catalog.SetSettings // of a new cluster
	// restore is what a backup brings into it.
	restore []catalog.Command
	done    chan error // has room for one
}

// arrival is a wish to come into a cluster. Run grants it, and no earlier than it knows
// that the node is in none: what how leaves on disk would be taken for a membership of
// before.
type arrival struct {
	how  func() (entrance, error)
	done chan error // has room for one
}

// ErrNoCluster is what asks for a cluster end with while the node is in none.
var ErrNoCluster = api.Unavailable("this node is in no cluster: run `shoal init` to begin one or `shoal join TOKEN` to enter one")

var errMember = api.Conflict("this node is in a cluster already; `shoal leave` takes it out")

// New makes a node's part in a cluster; it starts nothing.
func New(cfg Config) *Cluster {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.OnChange == nil {
		cfg.OnChange = func(bool) {}
	}
	if cfg.TakenPorts == nil {
		cfg.TakenPorts = func([]catalog.Port) []catalog.Port { return nil }
	}
	if cfg.PackFiles == nil {
		cfg.PackFiles = func(string) ([]byte, error) { return nil, errors.ErrUnsupported }
	}
	if cfg.CheckParent == nil {
		cfg.CheckParent = func(string, map[string]string) error { return nil }
	}
	if cfg.Routed == nil {
		cfg.Routed = func(bool) []netip.Prefix { return nil }
	}
	if cfg.Tell == nil {
		cfg.Tell = func(events.Type, events.Action, string, map[string]string) {}
	}
	if !cfg.Subnet.IsValid() {
		cfg.Subnet = catalog.DefaultSubnet
	}
	cfg.Self.ID, cfg.Self.Format = cfg.Wire.ID(), catalog.Format()
	c := &Cluster{cfg: cfg, log: cfg.Logger, empty: catalog.NewState(), enter: make(chan arrival)}
	if w, ok := cfg.Wire.(interface{ OnDisconnect(func(peerID string)) }); ok {
		w.OnDisconnect(c.suspect)
	}
	return c
}

// Run takes part in the cluster that Dir tells of, or in the one that Init or Join
// enter, until ctx ends (nil) or something fails for good. After Leave, and when the
// node was removed, it waits for the next.
func (c *Cluster) Run(ctx context.Context) error {
	for {
		e, err := c.next(ctx)
		if err != nil || ctx.Err() != nil {
			return err
		}
		err = c.take(ctx, e)
		if err != nil || ctx.Err() != nil {
			return err
		}
	}
}

// next is how the node comes into its next cluster.
func (c *Cluster) next(ctx context.Context) (entrance, error) {
	state, err := identity.LoadState(c.cfg.Dir)
	if err == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		done := c.recovered
		if c.recovered = nil; done == nil {
			done = make(chan error, 1)
		}
		return entrance{state: state, done: done}, nil
	}
	if !errdefs.IsNotFound(err) {
		return entrance{}, err
	}
	// What a cluster left behind that the node never quite entered, or just left.
	if err := os.RemoveAll(c.catalogDir()); err != nil {
		return entrance{}, err
	}
	for {
		select {
		case a := <-c.enter:
			e, err := a.how()
			if err == nil {
				e.done = a.done
				return e, nil
			}
			a.done <- err
		case <-ctx.Done():
			return entrance{}, nil
		}
	}
}

func (c *Cluster) catalogDir() string { return filepath.Join(c.cfg.Dir, "catalog") }

// take lives through one membership. nil means that it ended in order.
func (c *Cluster) take(ctx context.Context, e entrance) error {
	var err error
	if e.state.Recovering {
		if e, err = c.goOnAlone(e); err != nil {
			e.done <- err
			return err
		}
	}
	s, err := newSession(c.cfg, e)
	if err != nil {
		e.done <- err
		return err
	}
	c.mu.Lock()
	c.session = s
	c.mu.Unlock()
	err = s.run(ctx, func() { c.cfg.OnChange(true) })
	was := s.entered()
	c.mu.Lock()
	c.session = nil
	c.mu.Unlock()
	defer close(s.over) // once this node shows itself alone
	switch {
	case errors.Is(err, errGone):
		err = s.forget()
		was = true // what was shown of the cluster before it was entered goes too
	case errors.Is(err, errRecover):
		err = (<-s.next).Save(c.cfg.Dir)
	}
	if ctx.Err() == nil && was {
		c.cfg.OnChange(false)
	}
	return err
}

// Init begins a cluster with this node. It returns when the node is a member.
func (c *Cluster) Init(ctx context.Context) error { return c.begin(ctx, c.cfg.Subnet, nil) }

func (c *Cluster) begin(ctx context.Context, subnet netip.Prefix, restore []catalog.Command) error {
	return c.come(ctx, func() (entrance, error) {
		state, err := identity.NewCluster(c.cfg.Self.Name)
		if err != nil {
			return entrance{}, err
		}
		secret, err := newSecret()
		if err != nil {
			return entrance{}, err
		}
		first := &catalog.SetSettings{Name: state.ClusterID, Subnet: subnet, Secret: secret}
		return entrance{state: state, first: first, restore: restore}, nil
	})
}

// Join enters the cluster that a token is of. It returns when the node is a member.
func (c *Cluster) Join(ctx context.Context, token string) error {
	t, err := identity.ParseToken(token)
	if err != nil {
		return err
	}
	return c.come(ctx, func() (entrance, error) {
		state, err := askToJoin(ctx, c.cfg, t)
		return entrance{state: state}, err
	})
}

// come makes the node a member, unless it is one.
func (c *Cluster) come(ctx context.Context, how func() (entrance, error)) error {
	c.mu.Lock()
	if c.session != nil || c.joining {
		c.mu.Unlock()
		return errMember
	}
	c.joining = true
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		c.joining = false
		c.mu.Unlock()
	}()
	a := arrival{how, make(chan error, 1)}
	select {
	case c.enter <- a:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	select {
	case err := <-a.done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// current is the membership there is.
func (c *Cluster) current() (*session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session == nil {
		return nil, noCluster(c.cfg.Dir)
	}
	return c.session, nil
}

// Member says whether the node is in a cluster, and knows it.
func (c *Cluster) Member() bool {
	s, err := c.current()
	return err == nil && s.entered()
}

// Engine is the cluster as one engine; this node alone while it is in no cluster.
func (c *Cluster) Engine() api.Engine {
	if s, err := c.current(); err == nil && s.entered() {
		return s.router
	}
	return c.cfg.Local
}

// Shown waits until the catalog has heard what has happened to a container of this node so
// far, and returns the index from which on it shows it; 0 if it can't be told in time.
func (c *Cluster) Shown(ctx context.Context, container string) uint64 {
	s, err := c.current()
	if err != nil {
		return 0
	}
	return s.publisher.Shown(ctx, container) // also while it enters: the first report may be near
}

// Renamed says whether a container has another name by now than the one that another node was given
// for it.
func (c *Cluster) Renamed(ctx context.Context, container, name string) bool {
	s, err := c.current()
	if err != nil || s.router.synced(ctx, missSync) != nil {
		return false
	}
	x, err := s.cat.View().Container(container)
	return err == nil && x.Name != name
}

// HasContainer says whether some node of the cluster has a container.
func (c *Cluster) HasContainer(ctx context.Context, ref string) bool {
	s, err := c.current()
	if err != nil {
		return false
	}
	_, err = s.router.find(ctx, ref)
	return err == nil
}

// Reader is the catalog, with the containers of hosts that can't be reached as Lost; an
// empty one while the node is in no cluster.
func (c *Cluster) Reader() catalog.Reader {
	if s, err := c.current(); err == nil && s.entered() {
		return s.reach
	}
	return c.empty
}

// Store takes changes of the catalog; one that refuses while the node is in no cluster.
func (c *Cluster) Store() Store {
	if s, err := c.current(); err == nil {
		return s.cat
	}
	return noStore{c.empty}
}

// noStore is the catalog of a node in no cluster.
type noStore struct{ *catalog.State }

func (noStore) Propose(context.Context, catalog.Command) (catalog.Result, error) {
	return catalog.Result{}, ErrNoCluster
}

// Allow says whether a peer may use a stream of a protocol: members everything, others
// only ask to join, or whether they are members. A leader that was removed replicates until
// another one leads.
func (c *Cluster) Allow(peerID, protocol string) bool {
	s, err := c.current()
	if err != nil {
		return false
	}
	if protocol == JoinProtocol || protocol == StandingProtocol || s.knows(peerID) {
		return true
	}
	leader, ok := s.cat.Leader()
	return protocol == replica.RaftProtocol && (ok && leader == peerID || s.cat.LastLeader() == peerID) && !s.longGone(peerID)
}

// suspect passes on that a connection broke.
func (c *Cluster) suspect(peerID string) {
	if s, err := c.current(); err == nil {
		s.suspect(peerID)
	}
}

// Leave takes this node out of its cluster. Its containers stay, as this node's alone.
func (c *Cluster) Leave(ctx context.Context) error {
	s, err := c.current()
	if err != nil {
		return err
	}
	return s.leave(ctx)
}

// RemoveNode takes a node, by ID or name, out of the cluster with its names and ports.
// One that is up is a Conflict, unless force is set.
func (c *Cluster) RemoveNode(ctx context.Context, ref string, force bool) error {
	s, err := c.current()
	if err != nil {
		return err
	}
	n, ok := s.live.View().Node(ref)
	if !ok {
		return noSuchNode(ref)
	}
	if n.ID == c.cfg.Self.ID {
		if !force {
			return api.Conflict("%s is this node: `shoal leave` takes it out of the cluster", n.Name)
		}
		return s.leave(ctx)
	}
	if s.alive(n.ID) && !force {
		return api.Conflict("node %s is up: run `shoal leave` on it, or `shoal node rm --force %s`", n.Name, n.Name)
	}
	if _, err := s.cat.Propose(ctx, catalog.RemoveNode{ID: n.ID}); err != nil {
		return err
	}
	s.untilVoteless(ctx, []string{n.ID}) // its host may be switched off then
	return nil
}

// SetNodeTags edits a node's tags and returns all of them.
func (c *Cluster) SetNodeTags(ctx context.Context, ref string, set map[string]string, remove []string) (map[string]string, error) {
	s, err := c.current()
	if err != nil {
		return nil, err
	}
	return s.router.SetNodeTags(ctx, ref, set, remove)
}

// SetContainerTags edits a container's tags and returns all of them.
func (c *Cluster) SetContainerTags(ctx context.Context, ref string, set map[string]string, remove []string) (map[string]string, error) {
	s, err := c.current()
	if err != nil {
		return nil, err
	}
	return s.router.SetContainerTags(ctx, ref, set, remove)
}

// Token is what other nodes join with.
func (c *Cluster) Token(ctx context.Context) (string, error) {
	s, err := c.current()
	if err != nil {
		return "", err
	}
	return s.token(ctx)
}

// RotateToken makes a new token; the one before is worth nothing from then on.
func (c *Cluster) RotateToken(ctx context.Context) (string, error) {
	s, err := c.current()
	if err != nil {
		return "", err
	}
	if _, err := s.cat.Propose(ctx, catalog.SetSecret{}); err != nil {
		return "", err
	}
	return s.token(ctx) // of the secret that the leader makes
}
