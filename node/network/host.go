package network

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"log/slog"
	"net/netip"
	"regexp"
	"time"

	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/forwarding"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/ports"
	"github.com/shoal-engine/shoal/node/network/rules"
	"github.com/shoal-engine/shoal/node/network/statefile"
)

// Config shapes a Host.
type Config struct {
	Root string // directory of state; made if missing
	// RunDir is the directory of pinned namespaces, used by nothing else, on a file system
	// that a reboot empties.
	RunDir string
	// Scope tells the links and tables of agents in one network namespace apart: 1 to 8
	// lower-case letters and digits. See Scope.
	Scope string
	// Subnet is this node's slice of the container network until SetSubnet gives another,
	// which is remembered over restarts. If it isn't valid, Connect waits for SetSubnet.
	Subnet netip.Prefix
	// ClusterSubnet is what the slices of all nodes lie in; if it isn't valid, Subnet.
	ClusterSubnet netip.Prefix
	// MTU of the underlay in bytes; 0: that of the link to the peers or of the default
	// route. Containers get 50 less once there is an overlay.
	MTU int
	// DNS is what containers shall ask for names; if empty, the gateway.
	DNS []netip.Addr
	// Host is the address under which peers know this node. If it isn't valid, VXLAN
	// packets leave with the address the route to each peer suggests.
	Host netip.Addr
	// Under is the link that peers' packets come over, those of others are dropped; "": any.
	Under string
	// Control is where this node listens to others. Containers can't talk to it.
	Control []netip.AddrPort
	// Own are ports of the loopback device at which the agent itself answers. A container that
	// publishes one on every address gets it on the others.
	Own []Publish
	// VXLANPort is the UDP port of the overlay, the same on all nodes; 0: 4789.
	VXLANPort uint16
	// VNI tells overlays on one port apart, the same on all nodes, below 2^24; 0: 21320.
	VNI uint32
	// KeepsClients has clients who come through other nodes answered by the way they came, so that
	// containers see their addresses. See the function of this name.
	KeepsClients bool
	// Pool is how many namespaces wait ready for Connect; 0: 3, negative: none. One costs
	// about 100 KiB of kernel memory and saves a start several milliseconds.
	Pool int
	// Netns is the path of the network namespace to work in; "": the process's own.
	Netns  string
	Logger *slog.Logger
}

// own are the keys of Own.
func (c Config) own() []ports.Key {
	var keys []ports.Key
	for _, p := range c.Own {
		keys = append(keys, p.Key())
	}
	return keys
}

var scopeSyntax = regexp.MustCompile(`^[a-z0-9]{1,8}$`)

