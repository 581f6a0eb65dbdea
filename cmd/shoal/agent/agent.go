// Package agent is the long-running process of a node: it makes the parts, connects them and runs them.
package agent

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/activation"
	mobynet "github.com/moby/moby/api/types/network"
	"golang.org/x/sync/errgroup"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/server"
	"github.com/shoal-engine/shoal/cluster"
	"github.com/shoal-engine/shoal/cluster/access"
	"github.com/shoal-engine/shoal/cluster/identity"
	"github.com/shoal-engine/shoal/cmd/shoal/config"
	"github.com/shoal-engine/shoal/node"
	"github.com/shoal-engine/shoal/node/builder"
	"github.com/shoal-engine/shoal/node/builder/placement"
	"github.com/shoal-engine/shoal/node/image"
	"github.com/shoal-engine/shoal/node/image/registry"
	"github.com/shoal-engine/shoal/node/network"
	"github.com/shoal-engine/shoal/node/network/tunnel"
	"github.com/shoal-engine/shoal/node/runtime/cgroup"
	"github.com/shoal-engine/shoal/node/supervisor"
	"github.com/shoal-engine/shoal/node/volumedriver"
	"github.com/shoal-engine/shoal/transfer/p2p"
	"github.com/shoal-engine/shoal/transfer/pace"
	"github.com/shoal-engine/shoal/transfer/plugin"
)

// Agent is one node. New makes it, Run runs it; it runs once.
type Agent struct {
	cfg     config.Config
	log     *slog.Logger
	version string

	key      ed25519.PrivateKey
	id       string // the peer ID that the key proves
	registry *registry.Client
	images   *image.Store
	network  *network.Host
	builder  *builder.Builder
	placer   *placement.Placer
	node     *node.Node
	given    []*os.File // sockets that systemd opened
	sockets  *supervisor.Sockets
	front    *front
	peers    *peerSource      // where images come from
	sources  sources          // nodes that blobs came from
	plugins  []*plugin.Plugin // other ways that images come
	gateway  chan netip.Addr

	tunnel        *tunnel.Tunnel // nil: containers' traffic isn't encrypted
	control, bulk *p2p.Host      // made of one key, on two ports
	limits        pace.Limits    // of what is fetched and served
	cluster       *cluster.Cluster
	policy        *access.Policy // who may have what
	member        *tasks         // what a member of a cluster does
	ready         chan struct{}  // closed: in the cluster that the disk tells of, or surely not
	joined        sync.Once
}

// New makes an agent that has touched nothing yet.
func New(c config.Config, log *slog.Logger, version string) *Agent {
	return &Agent{cfg: c, log: log, version: version, peers: &peerSource{}, gateway: make(chan netip.Addr), ready: make(chan struct{})}
}

// Run runs the node until ctx ends or a part fails. Containers go on afterwards.
//
// The parts start in the order in which they need each other, and a socket opens
// only when what it serves is there.
func (a *Agent) Run(ctx context.Context) error {
	a.given = activation.Files(true) // first of all: no child may have them
	held, err := lock(ctx, a.cfg.Data)
	if err != nil {
		return err
	}
	defer held.Close()
	if err := makeDirs(a.cfg); err != nil {
		return err
	}
	if err := spendReserve(a.cfg.Data); err != nil {
		a.log.Warn("the start may fail for want of space", "err", err)
	}
	if err := a.build(ctx); err != nil {
		return err
	}
	defer a.close()
	if err := keepReserve(a.cfg.Data); err != nil {
		a.log.Warn("the next start may fail for want of space", "err", err)
	}
	ctx, end := a.lifetime(ctx)
	defer end()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return a.sockets.Run(ctx) })
	g.Go(func() error { return a.images.Run(ctx) })
	g.Go(func() error { return a.runPlugins(ctx) })
	g.Go(func() error { return a.network.Run(ctx) })
	g.Go(func() error { return a.node.Run(ctx) })
	g.Go(func() error { return a.serveNames(ctx) })
	g.Go(func() error { return a.serveDistribution(ctx) })
	g.Go(func() error { return a.serve(ctx, a.cfg.NodeSocket(), a.nodeHandler(a.own())) })
	g.Go(func() error { return a.runCluster(ctx) })
	g.Go(func() error { return a.keepAddress(ctx) })
	g.Go(func() error { return a.serveCluster(ctx) })
	g.Go(func() error { return a.serveRemote(ctx) })
	g.Go(func() error { return a.serveBuilder(ctx) })
	err = g.Wait()
	if errors.Is(err, context.Canceled) {
		return nil // asked to end
	}
	return err
}

// joinTime is how long clients wait for a host to be in its cluster again after its agent
// was restarted. After readyWithin, longer than a start without a leader takes, they are
// served all the same.
const (
	joinTime    = 5 * time.Second
	readyWithin = 20 * time.Second
)

