// Package placement chooses the node that runs a build.
//
// A build takes the first candidate that has room. Builds that look alike and overlap in time then
// agree on one node, where BuildKit runs their common steps once. They agree at a coordinator that
// follows from their key. If it doesn't answer, they only do the work twice.
package placement

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/shoal-engine/shoal/api"
)

const (
	// answerWithin bounds the wait for another node.
	answerWithin = 3 * time.Second
	// maxMessage bounds requests and answers, in bytes.
	maxMessage = 64 << 10
)

// Request describes a build.
type Request struct {
	Rules []string // such as constraint:node==node2
	Key   string   // equal for builds that look alike; may be empty
}

// Node is where a build runs. The zero value is the node that was asked.
type Node struct{ ID, Name string }

// Config shapes a Placer. All is required.
type Config struct {
	Self string
	// Members are the nodes that are up.
	Members func() []Node
	// Candidates are the IDs of the nodes that the rules allow, the best first; none means this one.
	Candidates func(rules []string) ([]string, error)
	// HasRoom says whether this node has the resources for a build.
	HasRoom func() bool
	// Send delivers a request to another node's Placer.
	Send func(node string, r *http.Request) (*http.Response, error)
}

// Placer is one node's part in placing builds.
type Placer struct {
	cfg    Config
	mu     sync.Mutex
	groups map[string]*group // that this node coordinates, by key
}

// group is the running builds of one key.
type group struct {
	node   string
	builds int
}

// New makes a Placer.
func New(cfg Config) *Placer { return &Placer{cfg: cfg, groups: map[string]*group{}} }

// place chooses the node of a build that runs until ctx ends.
func (p *Placer) place(ctx context.Context, r Request) (Node, error) {
	ids, err := p.cfg.Candidates(r.Rules)
	members := p.cfg.Members()
	if err != nil || len(ids) == 0 || len(members) == 0 {
		return Node{}, err
	}
	id := p.withRoom(ctx, ids)
	if r.Key != "" && len(ids) > 1 {
		id = p.agree(ctx, coordinator(members, r.Key), r.Key, id)
	}
	if id == p.cfg.Self {
		return Node{}, nil
	}
	if i := slices.IndexFunc(members, func(n Node) bool { return n.ID == id }); i >= 0 {
		return members[i], nil
	}
	return Node{id, id}, nil
}

// withRoom is the first node that has room, or else the first: a small build may still fit.
func (p *Placer) withRoom(ctx context.Context, ids []string) string {
	ctx, cancel := context.WithTimeout(ctx, 2*answerWithin)
	defer cancel()
	return ids[max(0, slices.IndexFunc(ids, func(id string) (room bool) {
		if id == p.cfg.Self {
			return p.cfg.HasRoom()
		}
		err := p.ask(ctx, id, "room", &room)
		return err == nil && room
	}))]
}

// coordinator picks a member by rendezvous hashing.
func coordinator(members []Node, key string) string {
	return slices.MaxFunc(members, func(a, b Node) int {
		x, y := sha256.Sum256([]byte(key+a.ID)), sha256.Sum256([]byte(key+b.ID))
		return slices.Compare(x[:], y[:])
	}).ID
}

// agree is join at the coordinator.
func (p *Placer) agree(ctx context.Context, coordinator, key, proposed string) (node string) {
	if coordinator == p.cfg.Self {
		return p.join(ctx, key, proposed)
	}
	if p.ask(ctx, coordinator, "join?"+url.Values{"key": {key}, "node": {proposed}}.Encode(), &node) != nil {
		return proposed
	}
	return node
}

// join adds a build to its group until ctx ends, and returns the node that the first one proposed.
func (p *Placer) join(ctx context.Context, key, proposed string) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	g := p.groups[key]
	if g == nil {
		g = &group{node: proposed}
		p.groups[key] = g
	}
	g.builds++
	context.AfterFunc(ctx, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if g.builds--; g.builds == 0 {
			delete(p.groups, key)
		}
	})
	return g.node
}

// ask reads another node's answer. The request stays open until ctx ends.
func (p *Placer) ask(ctx context.Context, node, path string, answer any) error {
	ctx, cancel := context.WithCancel(ctx)
	defer time.AfterFunc(answerWithin, cancel).Stop()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://shoal/builds/placement/"+path, nil)
	if err != nil {
		return err
	}
	res, err := p.cfg.Send(node, r)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { _ = res.Body.Close() })
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s answers %s", node, res.Status)
	}
	return json.NewDecoder(io.LimitReader(res.Body, maxMessage)).Decode(answer)
}

// ServeHTTP answers the builder's Request with a Node. The builder hangs up when the build ends.
func (p *Placer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var request Request
	raw, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxMessage))
	if err == nil {
		err = json.Unmarshal(raw, &request)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	node, err := p.place(r.Context(), request)
	if err != nil {
		http.Error(w, err.Error(), api.Status(err))
		return
	}
	hold(w, r, node)
}

// Peers serves the Placers of other nodes.
func (p *Placer) Peers() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /builds/placement/room", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(p.cfg.HasRoom()) // the peer may be gone
	})
	mux.HandleFunc("GET /builds/placement/join", func(w http.ResponseWriter, r *http.Request) {
		hold(w, r, p.join(r.Context(), r.FormValue("key"), r.FormValue("node")))
	})
	return mux
}

// hold answers, then waits until the caller hangs up.
func hold(w http.ResponseWriter, r *http.Request, answer any) {
	if json.NewEncoder(w).Encode(answer) == nil && http.NewResponseController(w).Flush() == nil {
		<-r.Context().Done()
	}
}