// complete checks the settings and chooses those that are left out.
func (c *Config) complete() error {
	if !scopeSyntax.MatchString(c.Scope) {
		return api.InvalidArgument("network scope %q: 1 to 8 lower-case letters and digits", c.Scope)
	}
	if c.VNI >= 1<<24 {
		return api.InvalidArgument("network VNI %d is too big", c.VNI)
	}
	if c.Root == "" || c.RunDir == "" {
		return api.InvalidArgument("network: root and run directory are needed")
	}
	if c.VXLANPort == 0 {
		c.VXLANPort = 4789
	}
	if c.VNI == 0 {
		c.VNI = 21320 // any number that others seldom take; they start at 1 and at 4096
	}
	if c.Pool == 0 {
		c.Pool = 3
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return nil
}

// Host connects the containers of one host. All methods are safe for concurrent use.
type Host struct {
	containers
	leftovers []string // state files that are of no use
}

// New reads the state of an earlier Host of the same Root. It changes nothing on the host.
func New(cfg Config) (*Host, error) {
	if err := cfg.complete(); err != nil {
		return nil, err
	}
	ns, err := namespace.Open(cfg.Netns)
	if err != nil {
		return nil, err
	}
	files, scope := statefile.Dir(cfg.Root), links.Scope(cfg.Scope)
	h := &Host{containers: containers{fabric: fabric{
		cfg: cfg, log: cfg.Logger, scope: scope, files: files, ns: ns, status: newStatus(),
		records:    records{files: files, byID: map[string]record{}},
		main:       slice{id: defaultID(cfg.Scope)},
		users:      userNetworks{told: make(chan struct{})},
		pool:       links.NewPool(cfg.RunDir, scope, cfg.Logger),
		table:      rules.New(ns, "shoal-"+cfg.Scope),
		forwarding: forwarding.New(ns, files, scope.Bridge()),
		firewall:   forwarding.NewFirewall(ns, scope, unix.AF_INET, cfg.Logger),
		firewall6:  forwarding.NewFirewall(ns, scope, unix.AF_INET6, cfg.Logger),
	}}}
	h.main.records = &h.records
	h.ports = ports.New(ns, cfg.own(), h.records.publishing, cfg.Logger)
	if err := h.load(); err != nil {
		ns.Close()
		return nil, err
	}
	return h, nil
}

// load finds the containers of an earlier Host that still have their namespace, and what it was told.
func (h *Host) load() error {
	h.files.Clean() // now, while nobody writes
	l := statefile.Read[lease](h.files, "subnet.json")
	if !l.fits(h.cfg.ClusterSubnet) {
		l = newLease(h.cfg.Subnet, h.cfg.ClusterSubnet)
	}
	if l.Subnet.IsValid() {
		if err := h.main.use(l, statefile.Read[cursor](h.files, "ipam.json")); err != nil {
			return err
		}
	}
	var err error
	h.leftovers, err = h.records.load(func(r record) error {
		if !namespace.Pinned(h.pool.Path(r.Netns)) {
			return errGone
		}
		return h.main.reserve(r)
	}, h.log)
	if err != nil {
		return err
	}
	h.told = statefile.Read[told](h.files, "overlay.json") // what can't be read comes again soon
	h.told.check(l.Subnet)
	h.users.set(h.told.Networks, h.records.inhabited)
	return nil
}

// Run sets the network up, if Setup hasn't, and keeps namespaces ready for Connect until
// ctx ends. If the host doesn't allow a bridge it says so in the log and goes on: containers
// without network still work. Its end leaves containers and their traffic alone.
func (h *Host) Run(ctx context.Context) error {
	select {
	case <-h.status.ready:
	default:
		if err := h.Setup(ctx); err != nil && ctx.Err() == nil {
			h.log.Error("containers get no network of their own", "err", err)
		}
	}
	defer h.pool.Drop()
	h.pool.WantRefill()
	check := time.NewTicker(checkInterval)
	defer check.Stop()
	firewall, unwatch := h.firewall.Watch()
	defer unwatch()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-h.pool.Refill():
			if h.Degraded() == nil {
				h.pool.Fill(ctx, h.cfg.Pool)
				// After a container has got an address: it doesn't wait for that.
				h.warn("the next address is not saved", h.files.Write("ipam.json", h.main.cursor()))
			}
		case <-check.C:
			h.repair(ctx)
		case <-firewall:
			h.repair(ctx)
		}
	}
}

// checkInterval is how long containers may be cut off after somebody else on the host has
// flushed all nftables rules or deleted the bridge.
const checkInterval = 10 * time.Second

// Degraded is why containers can't be connected to the bridge; nil if they can.
func (h *Host) Degraded() error { return h.status.Degraded() }

// Info implements node.Networker.
func (h *Host) Info() Info {
	l := h.main.current()
	_, lacks := h.status.get()
	h.mu.Lock()
	alone := h.alone
	h.mu.Unlock()
	return Info{
		ID: h.main.id, Bridge: h.scope.Bridge(), Subnet: l.Subnet, Gateway: l.gateway(), MTU: h.main.device().mtu,
		KeepsClients: h.cfg.KeepsClients, Lacks: lacks, Alone: alone,
	}
}

// defaultID is the default network's ID, the same for every agent of a Root.
func defaultID(scope string) string {
	sum := sha256.Sum256([]byte("shoal bridge network " + scope))
	return hex.EncodeToString(sum[:])
}

// Close lets go of sockets and files. Containers and their traffic go on, but nothing
// guards their ports until a new Network takes over. Call it after Run has ended.
func (h *Host) Close() error {
	h.pool.Drop()
	h.kernel.Lock()
	defer h.kernel.Unlock()
	h.ports.Close()
	if h.nl != nil {
		h.nl.Close()
		h.nl = nil
	}
	h.ns.Close()
	return nil
}
