package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"os"
	"regexp"
	"strings"
	"sync"

	"github.com/distribution/reference"
	controlapi "github.com/moby/buildkit/api/services/control"
	"github.com/moby/buildkit/frontend"
	"github.com/moby/buildkit/session"
	"github.com/moby/buildkit/solver"
	"github.com/moby/buildkit/solver/pb"
	"github.com/moby/buildkit/worker"
	"github.com/opencontainers/go-digest"
)

// ownKey is how a build step says when it has to run again. Shells, and so other builders, take it for
// a comment:
//
//	RUN apt-get install -y foo=1.2 # cache-key: apt-foo-1.2
var ownKey = regexp.MustCompile(`(?m)(?:^|\s)# *cache-key: *([^\s'"]+)\s*$`)

// noKey is the key of a step that always runs.
const noKey = "NULL"

// keyOf is what stands for a step's command, if its author has said so; empty if not.
func keyOf(m *pb.Meta, p *pb.Platform) digest.Digest {
	if n := len(m.GetArgs()); n < 2 || m.Args[n-2] != "-c" {
		return "" // no shell, so no comment
	}
	found := ownKey.FindStringSubmatch(m.Args[len(m.Args)-1])
	if found == nil {
		return ""
	}
	key := os.Expand(found[1], func(name string) string {
		for _, e := range m.Env {
			if value, ok := strings.CutPrefix(e, name+"="); ok {
				return value
			}
		}
		return ""
	})
	if strings.EqualFold(key, noKey) {
		key = rand.Text()
	}
	return digest.FromString(strings.Join([]string{"shoal.cache-key", p.GetOS(), p.GetArchitecture(), p.GetVariant(), key}, "\x00"))
}

// ResolveOp implements worker.Worker.
func (w images) ResolveOp(v solver.Vertex, s frontend.FrontendLLBBridge, sm *session.Manager, proxy worker.ProxyOpt) (solver.Op, error) {
	op, err := w.Worker.ResolveOp(v, s, sm, proxy)
	if err != nil {
		return nil, err
	}
	if step, ok := v.Sys().(*pb.Op); ok && step.GetExec() != nil {
		if key := keyOf(step.GetExec().Meta, step.Platform); key != "" {
			return keyed{op, key, w.builds}, nil
		}
	}
	return op, nil
}

// builds are those under way, by their sessions.
type builds struct {
	mu    sync.Mutex
	names map[string]underWay
}

type underWay struct{ ref, repository string }

// begin notes which repository a build is for; end forgets it.
func (b *builds) begin(r *controlapi.SolveRequest) (end func()) {
	is := underWay{r.Ref, repositoryOf(r)}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.names[r.Session] = is
	return func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.names[r.Session] == is { // else another build has the session, too
			delete(b.names, r.Session)
		}
	}
}

// repositoryOf is where a build's result gets its first name; empty if it gets none.
func repositoryOf(r *controlapi.SolveRequest) string {
	all := []string{r.ExporterAttrsDeprecated["name"]}
	for _, e := range r.Exporters {
		all = append(all, e.Attrs["name"])
	}
	first, _, _ := strings.Cut(cmp.Or(all...), ",")
	named, err := reference.ParseNormalizedNamed(first)
	if err != nil {
		return ""
	}
	return named.Name()
}

// scope is where the keys of a build's steps count: in its repository, or else in this build only.
// Anybody's Dockerfile can have any key, and must not choose what is in the images of others.
func (b *builds) scope(g session.Group) string {
	id := ""
	if g != nil {
		id = g.SessionIterator().NextSession()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return cmp.Or(b.names[id].repository, id, rand.Text())
}

// keyed is a step with a key of its own. What the step is done upon still counts, too.
type keyed struct {
	solver.Op
	key    digest.Digest
	builds *builds
}

// CacheMap implements solver.Op.
func (k keyed) CacheMap(ctx context.Context, job solver.JobContext, index int) (*solver.CacheMap, bool, error) {
	m, done, err := k.Op.CacheMap(ctx, job, index)
	if err != nil {
		return nil, false, err
	}
	changed := *m
	changed.Digest = digest.FromString(k.key.String() + k.builds.scope(job.Session()))
	return &changed, done, nil
}
