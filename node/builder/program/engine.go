package main

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/containerd/containerd/v2/core/remotes/docker"
	ctdsnapshot "github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/defaults"
	"github.com/containerd/containerd/v2/plugins/snapshots/native"
	"github.com/containerd/containerd/v2/plugins/snapshots/overlay"
	"github.com/containerd/containerd/v2/plugins/snapshots/overlay/overlayutils"
	"github.com/moby/buildkit/cache/remotecache"
	inlineremotecache "github.com/moby/buildkit/cache/remotecache/inline"
	localremotecache "github.com/moby/buildkit/cache/remotecache/local"
	registryremotecache "github.com/moby/buildkit/cache/remotecache/registry"
	"github.com/moby/buildkit/client"
	"github.com/moby/buildkit/cmd/buildkitd/config"
	"github.com/moby/buildkit/control"
	"github.com/moby/buildkit/executor/oci"
	"github.com/moby/buildkit/exporter"
	"github.com/moby/buildkit/frontend"
	dockerfile "github.com/moby/buildkit/frontend/dockerfile/builder"
	"github.com/moby/buildkit/frontend/gateway"
	"github.com/moby/buildkit/frontend/gateway/forwarder"
	"github.com/moby/buildkit/session"
	"github.com/moby/buildkit/solver"
	"github.com/moby/buildkit/solver/bboltcachestorage"
	"github.com/moby/buildkit/solver/pb"
	"github.com/moby/buildkit/util/db/boltutil"
	"github.com/moby/buildkit/util/grpcerrors"
	"github.com/moby/buildkit/util/network/netproviders"
	"github.com/moby/buildkit/util/resolver"
	resolverconfig "github.com/moby/buildkit/util/resolver/config"
	"github.com/moby/buildkit/worker"
	"github.com/moby/buildkit/worker/base"
	"github.com/moby/buildkit/worker/runc"
	bolt "go.etcd.io/bbolt"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"

	"github.com/shoal-engine/shoal/node/builder/steps"
)

// registryHost is what references call the agent's registry.
const registryHost = "engine.shoal"

// builder is BuildKit with this host's images and networks.
type builder struct {
	sessions *session.Manager
	control  *control.Controller
	worker   *base.Worker
	grpc     *grpc.Server
	local    *client.Client // of the same builder
	engine   *http.Client
	cluster  *cluster
	results  solver.CacheResultStorage // of this host
	cache    *bboltcachestorage.Store
	root     string
	scratch  string // directory of what comes with builds

	telling sync.Mutex // held while keys are written
	mu      sync.Mutex
	running map[string]context.CancelFunc // builds by their reference
	builds  builds

	engineSocket string
	insecure     []string // registries
	routes       routes
	clients      sync.Map // *clientSession by ID
}

func newBuilder(ctx context.Context, o options) (*builder, error) {
	if err := os.MkdirAll(o.root, 0o700); err != nil {
		return nil, err
	}
	b := &builder{engine: engineClient(o.engine), root: o.root, scratch: filepath.Join(o.root, "contexts"), running: map[string]context.CancelFunc{}, builds: builds{names: map[string]underWay{}}}
	b.engineSocket, b.routes.byRef = o.engine, map[string]*route{}
	b.insecure = strings.Split(strings.ToLower(o.insecure), ",")
	// What a builder before left that was killed.
	err := errors.Join(steps.End(steps.Cgroup(o.root)), os.RemoveAll(b.scratch), os.Mkdir(b.scratch, 0o700))
	if err != nil {
		return nil, err
	}
	if b.sessions, err = session.NewManager(); err != nil {
		return nil, err
	}
	if b.worker, err = b.newWorker(ctx, o); err != nil {
		return nil, err
	}
	workers := &worker.Controller{}
	if err := workers.Add(images{b.worker, &b.builds}); err != nil {
		return nil, err
	}
	gatewayFrontend, err := gateway.NewGatewayFrontend(workers.Infos(), nil)
	if err != nil {
		return nil, err
	}
	if b.cache, err = bboltcachestorage.NewStore(filepath.Join(o.root, "cache.db")); err != nil {
		return nil, err
	}
	b.results = worker.NewCacheResultStorage(workers)
	b.cluster = newCluster(b.engine, workers, solver.NewCacheManager(ctx, "local", b.cache, b.results))
	history, err := boltutil.SafeOpen(filepath.Join(o.root, "history.db"), 0o600, &bolt.Options{FreelistType: bolt.FreelistMapType})
	if err != nil {
		return nil, err
	}
	b.control, err = control.NewController(control.Opt{
		SessionManager: b.sessions, WorkerController: workers,
		Frontends: map[string]frontend.Frontend{
			"dockerfile.v0": forwarder.NewGatewayForwarder(workers.Infos(), dockerfile.Build),
			"gateway.v0":    gatewayFrontend,
		},
		ResolveCacheExporterFuncs: map[string]remotecache.ResolveCacheExporterFunc{
			"registry": registryremotecache.ResolveCacheExporterFunc(b.sessions, b.registries),
			"local":    localremotecache.ResolveCacheExporterFunc(b.sessions),
			"inline":   inlineremotecache.ResolveCacheExporterFunc(),
		},
		ResolveCacheImporterFuncs: map[string]remotecache.ResolveCacheImporterFunc{
			"registry": registryremotecache.ResolveCacheImporterFunc(b.sessions, b.worker.ContentStore(), b.registries),
			"local":    localremotecache.ResolveCacheImporterFunc(b.sessions),
		},
		CacheManager: b.cluster,
		HistoryDB:    history, CacheStore: b.cache, LeaseManager: b.worker.LeaseManager(), ContentStore: b.worker.ContentStore(),
		HistoryConfig: &config.HistoryConfig{MaxEntries: new(int64(50))}, GarbageCollect: b.worker.GarbageCollect, GracefulStop: ctx.Done(),
	})
	if err != nil {
		return nil, err
	}
	b.grpc = grpc.NewServer(
		grpc.ChainUnaryInterceptor(grpcerrors.UnaryServerInterceptor, b.call), grpc.ChainStreamInterceptor(grpcerrors.StreamServerInterceptor, b.stream),
		grpc.MaxRecvMsgSize(defaults.DefaultMaxRecvMsgSize), grpc.MaxSendMsgSize(defaults.DefaultMaxSendMsgSize),
	)
	b.control.Register(b.grpc)
	return b, b.connect(ctx, filepath.Join(o.root, "own.sock"))
}

