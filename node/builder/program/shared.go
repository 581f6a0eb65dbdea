package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/containerd/containerd/v2/core/content"
	cacheconfig "github.com/moby/buildkit/cache/config"
	"github.com/moby/buildkit/session"
	"github.com/moby/buildkit/solver"
	"github.com/moby/buildkit/util/compression"
	"github.com/moby/buildkit/util/contentutil"
	"github.com/moby/buildkit/util/leaseutil"
	"github.com/moby/buildkit/worker"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/sync/errgroup"
)

// cluster is the build cache of this host with those of the others behind it. A step that another host
// has done is done here, too: its result comes when something needs it.
//
// Hosts tell each other keys, which are small, before each build. Layers are made of a result when
// another host asks for it first, so that sharing costs a build nothing.
type cluster struct {
	engine  *http.Client
	workers *worker.Controller
	own     solver.CacheManager

	asking sync.Mutex // held while others are asked for their keys
	mu     sync.Mutex
	all    solver.CacheManager
	others map[string]*other // by node
}

// other is the build cache of another host.
type other struct {
	version string // of its keys
	cache   solver.CacheManager
}

const (
	// askWithin bounds how long a build waits to hear what other hosts have.
	askWithin = 5 * time.Second
	// maxKeys bounds what one of them may say, in bytes.
	maxKeys = 256 << 20
)

func newCluster(engine *http.Client, workers *worker.Controller, own solver.CacheManager) *cluster {
	return &cluster{engine: engine, workers: workers, own: own, all: own, others: map[string]*other{}}
}

