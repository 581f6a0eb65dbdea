package cluster

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/containerd/errdefs"
	"golang.org/x/sync/errgroup"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/cluster/identity"
	"github.com/shoal-engine/shoal/cluster/replica"
)

// Figures of a membership.
const (
	// startGrace is how long nodes that gossip hasn't heard of yet count as the catalog
	// has them, after this one's start.
	startGrace = 10 * time.Second
	// enterLimit bounds how long a new member waits for its first view.
	enterLimit = time.Minute
	// meetEvery is how often nodes that gossip doesn't know are called up.
	meetEvery = 5 * time.Second
	// announceRetry is the pause after a failed try to tell the catalog of this node;
	// announceLimit is how long a start waits for that: longer than an election takes.
	announceRetry = time.Second
	announceLimit = 4 * time.Second
	// partLimit bounds how long a node that leaves waits until raft needs it no more.
	partLimit = 10 * time.Second
	// secretLimit bounds how long a token waits for a new secret.
	secretLimit = 10 * time.Second
	// lastWord is for how long streams to a node that was removed are kept, so that it
	// hears why: cut off before, it would go on as a member of a cluster that it can't
	// reach. It may open no others.
	lastWord = 500 * time.Millisecond
	// handover is how long a leader that was removed may go on, until the others have another one.
	handover = time.Minute
	// voteLimit bounds how much longer they are kept because the node still has a vote: if it is
	// the only one, another node has to start raft first.
	voteLimit = partLimit
	// tokenPeers is how many nodes a token names, this one first.
	tokenPeers = 5
)

// errGone ends a membership: the node has left or was removed.
var errGone = errors.New("this node isn't in the cluster any more")

// session is one membership, from entering to leaving.
type session struct {
	cfg   Config
	log   *slog.Logger
	state identity.State
	first *catalog.SetSettings // of a cluster that begins
	// restore is what a backup brings into it.
	restore []catalog.Command
	done    chan<- error // told once how entering went
	began   time.Time
	in      atomic.Bool // entering is done

	cat       *replica.Catalog
	members   Members
	live      *catalog.Liveness // says which agents can be reached
	hosts     *hosts
	reach     *catalog.Liveness // says which hosts can be reached, and so their containers
	router    *Router
	publisher *Publisher
	changed   chan struct{} // has an element when liveness may have changed

	mu      sync.Mutex
	seen    map[string]bool // nodes that gossip has heard of
	peers   []identity.PeerAddr
	peersAt uint64 // the index of the view that peers are of
	former  []identity.Former
	// departure is how this membership ended, unless the node left by itself.
	departure *identity.Departure

	leaving    atomic.Bool   // by itself
	over       chan struct{} // closed when the node is in this cluster no more
	recovering atomic.Bool
	next       chan identity.State // of the cluster that this node goes on as; has room for one
}

func newSession(cfg Config, e entrance) (*session, error) {
	members, err := cfg.Members(e.state.GossipKey)
	if err != nil {
		return nil, fmt.Errorf("make the gossip: %w", err)
	}
	s := &session{
		cfg: cfg, log: cfg.Logger, state: e.state, first: e.first, restore: e.restore, done: e.done, began: time.Now(),
		members: members, changed: make(chan struct{}, 1), seen: map[string]bool{}, peers: e.state.Peers, peersAt: e.state.PeersAt,
		former: e.state.Former, next: make(chan identity.State, 1), over: make(chan struct{}),
	}
	s.cat = replica.New(replica.Config{
		Dir: (&Cluster{cfg: cfg}).catalogDir(), Bootstrap: e.first != nil, Wire: cfg.Wire, Logger: cfg.Logger, Now: cfg.Now,
		Peers: s.peerIDs, Alive: s.alive,
	})
	s.publisher = NewPublisher(cfg.Self.ID, cfg.Local, s.cat, cfg.Logger)
	s.live = catalog.WithLiveness(s.cat, s.alive, s.changed)
	s.publisher.Ahead, s.publisher.Leaderless = s.live.Ahead, func() bool { _, ok := s.cat.Leader(); return !ok }
	s.hosts = &hosts{view: s.cat.View, agent: s.alive, ask: cfg.HostUp, changed: make(chan struct{}, 1), answers: map[string]bool{}}
	s.reach = catalog.WithLiveness(s.live, s.hosts.alive, s.hosts.changed)
	s.router = NewRouter(RouterConfig{
		Self: cfg.Self.ID, Local: cfg.Local, Store: s.cat, Reader: s.live, Logger: cfg.Logger,
		AskPorts: s.askPorts, PackFiles: cfg.PackFiles, Routed: s.allRoutes, CheckParent: cfg.CheckParent, Tell: cfg.Tell,
		Peer: func(ctx context.Context, id string) (Peer, error) {
			if id == cfg.Self.ID {
				return cfg.Local, nil
			}
			return cfg.Peer(ctx, id)
		},
	})
	return s, nil
}

