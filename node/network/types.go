package network

import (
	"net"
	"net/netip"

	"github.com/shoal-engine/shoal/node/network/overlay"
	"github.com/shoal-engine/shoal/node/network/ports"
)

// Request asks for a container's place in its networks.
type Request struct {
	ContainerID string
	Networks    []Attachment // without any, it has a loopback only
}

// Attachment asks for a container's part in one network.
type Attachment struct {
	Network  string           // its ID; empty is the default network
	Address  netip.Addr       // the address it shall have there, if valid
	Address6 netip.Addr       // likewise, in a network with IPv6
	MAC      net.HardwareAddr // a fixed hardware address, if set
	// LinkLocal are IPv4 addresses that it has besides, in 169.254.0.0/16.
	LinkLocal []netip.Addr
}

// Publish makes a container's port answer on the host.
type Publish = ports.Publish

// Forward makes a port of this host lead to a container on another one.
type Forward = ports.Forward

// Sandbox is a container's place in its networks, also after a restart of the agent.
type Sandbox struct {
	ID        string
	NetnsPath string // pinned network namespace
	Endpoints []Endpoint
	DNS       []netip.Addr
	Outside   bool      // one of its networks leads elsewhere, and so can published ports
	Ports     []Publish // with the ports chosen
}

// Endpoint is a container's part in one network.
type Endpoint struct {
	ID, NetworkID string
	Address       netip.Prefix
	Gateway       netip.Addr
	Address6      netip.Prefix // invalid in a network without IPv6
	Gateway6      netip.Addr
	MAC           net.HardwareAddr
}

// In finds the endpoint in a network. Where there is none, it has an ID at most, as Docker
// shows it of containers without a network.
func (s Sandbox) In(networkID string) Endpoint {
	for _, e := range s.Endpoints {
		if e.NetworkID == networkID {
			return e
		}
	}
	return Endpoint{ID: s.ID}
}

// Route is another node's slice of the container network.
type Route = overlay.Route

// Info describes the default network of this host.
type Info struct {
	ID, Bridge string
	Subnet     netip.Prefix
	Gateway    netip.Addr
	MTU        int
	// KeepsClients is Config's.
	KeepsClients bool
	// Lacks is what the host's kernel hasn't, so that containers can't have networks of their
	// own; nil if they can.
	Lacks error
	// Alone is why containers reach those of other hosts only through published ports; nil if
	// they reach them.
	Alone error
}
