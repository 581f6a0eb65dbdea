package cluster

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/cluster/catalog"
)

const (
	// routesProtocol asks a node which subnets its host has routes to.
	routesProtocol = "/shoal/routes/1"
	// routesLimit bounds how long a new network waits for the answers.
	routesLimit = time.Second
	// maxRoutes bounds an answer, and what a command lists to avoid.
	maxRoutes = 8192
)

// routeQuestion asks for a host's IPv4 routes, or for all.
type routeQuestion struct{ IPv6 bool }

func (routeQuestion) limit() int { return 1 << 10 }

// routeList is the answer.
type routeList []netip.Prefix

func (routeList) limit() int { return 64 * maxRoutes }

// widest drops duplicates, and the narrowest routes if there are too many.
func widest(routes []netip.Prefix) routeList {
	routes = slices.Compact(slices.SortedFunc(slices.Values(routes), func(a, b netip.Prefix) int { return cmp.Or(a.Bits()-b.Bits(), a.Compare(b)) }))
	return routes[:min(len(routes), maxRoutes)]
}

// serveRoutes answers other nodes until ctx ends.
func (s *session) serveRoutes(ctx context.Context) error {
	l, err := s.cfg.Wire.Listen(routesProtocol)
	if err != nil {
		return fmt.Errorf("listen for questions about routes: %w", err)
	}
	return answer(ctx, l, routesLimit, func(_ context.Context, conn net.Conn) {
		var q routeQuestion
		if readFrame(conn, &q) == nil {
			_ = writeFrame(conn, widest(s.cfg.Routed(q.IPv6))) // who asked may be gone
		}
	})
}

// allRoutes are the routes of all hosts that answer. Older versions don't.
func (s *session) allRoutes(ctx context.Context, ipv6 bool) []netip.Prefix {
	ctx, cancel := context.WithTimeout(ctx, routesLimit)
	defer cancel()
	nodes := s.router.alive(s.live.View())
	answers := make([]routeList, len(nodes))
	var asking sync.WaitGroup
	for i, n := range nodes {
		if n.ID == s.cfg.Self.ID {
			continue
		}
		asking.Go(func() {
			if err := ask(ctx, s.cfg.Wire, n.ID, routesProtocol, routeQuestion{ipv6}, &answers[i]); err != nil {
				s.log.Info("a node doesn't tell its routes; the new network may overlap one", "node", n.Name, "err", err)
			}
		})
	}
	own := s.cfg.Routed(ipv6)
	asking.Wait()
	return append(slices.Concat(answers...), own...)
}

// withSubnets is the command that makes a network with the addresses that a request asks for.
func (r *Router) withSubnets(ctx context.Context, n catalog.Network, o network.CreateRequest) (catalog.Command, error) {
	v4, v6, err := listing.Subnets(o)
	if err != nil {
		return nil, err
	}
	n.Subnet, n.Range, n.Gateway = v4.Subnet, v4.IPRange, v4.Gateway
	var routes []netip.Prefix
	if !n.Subnet.IsValid() || v6 != nil {
		routes = r.routed(ctx, v6 != nil)
	}
	avoid := slices.DeleteFunc(append(surroundings(r.reader.View()), routes...), func(p netip.Prefix) bool { return !catalog.InPools(p) })
	create := catalog.CreateNetwork{Network: n, Avoid: widest(avoid)}
	switch {
	case v6 == nil && n.OnParent():
		return catalog.CreateExtendedNetwork{CreateNetwork: create}, nil
	case v6 == nil:
		return create, nil // all versions know it
	}
	six := catalog.Network{Subnet: cmp.Or(v6.Subnet, uniqueLocal()), Range: v6.IPRange, Gateway: v6.Gateway}
	// An unused part of a host's prefix is fine. A bridge with all of it would cut the host off.
	hidden := slices.IndexFunc(routes, func(p netip.Prefix) bool { return six.Subnet.Overlaps(p) && six.Subnet.Bits() <= p.Bits() })
	if hidden >= 0 && !n.OnParent() {
		return nil, fmt.Errorf("%w: a host uses %s; choose another subnet", catalog.ErrOverlap, routes[hidden])
	}
	return catalog.CreateExtendedNetwork{CreateNetwork: create, IPv6: &six}, nil
}

// uniqueLocal is a random IPv6 subnet, as RFC 4193 describes it.
func uniqueLocal() netip.Prefix {
	a := [16]byte{0xfd}
	_, _ = rand.Read(a[1:6]) // never fails
	return netip.PrefixFrom(netip.AddrFrom16(a), 64)
}
