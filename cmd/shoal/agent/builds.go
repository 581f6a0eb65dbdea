package agent

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distribution/reference"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/sync/errgroup"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/server"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/node/builder"
	"github.com/shoal-engine/shoal/node/builder/placement"
	"github.com/shoal-engine/shoal/node/image/content"
	"github.com/shoal-engine/shoal/node/image/distribution"
	"github.com/shoal-engine/shoal/node/image/inventory"
	"github.com/shoal-engine/shoal/node/network"
)

func (a *Agent) buildBuilder() {
	a.builder = builder.New(builder.Config{
		Root: filepath.Join(a.cfg.Data, "builder"), RunDir: a.cfg.Run, Logger: a.log, Insecure: a.cfg.Registry.Insecure,
		DNS:    func() []netip.Addr { return []netip.Addr{a.network.Info().Gateway} },
		Before: func() error { return a.network.DisconnectAll(context.Background(), stepPrefix) },
	})
	peers := a.peerEngines()
	a.placer = placement.New(placement.Config{
		Self: a.id,
		Members: func() (up []placement.Node) {
			for _, n := range a.front.View().Nodes() {
				if !n.Down {
					up = append(up, placement.Node{ID: n.ID, Name: n.Name})
				}
			}
			return up
		},
		Candidates: func(rules []string) ([]string, error) { return a.cluster.BuildNodes(rules) },
		HasRoom:    func() bool { return placement.HasRoom(a.cfg.Data) },
		Send: func(node string, r *http.Request) (*http.Response, error) {
			p, err := peers(r.Context(), node)
			if err != nil {
				return nil, err
			}
			return p.(peer).transport.RoundTrip(r)
		},
	})
}

// serveBuilder gives the builder what it needs of this host, until ctx ends: images, by the registry's
// protocol but with their final names, and networks for build steps.
func (a *Agent) serveBuilder(ctx context.Context) error {
	blobs := lent{distribution.Over(a.images.Content(), a.images.Fetcher), a, a.registryClient()}
	registry := distribution.New(distribution.Config{Blobs: blobs, Names: builtNames{&imageNames{a}}, Logger: a.log})
	mux := http.NewServeMux()
	mux.Handle("/v2/", registry)
	mux.Handle("POST /place", a.placer)
	mux.HandleFunc("POST /sync", a.serveSync)
	mux.HandleFunc("GET /nodes", a.serveOthers)
	mux.HandleFunc("GET /nodes/{node}/blobs/{digest}", a.serveBuilt(blobs))
	mux.HandleFunc("/nodes/{node}/", a.askBuilder())
	mux.HandleFunc("POST /networks", a.connectStep)
	mux.HandleFunc("DELETE /networks/{id}", func(w http.ResponseWriter, r *http.Request) {
		if err := a.network.Disconnect(r.Context(), stepPrefix+r.PathValue("id")); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})
	path := a.builder.EngineSocket()
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	l, err := (&net.ListenConfig{}).Listen(ctx, "unix", path)
	if err != nil {
		return fmt.Errorf("listen for the builder: %w", err)
	}
	if err := os.Chmod(path, 0o600); err != nil {
		return errors.Join(err, l.Close())
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return registry.Run(ctx) })
	g.Go(func() error { a.expireBuilds(ctx); return nil })
	g.Go(func() error { return server.Wrap(mux, a.log).Run(ctx, l) })
	return g.Wait()
}

// expireBuilds removes the build cache of a host on which nobody builds any more.
func (a *Agent) expireBuilds(ctx context.Context) {
	t := time.NewTicker(24 * time.Hour)
	defer t.Stop()
	for {
		if err := a.builder.Expire(time.Now()); err != nil {
			a.log.Warn("an old build cache was not removed", "err", err)
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return
		}
	}
}

// serveSync answers once this node's catalog is up to date.
func (a *Agent) serveSync(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), behindTime)
	defer cancel()
	if err := a.cluster.Store().Sync(ctx); err != nil {
		http.Error(w, err.Error(), api.Status(err))
	}
}

// sharesCache says whether a node may reuse this one's build steps. They may be stages of any private
// image that this node may hold.
func (a *Agent) sharesCache(node string) bool {
	v := a.cluster.Reader().View()
	self, _ := v.Node(a.id)
	other, _ := v.Node(node)
	return !slices.ContainsFunc(v.Private(), func(p catalog.Private) bool { return p.Admits(self) && !p.Admits(other) })
}

// serveOthers lists the hosts that may have built something.
func (a *Agent) serveOthers(w http.ResponseWriter, _ *http.Request) {
	others := slices.DeleteFunc(a.members(), func(id string) bool { return id == a.id })
	_ = json.NewEncoder(w).Encode(append([]string{}, others...)) // the builder is gone if this fails
}

