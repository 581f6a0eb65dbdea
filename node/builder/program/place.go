package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	controlapi "github.com/moby/buildkit/api/services/control"
	"github.com/opencontainers/go-digest"
	"google.golang.org/grpc/metadata"

	"github.com/shoal-engine/shoal/node/builder/placement"
)

// describe is what placement needs to know of a build. Its files haven't arrived yet, so builds
// look alike if their repository and options are the same.
func describe(r *controlapi.SolveRequest) placement.Request {
	var p placement.Request
	var options []string
	for _, k := range slices.Sorted(maps.Keys(r.FrontendAttrs)) {
		option, isArg := strings.CutPrefix(k+"="+r.FrontendAttrs[k], "build-arg:")
		if isArg && strings.HasPrefix(option, "constraint:") {
			p.Rules = append(p.Rules, option)
		}
		if isArg || k == "target" || k == "platform" {
			options = append(options, option)
		}
	}
	if repository := repositoryOf(r); repository != "" {
		p.Key = digest.FromString(fmt.Sprintf("%s %s %q", repository, runtime.GOARCH, options)).Encoded()
	}
	return p
}

// place connects to the builder that shall run a build; nil means this one. ctx ends with the build.
func (b *builder) place(ctx context.Context, r *controlapi.SolveRequest) (*remote, error) {
	if len(metadata.ValueFromIncomingContext(ctx, relayedHeader)) > 0 {
		b.catchUp(ctx) // the client may have just tagged the base image
		return nil, nil
	}
	if alone(ctx) {
		return nil, nil
	}
	request := describe(r)
	var to *remote
	node, err := b.choose(ctx, request)
	if err == nil && node.ID != "" {
		to, err = b.reach(ctx, node)
	}
	if err != nil && len(request.Rules) == 0 {
		log.Println("the build stays here:", err)
		return nil, nil
	}
	return to, err
}

// choose asks the agent for a node. The open request tells the agent that the build still runs.
func (b *builder) choose(ctx context.Context, p placement.Request) (node placement.Node, err error) {
	body, err := json.Marshal(p)
	if err != nil {
		return node, err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+registryHost+"/place", bytes.NewReader(body))
	if err != nil {
		return node, err
	}
	res, err := b.engine.Do(r)
	if err != nil {
		return node, err
	}
	context.AfterFunc(ctx, func() { _ = res.Body.Close() })
	if res.StatusCode != http.StatusOK {
		return node, refusal("place the build", res)
	}
	err = json.NewDecoder(res.Body).Decode(&node)
	return node, err
}

func refusal(step string, res *http.Response) error {
	text, _ := io.ReadAll(io.LimitReader(res.Body, 4096))
	return fmt.Errorf("%s: %s", step, bytes.TrimSpace(text))
}

// catchUp waits until this node knows the names that other nodes have given to images.
func (b *builder) catchUp(ctx context.Context) {
	if _, _, err := b.cluster.get(ctx, http.MethodPost, "sync", nil, nil); err != nil {
		log.Println("names of images may be out of date:", err)
	}
}

const (
	// solveWithin is how long a call waits for its build to be asked for: clients send both at once.
	solveWithin = 5 * time.Second
	// routeLinger is how long a route outlives its build: the client still reads the progress.
	routeLinger = time.Minute
)

// routes say where the calls about a build go.
type routes struct {
	mu    sync.Mutex
	byRef map[string]*route
}

type route struct {
	begun   bool          // guarded by routes.mu
	decided chan struct{} // closed when to and err are set
	to      *remote       // nil: this builder
	err     error
}

// begin returns the route that the caller has to decide, and to end.
func (rs *routes) begin(ref string) (r *route, end func()) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	if r = rs.byRef[ref]; r == nil || r.begun {
		r = &route{decided: make(chan struct{})}
		rs.byRef[ref] = r
	}
	r.begun = true
	forget := func() {
		if r.to != nil {
			_ = r.to.conn.Close()
		}
		rs.mu.Lock()
		defer rs.mu.Unlock()
		if rs.byRef[ref] == r {
			delete(rs.byRef, ref)
		}
	}
	return r, func() { time.AfterFunc(routeLinger, forget) }
}

// find waits for a build's route. Unknown builds are this builder's: they may be in its history.
func (rs *routes) find(ctx context.Context, ref string) (*remote, error) {
	if ref == "" {
		return nil, nil
	}
	rs.mu.Lock()
	r := rs.byRef[ref]
	if r == nil {
		r = &route{decided: make(chan struct{})}
		rs.byRef[ref] = r
		time.AfterFunc(solveWithin, func() {
			rs.mu.Lock()
			defer rs.mu.Unlock()
			if !r.begun {
				delete(rs.byRef, ref)
				close(r.decided)
			}
		})
	}
	rs.mu.Unlock()
	select {
	case <-r.decided:
		return r.to, r.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}