// run takes part until ctx ends, the node is out (errGone) or something fails.
//
// Start: the peers' addresses, the catalog's replica and gossip; once this node is in
// the view, everything that reads it; then the caller is told. Stop: all that writes
// to the catalog, then gossip, then the replica, which hands leadership over.
func (s *session) run(ctx context.Context, member func()) error {
	for _, p := range s.state.Peers {
		s.cfg.Wire.SetPeer(p.ID, p.Addrs)
	}
	below, stopBelow := context.WithCancel(context.WithoutCancel(ctx))
	defer stopBelow()
	base, below := errgroup.WithContext(below)
	base.Go(func() error { return s.cat.Run(below) })
	top, ctx := errgroup.WithContext(ctx)
	top.Go(func() error { return s.members.Run(ctx) })
	top.Go(func() error { return s.live.Run(ctx) })
	top.Go(func() error { return s.reach.Run(ctx) })
	top.Go(func() error { return s.hosts.run(ctx, s.live) })
	top.Go(func() error { return s.servePorts(ctx) })
	top.Go(func() error { return s.serveRoutes(ctx) })
	top.Go(func() error { return s.serveFiles(ctx) })
	top.Go(func() error { return s.serveVolumes(ctx) })
	top.Go(func() error { return s.serveContainers(ctx) })
	for protocol := range s.fetchers() {
		top.Go(func() error { return s.serveFetches(ctx, protocol) })
	}
	top.Go(func() error { return s.watchMembers(ctx) })
	top.Go(func() error { return s.followNodes(ctx) })
	top.Go(func() error { return s.meetNodes(ctx) })
	top.Go(func() error { return s.followKeys(ctx) })
	top.Go(func() error { return s.serveStandings(ctx) })
	top.Go(func() error { return s.watchStanding(ctx) })
	top.Go(func() error {
		select {
		case state := <-s.next:
			s.next <- state // for who saves it when everything has ended
			return errRecover
		case <-ctx.Done():
			return nil
		}
	})
	top.Go(func() error {
		select {
		case <-below.Done():
			return context.Cause(below)
		case <-ctx.Done():
			return nil
		}
	})
	top.Go(func() error { return s.takePart(ctx, top, member) })
	err := top.Wait()
	stopBelow()
	if e := base.Wait(); e != nil && !errors.Is(err, errGone) && !errors.Is(err, errRecover) {
		err = e
	}
	s.forgetPeers()
	return err
}

// takePart enters the catalog and then does what a member does.
func (s *session) takePart(ctx context.Context, g *errgroup.Group, member func()) error {
	err := s.begin(ctx)
	told := err == nil && s.announce(ctx, announceLimit)
	if told {
		s.untilCurrent(ctx)
	}
	if err == nil {
		err = s.untilListed(ctx)
	}
	if err == nil && s.first != nil {
		// Only now: a start after a crash before this begins anew.
		err = s.state.Save(s.cfg.Dir)
	}
	if ctx.Err() != nil {
		s.done <- context.Cause(ctx)
		return nil
	}
	if err != nil {
		s.done <- err
		return err
	}
	joins, err := s.cfg.Wire.Listen(JoinProtocol)
	if err != nil {
		err = fmt.Errorf("listen for joining nodes: %w", err)
		s.done <- err
		return err
	}
	g.Go(func() error { return s.publisher.Run(ctx) })
	g.Go(func() error { return s.settleAll(ctx) })
	g.Go(func() error { return s.serveJoins(ctx, joins) })
	g.Go(func() error { return s.cat.Lead(ctx, s.lead) })
	if !told {
		g.Go(func() error { s.announce(ctx, 0); return nil })
	}
	s.in.Store(true)
	member()
	s.done <- nil
	return s.untilGone(ctx)
}

// entered says whether the node knows itself to be a member.
func (s *session) entered() bool { return s.in.Load() }