// serveCluster opens the cluster's socket: at once on a host that is in none, else when
// the host is in it again or knows that it isn't, so that nobody is told of an engine that
// isn't there. A host that can't tell, as without its catalog, serves what it has in the
// end: it couldn't be helped otherwise.
func (a *Agent) serveCluster(ctx context.Context) error {
	late, lost := time.NewTimer(joinTime), time.NewTimer(readyWithin)
	defer late.Stop()
	defer lost.Stop()
	for known := a.known(); known != nil; {
		select {
		case <-known:
			known = nil
		case <-late.C: // who waits at the last agent's socket is refused
			a.sockets.Close(ctx, func(name string) bool { return name == socketName(a.cfg.Socket()) })
		case <-lost.C:
			a.log.Warn("this host doesn't find its cluster; `docker` shows this host alone. `shoal doctor` says more")
			a.joined.Do(func() { close(a.ready) })
		case <-ctx.Done():
			return nil
		}
	}
	l, err := a.listen(ctx, a.cfg.Socket())
	if err != nil {
		return err
	}
	a.node.RenewSocket()
	a.sayReady()
	return server.Wrap(a.front, a.log).Run(ctx, l)
}

// known is closed when the host is in the cluster that the disk tells of, or if there is none.
func (a *Agent) known() <-chan struct{} {
	if _, err := identity.LoadState(a.cfg.Data); err != nil {
		a.joined.Do(func() { close(a.ready) })
	}
	return a.ready
}

// close lets go of what build took.
func (a *Agent) close() {
	if a.tunnel != nil {
		a.tunnel.Close()
	}
	for what, err := range map[string]error{
		"control": a.control.Close(), "bulk": a.bulk.Close(), "images": a.images.Close(), "registries": a.registry.Close(),
		"network": a.network.Close(),
	} {
		if err != nil {
			a.log.Warn("not closed in order", "part", what, "err", err)
		}
	}
}

// build makes the parts of the node itself.
func (a *Agent) build(ctx context.Context) (err error) {
	data := func(name string) string { return filepath.Join(a.cfg.Data, name) }
	damage, err := identity.Repair(a.cfg.Data)
	for _, d := range damage {
		a.log.Error("a damaged file was replaced by its copy", "err", d)
	}
	if err != nil {
		return fmt.Errorf("the node's identity: %w", err)
	}
	if a.key, err = identity.Key(a.cfg.Data); err != nil {
		return fmt.Errorf("the node's identity: %w", err)
	}
	a.id = p2p.PeerID(a.key.Public().(ed25519.PublicKey))
	if a.limits, err = a.cfg.Transfer.Limits(); err != nil {
		return err
	}
	a.registry, err = registry.New(registry.Config{
		Mirrors: a.cfg.Registry.Mirrors, Insecure: a.cfg.Registry.Insecure, Limit: a.limits.Conn, UserAgent: "shoal/" + a.version, Logger: a.log,
	})
	if err != nil {
		return err
	}
	fetchers, err := a.buildPlugins(data("plugins"))
	if err != nil {
		return err
	}
	a.images, err = image.Open(image.Config{
		Root: data("images"), Fetchers: fetchers, Resolve: a.resolveImage, Allow: a.mayHold, Registry: a.registry,
		Through: a.peers.through, Logger: a.log,
	})
	if err != nil {
		return err
	}
	if err := a.buildNetwork(data("network")); err != nil {
		return fmt.Errorf("the containers' network: %w", err)
	}
	a.buildBuilder()
	if a.cfg.Runtime.FavorDynMods {
		if err := supervisor.FavorDynMods(); err != nil {
			a.log.Warn("containers start without favordynmods", "err", err)
		}
	}
	if err := cgroup.MakeRoom(); err != nil {
		a.log.Warn("containers can't be limited", "err", err)
	}
	runtime, err := supervisor.Connect(ctx, supervisor.Config{Dir: data("supervisor"), RunDir: a.cfg.Run, Logger: a.log})
	if err != nil {
		return err
	}
	if a.sockets, err = runtime.Sockets(ctx); err != nil {
		return err
	}
	a.node, err = node.New(node.Config{
		Root: data("node"), ID: a.id, Name: a.cfg.Name, Images: witness{a.images, &a.sources}, Network: a.network, Runtime: runtime,
		Claims: claims{a}, Logger: a.log, Version: a.version, Labels: labels(a.cfg.Tags), Socket: a.cfg.Socket(),
		FetchFiles: a.fetchFiles, Elsewhere: a.elsewhere, BuildCache: a.builder.Usage,
		VolumePlugins: volumedriver.DockerPlugins(a.cfg.Transport.PluginDir),
	})
	if err != nil {
		return fmt.Errorf("the node: %w", err)
	}
	return a.buildCluster()
}