// askBuilder passes a request on to the builder of another host.
func (a *Agent) askBuilder() http.HandlerFunc {
	peers := a.peerEngines()
	return func(w http.ResponseWriter, r *http.Request) {
		p, err := peers(r.Context(), r.PathValue("node"))
		if err != nil {
			http.Error(w, err.Error(), api.Status(err))
			return
		}
		r.URL.Path = "/builds" + strings.TrimPrefix(r.URL.Path, "/nodes/"+r.PathValue("node"))
		p.ServeHTTP(w, r)
	}
}

// serveBuilt gives the builder a layer that another host has built.
func (a *Agent) serveBuilt(blobs distribution.Blobs) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		d := digest.Digest(r.PathValue("digest"))
		size, err := strconv.ParseInt(r.URL.Query().Get("size"), 10, 64)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		layer, err := blobs.Relay(heldBy(r.Context(), r.PathValue("node")), ocispec.Descriptor{Digest: d, Size: size}, d)
		if err != nil {
			http.Error(w, err.Error(), api.Status(err))
			return
		}
		defer layer.Close()
		if _, err := io.Copy(w, layer); err != nil {
			a.log.Warn("a build step's result didn't come whole", "digest", d, "node", r.PathValue("node"), "err", err)
			panic(http.ErrAbortHandler) // the status is sent: only a cut connection tells
		}
	}
}

// stepPrefix begins what the network calls build steps.
const stepPrefix = "build-"

// connectStep gives a build step a place in the default network.
func (a *Agent) connectStep(w http.ResponseWriter, r *http.Request) {
	id := strings.ToLower(rand.Text())
	s, err := a.network.Connect(r.Context(), network.Request{ContainerID: stepPrefix + id, Networks: []network.Attachment{{}}})
	if err != nil {
		http.Error(w, err.Error(), api.Status(err))
		return
	}
	_ = json.NewEncoder(w).Encode(struct{ ID, Path string }{id, s.NetnsPath}) // the builder is gone if this fails
}

// builtNames are the names of images that were built here.
type builtNames struct{ *imageNames }

// unnamedBuild is the repository of images that nobody has named. They get no tag.
const unnamedBuild = "shoal.build/unnamed"

// Put implements distribution.Names.
func (n builtNames) Put(ctx context.Context, name reference.NamedTagged, target digest.Digest, parts []digest.Digest) (string, error) {
	name, err := finalName(name)
	if err != nil {
		return "", err
	}
	// A public result would give the layers of a private base to every node.
	if base, private := n.a.policy.Base(parts); private && base.Digest != target.String() {
		if err := n.propose(ctx, catalog.SetPrivate{Private: catalog.Private{Digest: target.String(), Nodes: base.Nodes, Tags: base.Tags}}); err != nil {
			return "", err
		}
	}
	p, foreign := n.foreign(ctx, target)
	if name.Name() == unnamedBuild {
		if !foreign && !n.a.images.IsImage(ctx, target) {
			return "", nil // an attestation, which belongs to one
		}
		return "", n.adopt(ctx, unnamedBuild+"@"+target.String(), target, p)
	}
	if !foreign {
		return n.imageNames.Put(ctx, name, target, parts)
	}
	if err := n.adopt(ctx, reference.FamiliarString(name), target, p); err != nil {
		return "", err
	}
	return "", n.a.images.Keep(ctx, inventory.Kept{Name: name.String(), Target: target, Blobs: parts, Shared: n.a.cluster.Member()})
}

// foreign is the first platform of an index that has only Linux images for other architectures.
func (n builtNames) foreign(ctx context.Context, target digest.Digest) (api.Platform, bool) {
	raw, err := n.a.images.Content().Read(target, content.MaxManifest)
	var index ocispec.Index
	if err != nil || json.Unmarshal(raw, &index) != nil || n.a.images.IsImage(ctx, target) {
		return api.Platform{}, false
	}
	for _, m := range index.Manifests {
		if p := m.Platform; p != nil && p.OS == "linux" {
			return api.Platform{OS: p.OS, Architecture: p.Architecture, Variant: p.Variant}, true
		}
	}
	return api.Platform{}, false
}

// finalName decodes a name whose registry has a port: the builder can't put that in a path.
func finalName(name reference.NamedTagged) (reference.NamedTagged, error) {
	rest, encoded := strings.CutPrefix(name.Name(), "shoal.build/at/")
	if !encoded {
		return name, nil
	}
	digits, path, _ := strings.Cut(rest, "/")
	host, err := hex.DecodeString(digits)
	if err != nil {
		return nil, err
	}
	repository, err := reference.WithName(string(host) + "/" + path)
	if err != nil {
		return nil, err
	}
	return reference.WithTag(repository, name.Tag())
}