// begin writes the settings of a new cluster, and what it is restored from.
func (s *session) begin(ctx context.Context) error {
	if s.first == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, enterLimit) // the replica has yet to start and to lead
	defer cancel()
	if _, err := s.cat.Propose(ctx, *s.first); err != nil {
		return fmt.Errorf("begin a cluster: %w", err)
	}
	for _, part := range s.restore {
		if _, err := s.cat.Propose(ctx, part); err != nil {
			return fmt.Errorf("restore the catalog: %w", err)
		}
	}
	return nil
}

// announce tells the catalog what this node is now, and says whether it did. A node that
// was a member before gives up after limit, unless that is 0: without a leader it still
// serves what it knows.
func (s *session) announce(ctx context.Context, limit time.Duration) bool {
	for began := time.Now(); ctx.Err() == nil; {
		try, cancel := context.WithTimeout(ctx, announceLimit)
		_, err := s.cat.Propose(try, catalog.PutNode{Node: s.cfg.Self})
		cancel()
		if err == nil {
			return true
		}
		_, listed := s.cat.View().Node(s.cfg.Self.ID)
		if listed && limit > 0 && time.Since(began) >= limit {
			return false
		}
		s.log.Debug("the cluster doesn't know yet that this node is up; trying again", "err", err)
		pause(ctx, announceRetry)
	}
	return false
}

// untilCurrent waits until this node's view shows the present. A replica that was away for
// long goes through all that happened meanwhile: it would show containers that were removed,
// and one that comes back finds itself listed from before.
func (s *session) untilCurrent(ctx context.Context) {
	// Not a deadline: with one, a sync would wait that long for a leader that is just lost.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(enterLimit, cancel).Stop()
	if err := s.cat.Sync(ctx); err != nil {
		s.log.Warn("this node starts with what it knows: the catalog's changes haven't reached it", "err", err)
	}
}

func (s *session) untilListed(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, enterLimit)
	defer cancel()
	for {
		v := s.cat.View()
		if _, ok := v.Node(s.cfg.Self.ID); ok {
			return nil
		}
		if err := s.cat.Wait(ctx, v.Index()); err != nil {
			return api.Unavailable("the catalog didn't reach this node within %s", enterLimit)
		}
	}
}

// untilGone returns errGone once the node is out of the catalog and of raft's configuration,
// so that its end costs the others no majority.
func (s *session) untilGone(ctx context.Context) error {
	for {
		v := s.cat.View()
		if _, ok := v.Node(s.cfg.Self.ID); !ok && !s.isOld(v) {
			break
		}
		if s.cat.Wait(ctx, v.Index()) != nil {
			return nil
		}
	}
	if !s.leaving.Load() {
		s.departed(identity.Departure{At: time.Now().UTC()})
	}
	part, cancel := context.WithTimeout(ctx, partLimit)
	defer cancel()
	s.cat.AwaitRemoval(part)
	if err := s.members.Leave(part); err != nil {
		s.log.Debug("the others will have to notice by themselves", "err", err)
	}
	return errGone
}

// forget keeps of the cluster only how this node came to be in none.
func (s *session) forget() error {
	s.mu.Lock()
	d := s.departure
	s.mu.Unlock()
	if d != nil {
		if err := d.Save(s.cfg.Dir); err != nil {
			return err
		}
	}
	return identity.RemoveState(s.cfg.Dir)
}

