package network

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/overlay"
)

// Setup makes the host ready: the bridge, its address, the rules, and what an earlier
// Host left is adopted or cleaned. It may be called again, to repair or to retry. An
// error means that only containers without network can be connected; Connect then gives
// the same error for others. Info says whether that will stay so.
func (h *Host) Setup(ctx context.Context) error {
	h.kernel.Lock()
	defer h.kernel.Unlock()
	err := h.setup(ctx)
	var lacks error
	if err != nil && !errors.Is(err, errNoSubnet) && ctx.Err() == nil {
		lacks = lacking(Probe())
	}
	h.status.set(err, lacks)
	return err
}

var errNoSubnet = api.Unavailable("container network has no subnet yet")

func (h *Host) setup(ctx context.Context) error {
	if err := h.open(); err != nil {
		return err
	}
	h.clean()
	h.warn("devices of removed networks stay", h.cleanNetworks())
	if err := ctx.Err(); err != nil {
		return err
	}
	l := h.main.current()
	if !l.Subnet.IsValid() {
		return errNoSubnet
	}
	if err := h.syncDevices(); err != nil {
		return api.Unavailable("set up container network: %w", needsRights(err))
	}
	h.ports.SetResolver(l.gateway())
	h.ports.Settle(h.heard().Forwards)
	h.table.Forget()
	if err := h.syncForwarding(); err != nil {
		return api.Unavailable("set up container network: %w", needsRights(err))
	}
	if err := h.table.GuardBridges(h.scope.VXLANs()); err != nil {
		h.log.Warn("strangers on the link may send packets to containers in user-defined networks", "err", err)
	}
	if h.cfg.KeepsClients {
		h.warn("some connections through other nodes may hang", h.table.TellClientsApart(h.scope.VXLAN()))
	}
	h.warn("the host's firewall may stop container traffic", h.firewall.Open(h.nl))
	h.repairLinks()
	return nil
}

// open makes the directories and sockets. Caller holds kernel.
func (h *Host) open() error {
	for _, dir := range []string{h.cfg.Root, h.files.Path("endpoints"), h.cfg.RunDir} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return fmt.Errorf("make network directory: %w", err)
		}
	}
	if h.nl != nil {
		return nil
	}
	err := h.ns.Do(func() (err error) {
		h.nl, err = namespace.Netlink(unix.NETLINK_ROUTE, unix.NETLINK_NETFILTER)
		if errors.Is(err, unix.EPROTONOSUPPORT) { // without nftables there is still what to clean
			h.nl, err = namespace.Netlink(unix.NETLINK_ROUTE)
		}
		return err
	})
	h.pool.Use(h.nl, 0)
	return err
}

// clean removes what belongs to no container. Caller holds kernel.
func (h *Host) clean() {
	for _, name := range h.leftovers {
		h.warn("leftover network state stays", h.files.Remove(name))
	}
	h.leftovers = nil
	h.warn("leftover namespaces or links stay", h.pool.Clean(h.records.inUse))
}

// repair sets the network up again if it isn't there, or wasn't possible before, and follows
// changes of the host's firewall and links.
func (h *Host) repair(ctx context.Context) {
	before := h.Degraded()
	if before == nil && h.intact() {
		h.kernel.Lock()
		defer h.kernel.Unlock()
		h.warn("the host's firewall may stop container traffic", errors.Join(h.syncForwarding(), h.firewall.Open(h.nl)))
		if h.cfg.KeepsClients && h.heard().On {
			h.warn("clients of other nodes' ports may get no answer", overlay.RouteClients(h.nl, h.scope.VXLAN()))
		}
		return
	}
	if !h.main.current().Subnet.IsValid() {
		return
	}
	err := h.Setup(ctx)
	switch {
	case err == nil:
		h.log.Warn("container network was not as it should be and is set up again")
		h.pool.WantRefill()
	case ctx.Err() == nil && (before == nil || before.Error() != err.Error()):
		h.log.Error("containers get no network of their own", "err", err)
	}
}

// intact reports whether the bridges and the rules are there.
func (h *Host) intact() bool {
	h.kernel.Lock()
	defer h.kernel.Unlock()
	l, err := h.nl.LinkByName(h.scope.Bridge())
	if err != nil {
		return !links.NotFound(err)
	}
	for _, u := range h.users.list() {
		if index := u.device().index; index != 0 {
			if _, err := h.nl.LinkByIndex(index); links.NotFound(err) {
				return false
			}
		}
	}
	there, err := h.table.There()
	return l.Attrs().Flags&net.FlagUp != 0 && (there || err != nil)
}

// Teardown disconnects every container and removes links, rules, namespaces and state of
// this scope from the host, also what a crash left. Call it after Run has ended, or
// without Run; the Host is of no use afterwards but to Close.
func (h *Host) Teardown(ctx context.Context) error {
	h.kernel.Lock()
	err := h.open()
	h.kernel.Unlock()
	if err != nil {
		return err
	}
	h.pool.Drop()
	var errs []error
	for _, r := range h.records.list() {
		if err := ctx.Err(); err != nil {
			return errors.Join(append(errs, err)...)
		}
		unlock := h.ids.lock(r.ContainerID)
		errs = append(errs, h.disconnect(r.ContainerID))
		unlock()
	}
	h.kernel.Lock()
	defer h.kernel.Unlock()
	h.clean()
	h.users.set(nil, func(string) bool { return false })
	err = errors.Join(h.firewall.Close(), h.firewall6.Close(), h.forwarding.Stop(), h.forwarding.StopIPv6(h.nl),
		overlay.DropClients(h.nl), h.table.Remove(), h.cleanNetworks(),
		links.Delete(h.nl, h.scope.VXLAN()), links.Delete(h.nl, h.scope.Bridge()))
	if err != nil && lacking(Probe()) == nil { // else nothing of it was ever made
		errs = append(errs, err)
	}
	h.ports.Close()
	h.status.set(api.Unavailable("container network is torn down"), nil)
	// But forwarding.json, which goes when the links are as they were.
	for _, name := range []string{"endpoints", "subnet.json", "ipam.json", "overlay.json"} {
		errs = append(errs, h.files.Remove(name))
	}
	return errors.Join(errs...)
}
