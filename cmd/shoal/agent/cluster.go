package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	mobynet "github.com/moby/moby/api/types/network"
	"github.com/opencontainers/go-digest"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/client"
	"github.com/shoal-engine/shoal/api/server"
	"github.com/shoal-engine/shoal/cluster"
	"github.com/shoal-engine/shoal/cluster/access"
	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/cluster/membership"
	"github.com/shoal-engine/shoal/discovery"
	"github.com/shoal-engine/shoal/node/hostfiles"
	"github.com/shoal-engine/shoal/node/network"
	"github.com/shoal-engine/shoal/transfer"
	"github.com/shoal-engine/shoal/transfer/p2p"
)

// apiProtocol carries Docker's API to a node's own engine, over the control host.
const apiProtocol = "/shoal/api/1"

// buildCluster makes the two hosts and this node's part in a cluster, if it gets
// into one.
func (a *Agent) buildCluster() (err error) {
	allow := func(peerID, protocol string) bool { return a.cluster.Allow(peerID, protocol) }
	if a.control, err = a.host(a.cfg.Ports.Control, allow, false); err != nil {
		return fmt.Errorf("listen to other nodes, setting ports.control: %w", err)
	}
	if a.bulk, err = a.host(a.cfg.Ports.Bulk, allow, true); err != nil {
		return fmt.Errorf("listen to other nodes, setting ports.bulk: %w", err)
	}
	pool, err := netip.ParsePrefix(a.cfg.Network.Pool)
	if err != nil {
		return err
	}
	a.cluster = cluster.New(cluster.Config{
		Dir: a.cfg.Data, Self: a.self(), Subnet: pool, Remote: a.remoteAddress(), Logger: a.log,
		Wire: a.control, Bulk: bulkWire{a.bulk, a.limits}, Members: a.gossip,
		Local: peer{a.node, a.callHandler(a.node), nil}, Peer: a.peerEngines(), Volumes: volumes{a.node}, Containers: containers{a.node}, PackFiles: hostfiles.Pack,
		HostUp: hostUp, TakenPorts: a.takenPorts, Routed: a.network.Routed, CheckParent: a.network.CheckParent, Tell: a.node.Tell, OnChange: a.changed,
	})
	a.front = newFront(a.clusterHandler(), a.cluster.Reader())
	a.policy = access.New(func() catalog.View { return a.cluster.Reader().View() }, a.images)
	a.peers.now.Store(transfer.NewPeers(transfer.PeersConfig{
		Self: a.id, Dial: a.dialBulk,
		Locator: locator{a.front, func(ctx context.Context) error { return a.cluster.Store().Sync(ctx) }},
		Members: a.members, Allow: a.mayServe, Chunks: filepath.Join(a.cfg.Data, "chunks"),
		Logger: a.log, OnFetched: a.fetched, OnBytes: a.sources.count,
		OnWrongBytes: func(peer string, d digest.Digest, proven bool) {
			a.log.Error("a peer sent bytes that are not the blob's", "node", a.nodeName(peer), "digest", d, "proven", proven)
		},
	}))
	return nil
}

// dialBulk opens a stream for blobs to another node.
func (a *Agent) dialBulk(ctx context.Context, id string) (net.Conn, error) {
	conn, err := a.bulk.Dial(ctx, id, transfer.Protocol)
	if err != nil {
		return nil, err
	}
	return a.limits.Conn(conn), nil
}

func (a *Agent) host(port uint16, allow func(peerID, protocol string) bool, background bool) (*p2p.Host, error) {
	return p2p.New(p2p.Config{Key: a.key, Listen: []string{a.address(port)}, Allow: allow, Background: background, Logger: a.log})
}

func (a *Agent) address(port uint16) string {
	return net.JoinHostPort(a.cfg.Advertise, fmt.Sprint(port))
}

// self is what this node says about itself.
func (a *Agent) self() catalog.Node {
	n := catalog.Node{
		ID: a.id, Name: a.cfg.Name, Host: netip.MustParseAddr(a.cfg.Advertise), // validated with the configuration
		Control: a.control.Addrs(), Bulk: a.bulk.Addrs(), Gossip: a.address(a.cfg.Ports.Gossip),
		OS: runtime.GOOS, Arch: runtime.GOARCH, CPUs: runtime.NumCPU(), Tags: a.cfg.Tags, Version: a.version,
		Subnet: a.network.Info().Subnet, Addresses: hostAddresses(), KeepsClients: a.network.Info().KeepsClients,
	}
	if a.tunnel != nil {
		n.WireGuard = a.cfg.Ports.WireGuard
	}
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err == nil {
		n.Memory = int64(info.Totalram) * int64(info.Unit)
	}
	return n
}