// leave has the catalog forget this node, and returns when the node may join a cluster.
func (s *session) leave(ctx context.Context) error {
	s.leaving.Store(true)
	_, err := s.cat.Propose(ctx, catalog.RemoveNode{ID: s.cfg.Self.ID})
	// It may be out all the same: the answer is lost if the others hang up first, and a second
	// try is refused.
	if _, in := s.cat.View().Node(s.cfg.Self.ID); err != nil && in && !errdefs.IsPermissionDenied(err) {
		s.leaving.Store(false)
		return err
	}
	select {
	case <-s.over:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// alive says whether a node can be reached, as far as this one knows.
func (s *session) alive(id string) bool {
	if id == s.cfg.Self.ID || s.members.Alive(id) {
		return true
	}
	s.mu.Lock()
	seen := s.seen[id]
	s.mu.Unlock()
	if seen || time.Since(s.began) > startGrace {
		return false
	}
	n, ok := s.cat.View().Node(id)
	return ok && !n.Down
}

func (s *session) suspect(id string) {
	s.members.Suspect(id)
	s.poke()
}

// poke says that alive may answer differently now.
func (s *session) poke() {
	select {
	case s.changed <- struct{}{}:
	default:
	}
}

// watchMembers follows gossip.
func (s *session) watchMembers(ctx context.Context) error {
	there, events := s.members.Watch(ctx)
	grace := time.NewTimer(startGrace)
	defer grace.Stop()
	s.mu.Lock()
	for _, m := range there {
		s.seen[m.ID] = true
	}
	s.mu.Unlock()
	for {
		select {
		case e, ok := <-events:
			if !ok {
				return nil
			}
			s.log.Info("gossip", "node", e.Member.Name, "event", string(e.Kind))
			s.mu.Lock()
			s.seen[e.Member.ID] = true
			s.mu.Unlock()
		case <-grace.C:
		case <-ctx.Done():
			return nil
		}
		s.poke()
	}
}

// followNodes keeps the addresses of the catalog's nodes where they are needed: in the
// wire and on disk for the next start. Nothing here waits for other nodes: who was removed
// is let in no more from then on, and cut off a moment later.
func (s *session) followNodes(ctx context.Context) error {
	for {
		v := s.cat.View()
		gone, err := s.notePeers(v)
		if len(gone) > 0 {
			pause(ctx, lastWord)
			s.untilVoteless(ctx, gone)
			s.hangUp(gone)
			again := time.AfterFunc(handover, func() { s.hangUp(gone) }) // one that led may have come back
			context.AfterFunc(ctx, func() { again.Stop() })
		}
		if err != nil {
			return err
		}
		if s.cat.Wait(ctx, v.Index()) != nil {
			return nil
		}
	}
}

// meetNodes keeps gossip in touch with the catalog's nodes.
func (s *session) meetNodes(ctx context.Context) error {
	for {
		v := s.cat.View()
		s.meet(ctx, v.Nodes())
		waitAtMost(ctx, meetEvery, s.cat, v.Index())
		if ctx.Err() != nil {
			return nil
		}
	}
}

// followKeys has gossip use the keys that the catalog says.
func (s *session) followKeys(ctx context.Context) error {
	for {
		v := s.cat.View()
		if keys, _ := s.cat.Secrets(); !s.isOld(v) && len(keys.Used) > 0 {
			if err := s.members.SetKeys(keys.Used, keys.Old, keys.Next); err != nil {
				return err
			}
		}
		if s.cat.Wait(ctx, v.Index()) != nil {
			return nil
		}
	}
}

// gossipKey is what the gossip of a node that joins begins with.
func (s *session) gossipKey() []byte {
	if keys, _ := s.cat.Secrets(); len(keys.Used) > 0 {
		return keys.Used
	}
	return s.state.GossipKey
}

// waitAtMost waits for a view after an index, or until it is time to look again anyway.
func waitAtMost(ctx context.Context, d time.Duration, r catalog.Reader, after uint64) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	_ = r.Wait(ctx, after) // the caller sees what ended it
}

// isOld says whether a view is of before what this node knew at its start. A replica
// learns from the leader which entries of its log count, in steps: were it to take a
// step for the present, it might forget the very node that leads it.
func (s *session) isOld(v catalog.View) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return v.Index() < s.peersAt
}

// notePeers tells the wire who is a member and remembers it, if it changed. Who is one no
// more is still to be hung up on.
func (s *session) notePeers(v catalog.View) (gone []string, err error) {
	var now []identity.PeerAddr
	listed := false
	for _, n := range v.Nodes() {
		if n.ID == s.cfg.Self.ID {
			listed = true
			continue
		}
		now = append(now, identity.PeerAddr{ID: n.ID, Addrs: n.Control})
	}
	s.mu.Lock()
	before := s.peers
	if !listed || v.Index() < s.peersAt || slices.EqualFunc(before, now, samePeer) {
		s.mu.Unlock()
		return nil, nil // nothing new, or the replica hasn't caught up yet
	}
	s.peers, s.peersAt = now, v.Index()
	s.mu.Unlock()
	for _, p := range now {
		s.cfg.Wire.SetPeer(p.ID, p.Addrs)
	}
	for _, p := range before {
		if !slices.ContainsFunc(now, func(n identity.PeerAddr) bool { return n.ID == p.ID }) {
			gone = append(gone, p.ID)
		}
	}
	s.mu.Lock()
	s.noteFormer(v, gone)
	state := s.state
	state.Peers, state.PeersAt, state.Former = now, v.Index(), s.former
	s.mu.Unlock()
	return gone, state.Save(s.cfg.Dir)
}