func (a *Agent) buildNetwork(root string) error {
	pool, err := netip.ParsePrefix(a.cfg.Network.Pool)
	if err != nil {
		return err
	}
	host, err := netip.ParseAddr(a.cfg.Advertise)
	if err != nil {
		return err
	}
	// Until a cluster leases this node a slice. In a cluster it may be another node's.
	slice := firstSlice(pool, a.id)
	if _, err := identity.LoadState(a.cfg.Data); err == nil {
		slice = netip.Prefix{}
	}
	clients := network.KeepsClients()
	if clients != nil {
		a.log.Info("this kernel can't show containers the clients that come through other nodes", "err", clients)
	}
	control := []netip.AddrPort{
		netip.AddrPortFrom(host, a.cfg.Ports.Gossip), netip.AddrPortFrom(host, a.cfg.Ports.Control), netip.AddrPortFrom(host, a.cfg.Ports.Bulk),
	}
	var under string // the link that the overlay's packets go over
	mtu := a.cfg.Network.MTU
	if a.cfg.Network.Encrypt {
		under = tunnelName(a.cfg)
		a.tunnel = tunnel.New(tunnel.Config{Link: under, Key: a.key, Port: a.cfg.Ports.WireGuard, MTU: mtu, Host: host, Logger: a.log})
		host, mtu = netip.Addr{}, max(0, mtu-tunnel.Overhead)
	} else if err := tunnel.Remove(tunnelName(a.cfg)); err != nil {
		a.log.Warn("the device of an earlier setting stays", "err", err)
	}
	a.network, err = network.New(network.Config{
		Root: root, RunDir: filepath.Join(a.cfg.Run, "netns"), Scope: Scope(a.cfg.Data), Subnet: slice, ClusterSubnet: pool,
		MTU: mtu, Host: host, Under: under, VXLANPort: a.cfg.Ports.VXLAN, KeepsClients: clients == nil, Logger: a.log,
		Own: ownPorts(a.cfg), Control: control,
	})
	return err
}

// ownPorts are those of the loopback device at which the agent serves names and images.
func ownPorts(c config.Config) []network.Publish {
	var own []network.Publish
	add := func(addr string, protos ...mobynet.IPProtocol) {
		at, err := netip.ParseAddrPort(addr)
		if err != nil || !at.Addr().Is4() || !at.Addr().IsLoopback() {
			return
		}
		for _, proto := range protos {
			own = append(own, network.Publish{HostIP: at.Addr(), HostPort: at.Port(), Proto: proto})
		}
	}
	add(c.Distribution.Listen, mobynet.TCP)
	for _, addr := range c.DNS.Listen {
		add(addr, mobynet.TCP, mobynet.UDP)
	}
	return own
}

// firstSlice is where a node's containers have their addresses before it is in a cluster. Few
// nodes have the same, so that most keep it when they join.
func firstSlice(pool netip.Prefix, id string) netip.Prefix {
	sum := sha256.Sum256([]byte(id))
	addr := pool.Masked().Addr().As4()
	n := binary.BigEndian.Uint32(sum[:]) % (1 << (24 - pool.Bits()))
	binary.BigEndian.PutUint32(addr[:], binary.BigEndian.Uint32(addr[:])+n<<8)
	return netip.PrefixFrom(netip.AddrFrom4(addr), 24)
}

// nodeHandler serves this node alone; extra serves what is Shoal's own.
func (a *Agent) nodeHandler(extra http.Handler) http.Handler {
	return server.New(server.Config{Engine: a.node, Logger: a.log, Version: a.version, Extra: extra, Builds: a.builder.Alone()})
}

// callHandler serves this node alone to the cluster: answers tell from which index on the
// catalog agrees with them.
func (a *Agent) callHandler(e api.Engine) http.Handler {
	shown := func(ctx context.Context, container string) uint64 { return a.cluster.Shown(ctx, container) }
	renamed := func(ctx context.Context, container, name string) bool { return a.cluster.Renamed(ctx, container, name) }
	return server.New(server.Config{Engine: e, Logger: a.log, Version: a.version, Shown: shown, Renamed: renamed, Host: a.shownHost})
}

// serve opens a unix socket and serves it until ctx ends.
func (a *Agent) serve(ctx context.Context, path string, h http.Handler) error {
	l, err := a.listen(ctx, path)
	if err != nil {
		return err
	}
	return server.Wrap(h, a.log).Run(ctx, l)
}

func labels(tags map[string]string) []string {
	var out []string
	for k, v := range tags {
		out = append(out, k+"="+v)
	}
	return out
}
