package main

import (
	"context"
	"log"

	controlapi "github.com/moby/buildkit/api/services/control"
	"github.com/moby/buildkit/client/buildid"
	gatewayapi "github.com/moby/buildkit/frontend/gateway/pb"
	"github.com/moby/buildkit/solver/pb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// call makes of BuildKit's calls ones that concern all hosts of the cluster.
func (b *builder) call(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	switch r := req.(type) {
	case *controlapi.SolveRequest:
		return b.solve(ctx, r, next)
	case *gatewayapi.PingRequest: // clients wait 15 s for it, and another node's builder may take longer to start
		return &gatewayapi.PongResponse{FrontendAPICaps: gatewayapi.Caps.All(), LLBCaps: pb.Caps.All()}, nil
	case *controlapi.DiskUsageRequest:
		res, err := next(ctx, r)
		if err == nil && !alone(ctx) {
			usage := res.(*controlapi.DiskUsageResponse)
			usage.Record = append(usage.Record, b.cluster.records(ctx, "usage", r)...)
		}
		return res, err
	}
	to, err := b.routes.find(ctx, buildid.FromIncomingContext(ctx))
	if err != nil {
		return nil, err
	}
	if to != nil {
		return b.relay(ctx, to, info.FullMethod, req)
	}
	return next(ctx, req)
}

// solve relays a build to its node, or runs it with what all hosts have built and tells them of it.
func (b *builder) solve(ctx context.Context, r *controlapi.SolveRequest, next grpc.UnaryHandler) (any, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	b.mu.Lock()
	b.running[r.Ref] = cancel
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		delete(b.running, r.Ref)
	}()
	route, end := b.routes.begin(r.Ref)
	defer end()
	if route.to, route.err = b.place(ctx, r); route.to == nil && route.err == nil {
		b.cluster.ask(ctx) // before other calls go on: BuildKit lets them wait for three seconds only
	}
	close(route.decided)
	if route.err != nil {
		return nil, route.err
	}
	if route.to != nil {
		defer b.catchUp(ctx) // the client may run the image at once
		return b.relay(ctx, route.to, controlapi.Control_Solve_FullMethodName, r)
	}
	defer b.builds.begin(r)()
	defer b.tellKeys()
	return next(ctx, r)
}

func (b *builder) tellKeys() {
	b.telling.Lock()
	defer b.telling.Unlock()
	if err := writeKeys(b.root, b.cache); err != nil {
		log.Println("other hosts may do again what was built here:", err)
	}
}

// stream is call for calls that answer bit by bit.
func (b *builder) stream(srv any, s grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	switch info.FullMethod {
	case controlapi.Control_Prune_FullMethodName:
		return b.pruneAll(srv, s, next)
	case controlapi.Control_Status_FullMethodName:
		return b.progress(srv, s, next)
	case controlapi.Control_Session_FullMethodName:
		md, _ := metadata.FromIncomingContext(s.Context())
		defer b.noteSession(md)()
	}
	to, err := b.routes.find(s.Context(), buildid.FromIncomingContext(s.Context()))
	if err != nil {
		return err
	}
	if to != nil {
		return to.explain(relayStream(s, to.conn))
	}
	return next(srv, s)
}

// pruneAll prunes here, then on the other hosts.
func (b *builder) pruneAll(srv any, s grpc.ServerStream, next grpc.StreamHandler) error {
	asked := &asked{ServerStream: s}
	err := next(srv, asked)
	b.tellKeys()
	if err != nil || alone(s.Context()) {
		return err
	}
	for _, r := range b.cluster.records(s.Context(), "prune", asked.request) {
		if err := s.SendMsg(r); err != nil {
			return err
		}
	}
	return nil
}

// asked remembers what was asked for.
type asked struct {
	grpc.ServerStream
	request *controlapi.PruneRequest
}

// RecvMsg implements grpc.ServerStream.
func (a *asked) RecvMsg(m any) error {
	a.request, _ = m.(*controlapi.PruneRequest)
	return a.ServerStream.RecvMsg(m)
}