// untilVoteless waits a moment for the leader to take the votes of removed nodes away:
// while another voter is dead, it needs theirs for that.
func (s *session) untilVoteless(ctx context.Context, gone []string) {
	ctx, cancel := context.WithTimeout(ctx, voteLimit)
	defer cancel()
	for _, id := range gone {
		if err := s.cat.AwaitOut(ctx, id); err != nil {
			s.log.Debug("a removed node is still one of raft's servers", "node", id, "err", err)
		}
	}
}

// peerIDs are the other members, as this node knows them.
func (s *session) peerIDs() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := make([]string, len(s.peers))
	for i, p := range s.peers {
		ids[i] = p.ID
	}
	return ids
}

// longGone says whether a node was removed so long ago that others lead by now if it is honest.
func (s *session) longGone(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.former, func(f identity.Former) bool { return f.ID == id && time.Since(f.At) >= handover })
}

// hangUp ends what is open with nodes that were removed, unless they are back.
func (s *session) hangUp(gone []string) {
	for _, id := range gone {
		if !s.knows(id) {
			s.cfg.Wire.ForgetPeer(id)
			s.members.Forget(id)
		}
	}
}

func samePeer(a, b identity.PeerAddr) bool { return a.ID == b.ID && slices.Equal(a.Addrs, b.Addrs) }

func (s *session) forgetPeers() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.peers {
		s.cfg.Wire.ForgetPeer(p.ID)
	}
}

// meet calls up the nodes that gossip doesn't know as alive.
func (s *session) meet(ctx context.Context, nodes []catalog.Node) {
	var addrs []string
	for _, n := range nodes {
		if n.ID != s.cfg.Self.ID && n.Gossip != "" && !s.members.Alive(n.ID) {
			addrs = append(addrs, n.Gossip)
		}
	}
	if len(addrs) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, meetEvery)
	defer cancel()
	if err := s.members.Join(ctx, addrs); err != nil {
		s.log.Debug("nodes that gossip doesn't know don't answer", "err", err)
	}
}

// knows says whether a peer is a member, as far as this node knows.
func (s *session) knows(peerID string) bool {
	v := s.cat.View()
	if !s.isOld(v) {
		if n, ok := v.Node(peerID); ok && n.ID == peerID {
			return true
		}
		if _, listed := v.Node(s.cfg.Self.ID); listed {
			return false // whatever the wire hasn't been told yet
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.peers, func(p identity.PeerAddr) bool { return p.ID == peerID })
}

// newSecret is what a join token proves knowledge of, as text.
func newSecret() (string, error) {
	b, err := identity.NewSecret()
	return hex.EncodeToString(b), err
}

// secret is the present one. The leader makes another within a moment after a node went.
func (s *session) secret(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, secretLimit)
	defer cancel()
	for {
		v := s.cat.View()
		if now, _ := s.cat.Settings(); now.Secret != "" {
			return hex.DecodeString(now.Secret)
		}
		if s.cat.Wait(ctx, v.Index()) != nil {
			return nil, api.Unavailable("the cluster has no join token until a node that was removed hears of no more changes; try again in a moment")
		}
	}
}

// token is made of the present secret and the addresses of some nodes.
func (s *session) token(ctx context.Context) (string, error) {
	if err := s.cat.Sync(ctx); err != nil {
		return "", err
	}
	secret, err := s.secret(ctx)
	if err != nil {
		return "", err
	}
	t := identity.Token{Cluster: s.state.ClusterID, Secret: secret}
	v := s.live.View()
	if self, ok := v.Node(s.cfg.Self.ID); ok {
		t.Peers = append(t.Peers, identity.PeerAddr{ID: self.ID, Addrs: self.Control})
	}
	for _, n := range v.Nodes() {
		if n.ID != s.cfg.Self.ID && s.alive(n.ID) && len(t.Peers) < tokenPeers {
			t.Peers = append(t.Peers, identity.PeerAddr{ID: n.ID, Addrs: n.Control})
		}
	}
	if err := t.Validate(); err != nil {
		return "", err
	}
	return t.String(), nil
}
