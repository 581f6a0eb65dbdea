package agent

import (
	"context"
	"net/netip"

	"github.com/shoal-engine/shoal/cluster/catalog"
	"github.com/shoal-engine/shoal/node"
	"github.com/shoal-engine/shoal/node/network"
)

// claims asks the cluster what containers have that are about to start.
type claims struct{ agent *Agent }

// ClaimAddresses implements node.Claims.
func (c claims) ClaimAddresses(ctx context.Context, container string, in []network.Attachment) (map[string][]netip.Addr, error) {
	if err := c.agent.awaitCluster(ctx); err != nil {
		return nil, err
	}
	var joins []catalog.Join
	for _, n := range in {
		joins = append(joins, catalog.Joins(n.Network, n.Address, n.Address6)...)
	}
	return c.agent.cluster.ClaimAddresses(ctx, container, joins)
}

// ClaimPorts implements node.Claims.
func (c claims) ClaimPorts(ctx context.Context, container string, wanted []node.PortRange) ([]uint16, error) {
	if err := c.agent.awaitCluster(ctx); err != nil {
		return nil, err
	}
	ranges := make([]catalog.PortRange, len(wanted))
	for i, w := range wanted {
		p := catalog.Port{HostIP: w.HostIP, HostPort: w.HostPort, ContainerPort: w.ContainerPort, Proto: string(w.Proto)}
		if p.HostIP.IsValid() && p.HostIP.IsUnspecified() {
			p.HostIP = netip.Addr{} // everywhere
		}
		ranges[i] = catalog.PortRange{Port: p, Last: w.Last}
	}
	return c.agent.cluster.ClaimPorts(ctx, container, ranges)
}

// EndStart implements node.Claims.
func (c claims) EndStart(ctx context.Context, container string) error {
	return c.agent.cluster.EndStart(ctx, container)
}