// maxAddresses bounds what others are told of a host's addresses.
const maxAddresses = 64

// hostAddresses are the addresses of this host that others may see it come from.
func hostAddresses() []netip.Addr {
	own, err := net.InterfaceAddrs()
	if err != nil {
		return nil // the cluster knows the one that matters
	}
	var out []netip.Addr
	for _, a := range own {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().Is4() && !p.Addr().IsLoopback() && len(out) < maxAddresses {
			out = append(out, p.Addr())
		}
	}
	return out
}

// shownHost is what the cluster says about this node.
func (a *Agent) shownHost() server.Host {
	n, _ := a.front.View().Node(a.id) // it is a member when it is asked by one
	return cluster.ShownHost(n)
}

func (a *Agent) gossip(key []byte) (cluster.Members, error) {
	return membership.New(membership.Config{
		ID: a.id, Name: a.cfg.Name, Bind: a.address(a.cfg.Ports.Gossip), Key: key, Logger: a.log,
	})
}

// awaitCluster is for containers that are about to start: when a host boots, that may be before it
// is in its cluster again.
func (a *Agent) awaitCluster(ctx context.Context) error {
	select {
	case <-a.known():
	case <-time.After(joinTime):
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return nil
}

// fetchFiles gets files of another host for a container that is about to start.
func (a *Agent) fetchFiles(ctx context.Context, node, path string) ([]byte, error) {
	if err := a.awaitCluster(ctx); err != nil {
		return nil, err
	}
	return a.cluster.HostFiles(ctx, node, path)
}

// elsewhere says whether another host has a container.
func (a *Agent) elsewhere(ctx context.Context, ref string) bool {
	return a.cluster.HasContainer(ctx, ref)
}

// takenPorts are the ports that other programs of this host have.
func (a *Agent) takenPorts(ports []catalog.Port) []catalog.Port {
	return slices.DeleteFunc(slices.Clone(ports), func(p catalog.Port) bool {
		return !a.network.Taken(network.Publish{HostPort: p.HostPort, ContainerPort: p.ContainerPort, Proto: mobynet.IPProtocol(p.Proto)})
	})
}

// hostUp asks a host's kernel: it refuses connections to an agent that isn't there, and
// accepts them for one that hangs.
func hostUp(ctx context.Context, n catalog.Node) bool {
	for _, at := range addrPorts(n.Control) {
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", at.String())
		if err == nil {
			conn.Close()
		}
		if err == nil || errors.Is(err, unix.ECONNREFUSED) {
			return true
		}
	}
	return false
}

// peerSilence is how long a node that owes an answer may be silent.
const peerSilence = 1200 * time.Millisecond

// peer is a node as the cluster's router reaches it.
type peer struct {
	api.Engine
	http.Handler
	transport http.RoundTripper // nil for this node
}

// peerEngines gives the engines of other nodes; each keeps its connections.
func (a *Agent) peerEngines() func(context.Context, string) (cluster.Peer, error) {
	var mu sync.Mutex
	peers := map[string]peer{}
	return func(_ context.Context, id string) (cluster.Peer, error) {
		mu.Lock()
		defer mu.Unlock()
		if p, ok := peers[id]; ok {
			return p, nil
		}
		c := client.New(client.Config{
			Dial:      func(ctx context.Context) (net.Conn, error) { return a.control.Dial(ctx, id, apiProtocol) },
			UserAgent: "shoal/" + a.version, Silence: peerSilence,
		})
		peers[id] = peer{c, server.Proxy(c.Transport()), c.Transport()}
		return peers[id], nil
	}
}

// runCluster serves other nodes and takes part in a cluster, until ctx ends.
func (a *Agent) runCluster(ctx context.Context) error {
	calls, err := a.control.Listen(apiProtocol)
	if err != nil {
		return fmt.Errorf("serve other nodes' calls: %w", err)
	}
	blobs, err := a.bulk.Listen(transfer.Protocol)
	if err != nil {
		return fmt.Errorf("serve blobs: %w", err)
	}
	blobs = a.limits.Listener(blobs)
	g, ctx := errgroup.WithContext(ctx)
	a.member = newTasks(ctx)
	g.Go(func() error { return server.Wrap(a.peerHandler(), a.log).Run(ctx, calls) })
	peers := a.peers.now.Load()
	a.images.OnChange(func(string, string, string) { peers.Changed() })
	g.Go(func() error { return peers.Serve(ctx, blobs, a.images.Content()) })
	g.Go(func() error { peers.Prepare(ctx, a.images.Content()); return nil })
	g.Go(func() error { return access.Follow(ctx, a.front, peers.Review) })
	g.Go(func() error { return a.cluster.Run(ctx) })
	g.Go(func() error { a.cluster.KeepBackups(ctx, filepath.Join(a.cfg.Data, "backups")); return nil })
	err = g.Wait()
	a.member.stop()
	return err
}

// changed makes the host fit for the cluster it has come into, or for none.
func (a *Agent) changed(member bool) {
	a.member.stop()
	a.front.show(a.clusterHandler(), a.cluster.Reader())
	defer a.joined.Do(func() { close(a.ready) })
	if !member {
		a.member.start(func(ctx context.Context) {
			if err := (hostNetwork{a.network, a.tunnel}).leave(ctx); err != nil {
				a.log.Warn("ports here still lead to the cluster's containers", "err", err)
			}
		})
		return
	}
	// At once: the first container may come before the network is set up, and needs its image.
	applyPeers(&plan{}, planFor(a.cluster.Reader().View(), a.id), a.bulk)
	a.member.start(func(ctx context.Context) {
		if err := a.useSlice(ctx); err != nil {
			a.log.Error("containers here can't be reached from other nodes", "err", err)
		}
		if err := follow(ctx, a.cluster.Reader(), a.id, hostNetwork{a.network, a.tunnel}, a.bulk, a.log); err != nil {
			a.log.Error("the host does not follow the cluster any more", "err", err)
		}
	})
}

// useSlice gives containers addresses of the slice that the catalog leased this node.
func (a *Agent) useSlice(ctx context.Context) error {
	self, ok := a.cluster.Reader().View().Node(a.id)
	if !ok || !self.Subnet.IsValid() {
		return fmt.Errorf("the catalog leases this node no addresses")
	}
	pool, err := netip.ParsePrefix(a.cfg.Network.Pool)
	if err != nil {
		return err
	}
	if !pool.Contains(self.Subnet.Addr()) {
		return fmt.Errorf("the cluster's addresses, such as %s, are not in this node's network.pool %s: set it to the pool the cluster was made with", self.Subnet, pool)
	}
	before := a.network.Info().Gateway
	if err := a.network.SetSubnet(ctx, self.Subnet, pool); err != nil {
		return err
	}
	if a.network.Info().Gateway == before {
		return nil // names are served there already
	}
	select {
	case a.gateway <- a.network.Info().Gateway:
	case <-ctx.Done():
	}
	return nil
}

// clusterHandler serves the engine there is now, with Shoal's own words.
func (a *Agent) clusterHandler() http.Handler {
	mux := http.NewServeMux()
	look := discovery.Handler(a.cluster.Reader(), a.log)
	for _, path := range []string{"resolve", "watch", "catalog"} {
		mux.Handle("/shoal/v1/"+path, look)
	}
	mux.HandleFunc("POST /shoal/v1/images/verify", a.serveVerify)
	mux.Handle("/shoal/", a.cluster.Handler())
	return server.New(server.Config{Engine: a.cluster.Engine(), Logger: a.log, Version: a.version, Extra: mux, Builds: a.builder})
}

// fetched logs a blob's journey.
func (a *Agent) fetched(d digest.Digest, size int64, byPeer map[string]int64, took time.Duration) {
	a.sources.add(d, byPeer)
	from := make([]string, 0, len(byPeer)+1)
	other := size // a registry's, or this node's own
	for id, n := range byPeer {
		other -= n
		from = append(from, fmt.Sprintf("%s:%d", a.nodeName(id), n))
	}
	slices.Sort(from)
	if other > 0 {
		from = append(from, fmt.Sprintf("no node:%d", other))
	}
	a.log.Info("blob fetched", "digest", d.Encoded()[:12], "bytes", size, "took", took, "from", strings.Join(from, ","))
}

// nodeName is what people call a node.
func (a *Agent) nodeName(id string) string {
	if n, ok := a.front.View().Node(id); ok {
		return n.Name
	}
	return id
}