// ask learns what other hosts have built by now. One that doesn't answer is left out.
func (c *cluster) ask(ctx context.Context) {
	c.asking.Lock()
	defer c.asking.Unlock()
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	found := map[string]*other{}
	var mu sync.Mutex
	err := c.each(ctx, func(node string) error {
		o, err := c.keysOf(ctx, node, c.others[node])
		mu.Lock()
		defer mu.Unlock()
		if o != nil {
			found[node] = o
		}
		return err
	})
	if err != nil {
		log.Println("builds of other hosts may be done again:", err)
	}
	all := []solver.CacheManager{c.own}
	for _, o := range found {
		all = append(all, o.cache)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.others, c.all = found, solver.NewCombinedCacheManager(all, c.own)
}

// each calls f for every other host at once.
func (c *cluster) each(ctx context.Context, f func(node string) error) error {
	raw, _, err := c.get(ctx, http.MethodGet, "nodes", nil, nil)
	if err != nil {
		return err
	}
	var nodes []string
	if err := json.Unmarshal(raw, &nodes); err != nil {
		return err
	}
	errs := make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, node := range nodes {
		calls.Go(func() { errs[i] = f(node) })
	}
	calls.Wait()
	return errors.Join(errs...)
}

// get asks the agent, or another host through it.
func (c *cluster) get(ctx context.Context, method, path string, head http.Header, body []byte) ([]byte, *http.Response, error) {
	r, err := http.NewRequestWithContext(ctx, method, "http://"+registryHost+"/"+path, bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	if head != nil {
		r.Header = head
	}
	res, err := c.engine.Do(r)
	if err != nil {
		return nil, nil, err
	}
	defer res.Body.Close()
	raw, err := io.ReadAll(io.LimitReader(res.Body, maxKeys))
	if err == nil && res.StatusCode >= http.StatusBadRequest {
		err = fmt.Errorf("%s: %s: %s", path, res.Status, raw[:min(len(raw), 1000)])
	}
	return raw, res, err
}

// keysOf asks a host for its keys, unless they are those that are known.
func (c *cluster) keysOf(ctx context.Context, node string, known *other) (*other, error) {
	head := http.Header{}
	if known != nil {
		head.Set("If-None-Match", known.version)
	}
	raw, res, err := c.get(ctx, http.MethodGet, "nodes/"+node+"/keys", head, nil)
	if err != nil {
		return nil, err
	}
	switch res.StatusCode {
	case http.StatusNotModified:
		return known, nil
	case http.StatusNoContent: // it has never built anything
		return nil, nil
	}
	k, err := readKeys(raw)
	if err != nil {
		return nil, fmt.Errorf("read the keys of %s: %w", node, err)
	}
	return &other{res.Header.Get("Etag"), solver.NewCacheManager(ctx, node, k, results{c, node})}, nil
}

func (c *cluster) now() solver.CacheManager {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.all
}

// ID implements solver.CacheManager, as do the methods below.
func (c *cluster) ID() string { return c.own.ID() }

func (c *cluster) Query(inputs []solver.CacheKeyWithSelector, input solver.Index, d digest.Digest, output solver.Index) ([]*solver.CacheKey, error) {
	return c.now().Query(inputs, input, d, output)
}

// Records are this host's, and those of others that are newer: what was built anew on one host, with
// --no-cache, counts on all.
func (c *cluster) Records(ctx context.Context, k *solver.CacheKey) ([]*solver.CacheRecord, error) {
	own, err := c.own.Records(ctx, k)
	if err != nil {
		return nil, err
	}
	all, err := c.now().Records(ctx, k)
	if err != nil {
		return nil, err
	}
	for _, r := range all {
		if !slices.ContainsFunc(own, func(o *solver.CacheRecord) bool { return !r.CreatedAt.After(o.CreatedAt) }) {
			own = append(own, r)
		}
	}
	return own, nil
}

func (c *cluster) Load(ctx context.Context, r *solver.CacheRecord) (solver.Result, error) {
	return c.now().Load(ctx, r)
}

func (c *cluster) Save(k *solver.CacheKey, r solver.Result, at time.Time) (*solver.ExportableCacheKey, error) {
	return c.own.Save(k, r, at)
}

func (c *cluster) ReleaseUnreferenced(ctx context.Context) error {
	return c.own.ReleaseUnreferenced(ctx)
}

// results are those of another host.
type results struct {
	*cluster
	node string
}

var errElsewhere = errors.New("this result is on another host")

// Exists implements solver.CacheResultStorage, as do the methods below. A result that is gone fails to
// load, and the step is done again.
func (results) Exists(context.Context, string) bool { return true }

func (results) Save(solver.Result, time.Time) (solver.CacheResult, error) {
	return solver.CacheResult{}, errElsewhere
}

func (results) LoadRemotes(context.Context, solver.CacheResult, *compression.Config, session.Group) ([]*solver.Remote, error) {
	return nil, nil
}

// Load makes a result of another host one of this.
func (r results) Load(ctx context.Context, res solver.CacheResult) (solver.Result, error) {
	loaded, err := r.load(ctx, res)
	if err != nil {
		return nil, fmt.Errorf("another host can't give its result, so the step is done here: %w", err)
	}
	return loaded, nil
}

func (r results) load(ctx context.Context, res solver.CacheResult) (solver.Result, error) {
	w, err := r.workers.GetDefault()
	if err != nil {
		return nil, err
	}
	raw, _, err := r.get(ctx, http.MethodPost, "nodes/"+r.node+"/results?id="+url.QueryEscape(res.ID), nil, nil)
	if err != nil {
		return nil, err
	}
	var layers []ocispec.Descriptor
	if err := json.Unmarshal(raw, &layers); err != nil {
		return nil, err
	}
	if len(layers) == 0 {
		return worker.NewWorkerRefResult(nil, w), nil
	}
	ctx, done, err := leaseutil.WithLease(ctx, w.LeaseManager(), leaseutil.MakeTemporary)
	if err != nil {
		return nil, err
	}
	defer func() { _ = done(context.WithoutCancel(ctx)) }() // it ends by itself, too
	g, copying := errgroup.WithContext(ctx)
	for _, l := range layers {
		g.Go(func() error {
			return contentutil.Copy(copying, w.ContentStore(), contentutil.FromFetcher(r), l, r.node, func([]byte) {})
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	ref, err := w.FromRemote(ctx, &solver.Remote{Descriptors: layers, Provider: w.ContentStore()})
	if err != nil {
		return nil, err
	}
	return worker.NewWorkerRefResult(ref, w), nil
}

// Fetch implements remotes.Fetcher.
func (r results) Fetch(ctx context.Context, l ocispec.Descriptor) (io.ReadCloser, error) {
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://%s/nodes/%s/blobs/%s?size=%d", registryHost, r.node, l.Digest, l.Size), nil)
	if err != nil {
		return nil, err
	}
	res, err := r.engine.Do(q)
	if err != nil {
		return nil, err
	}
	if res.StatusCode != http.StatusOK {
		defer res.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(res.Body, 1000))
		return nil, fmt.Errorf("layer %s: %s: %s", l.Digest, res.Status, text)
	}
	return res.Body, nil
}

// serveResult gives another host a result: it answers with the layers, which the agent has then.
func (b *builder) serveResult(w http.ResponseWriter, r *http.Request) {
	layers, err := b.layers(r.Context(), r.URL.Query().Get("id"))
	if err != nil {
		http.Error(w, err.Error(), http.StatusNotFound)
		return
	}
	_ = json.NewEncoder(w).Encode(layers) // who asked is gone if this fails
}

func (b *builder) layers(ctx context.Context, id string) ([]ocispec.Descriptor, error) {
	res, err := b.results.Load(ctx, solver.CacheResult{ID: id})
	if err != nil {
		return nil, err
	}
	defer func() { _ = res.Release(context.WithoutCancel(ctx)) }()
	// As for images, so that a layer that is in one is the same.
	how := cacheconfig.RefConfig{Compression: compression.New(compression.Uncompressed)}
	remotes, err := res.Sys().(*worker.WorkerRef).GetRemotes(ctx, true, how, false, nil)
	if err != nil || len(remotes) == 0 {
		return nil, err
	}
	g, ctx := errgroup.WithContext(ctx)
	for _, l := range remotes[0].Descriptors {
		g.Go(func() error { return b.lend(ctx, remotes[0].Provider, l) })
	}
	return remotes[0].Descriptors, g.Wait()
}

// lend gives the agent a layer for as long as another host may need to fetch it.
func (b *builder) lend(ctx context.Context, from content.Provider, l ocispec.Descriptor) error {
	const blobs = "http://" + registryHost + "/v2/shoal.build/cache/blobs/"
	r, err := http.NewRequestWithContext(ctx, http.MethodHead, blobs+l.Digest.String(), nil)
	if err != nil {
		return err
	}
	res, err := b.engine.Do(r)
	if err != nil {
		return err
	}
	res.Body.Close()
	if res.StatusCode == http.StatusOK {
		return nil
	}
	layer, err := from.ReaderAt(ctx, l)
	if err != nil {
		return err
	}
	defer layer.Close()
	r, err = http.NewRequestWithContext(ctx, http.MethodPost, blobs+"uploads/?digest="+url.QueryEscape(l.Digest.String()), content.NewReader(layer))
	if err != nil {
		return err
	}
	if res, err = b.engine.Do(r); err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusCreated {
		text, _ := io.ReadAll(io.LimitReader(res.Body, 1000))
		return fmt.Errorf("give layer %s to the agent: %s: %s", l.Digest, res.Status, text)
	}
	return nil
}