// connect makes the client by which the builder asks itself.
func (b *builder) connect(ctx context.Context, socket string) error {
	if err := os.Remove(socket); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	l, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	go func() { _ = b.grpc.Serve(l) }()
	b.local, err = client.New(ctx, "unix://"+socket)
	return err
}

func (b *builder) close() error {
	b.grpc.Stop()
	return errors.Join(b.local.Close(), b.control.Close())
}

func (b *builder) newWorker(ctx context.Context, o options) (*base.Worker, error) {
	layers := runc.SnapshotterFactory{Name: "overlayfs", New: func(root string) (ctdsnapshot.Snapshotter, error) {
		return overlay.NewSnapshotter(root, overlay.AsynchronousRemove)
	}}
	if overlayutils.Supported(o.root) != nil {
		layers = runc.SnapshotterFactory{Name: "native", New: native.NewSnapshotter}
	}
	// Clients take the engine for Docker's own by this label. The name server is on the gateway.
	labels := map[string]string{"org.mobyproject.buildkit.worker.moby.host-gateway-ip": strings.Join(o.dns, ",")}
	opt, err := runc.NewWorkerOpt(o.root, layers, false, oci.ProcessSandbox, labels, nil, netproviders.Opt{Mode: "host"},
		&oci.DNSConfig{Nameservers: o.dns}, o.runc, "", false, nil, "", steps.Cgroup(o.root), nil)
	if err != nil {
		return nil, err
	}
	// The executor has the same map. In the host's network a step could do what root can.
	opt.NetworkProviders[pb.NetMode_UNSET] = networks{b.engine, semaphore.NewWeighted(maxPlaces)}
	delete(opt.NetworkProviders, pb.NetMode_HOST)
	opt.RegistryHosts = b.registries
	// Two rules: one with both conditions removes only what meets both.
	opt.GCPolicy = []client.PruneInfo{{All: true, KeepDuration: 14 * 24 * 3600 * 1e9}, {All: true, MaxUsedSpace: 20 << 30}}
	return base.NewWorker(ctx, opt)
}

// registries says where an image is: in the cluster first, and then where its name says.
func (b *builder) registries(host string) ([]docker.RegistryHost, error) {
	own := docker.RegistryHost{
		Client: b.engine, Host: registryHost, Scheme: "http", Path: "/v2",
		Capabilities: docker.HostCapabilityPull | docker.HostCapabilityResolve | docker.HostCapabilityPush,
	}
	if host == registryHost {
		return []docker.RegistryHost{own}, nil
	}
	own.Capabilities = docker.HostCapabilityPull | docker.HostCapabilityResolve
	if name := strings.ToLower(host); slices.Contains(b.insecure, name) || slices.Contains(b.insecure, (&url.URL{Host: name}).Hostname()) {
		others, err := resolver.NewRegistryConfig(map[string]resolverconfig.RegistryConfig{host: {Insecure: new(true), PlainHTTP: new(true)}})(host)
		return append([]docker.RegistryHost{own}, others...), err
	}
	others, err := docker.ConfigureDefaultRegistries(docker.WithPlainHTTP(docker.MatchLocalhost), docker.WithClient(&http.Client{Transport: outside{http.DefaultTransport}}))(host)
	return append([]docker.RegistryHost{own}, others...), err
}

// outside asks registries outside the cluster. That one can't be reached is an answer, too: of several
// registries, errors without one count least, and "not found" by the cluster would hide it.
type outside struct{ http.RoundTripper }

func (o outside) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := o.RoundTripper.RoundTrip(r)
	if err == nil || r.Context().Err() != nil {
		return res, err
	}
	return &http.Response{
		Status: "it can't be reached: " + err.Error(), StatusCode: http.StatusBadGateway,
		Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1, Header: http.Header{}, Body: http.NoBody, Request: r,
	}, nil
}

func engineClient(socket string) *http.Client {
	return &http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "unix", socket)
		},
	}}
}

// images is a worker whose results can be images of the cluster.
type images struct {
	*base.Worker
	builds *builds
}

// Exporter implements worker.Worker.
func (w images) Exporter(name string, sm *session.Manager) (exporter.Exporter, error) {
	if name != "moby" {
		return w.Worker.Exporter(name, sm)
	}
	e, err := w.Worker.Exporter(client.ExporterImage, sm)
	return toEngine{e}, err
}
