package main

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/containerd/containerd/v2/defaults"
	controlapi "github.com/moby/buildkit/api/services/control"
	gatewayapi "github.com/moby/buildkit/frontend/gateway/pb"
	"github.com/moby/buildkit/solver/pb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"

	"github.com/shoal-engine/shoal/node/builder/placement"
)

const (
	// sessionHeaders begins the names of the headers that describe a session.
	sessionHeaders = "X-Docker-Expose-Session-"
	// lendWithin bounds the wait for a client's session, and for the node that gets it.
	lendWithin = 30 * time.Second
)

// clientSession is a connection on which a client serves files, secrets and SSH agents.
type clientSession struct {
	head http.Header
	mu   sync.Mutex
	lent map[string]bool // by node: several builds may share a session
}

// noteSession remembers how a client opened a session, until end is called.
func (b *builder) noteSession(head map[string][]string) (end func()) {
	s := &clientSession{head: http.Header{}, lent: map[string]bool{}}
	for k, v := range head {
		if k = http.CanonicalHeaderKey(k); strings.HasPrefix(k, sessionHeaders) {
			s.head[k] = v
		}
	}
	id := s.head.Get(sessionHeaders + "Uuid")
	b.clients.LoadOrStore(id, s)
	return func() { b.clients.CompareAndDelete(id, s) }
}

// sessionsOf lists the sessions that a call needs. With bake, a build also reads contexts that it
// shares with other targets, and those of the targets that it is based on.
func sessionsOf(req any) (ids []string) {
	switch r := req.(type) {
	case *controlapi.SolveRequest:
		ids = append(ids, r.Session)
		for k, id := range r.FrontendAttrs {
			if strings.HasPrefix(k, "local-sessionid:") {
				ids = append(ids, id)
			}
		}
	case *gatewayapi.SolveRequest:
		for _, input := range r.FrontendInputs {
			for _, raw := range input.GetDef() {
				var op pb.Op
				if op.UnmarshalVT(raw) == nil {
					ids = append(ids, op.GetSource().GetAttrs()[pb.AttrLocalSessionID])
				}
			}
		}
	}
	return slices.DeleteFunc(ids, func(id string) bool { return id == "" })
}

// lendSession lets a node's builder call a client, for as long as the client's session lasts.
func (b *builder) lendSession(ctx context.Context, node placement.Node, id string) error {
	ctx, cancel := context.WithTimeout(ctx, lendWithin)
	defer cancel()
	client, err := b.sessions.Get(ctx, id, false)
	if err != nil {
		return err
	}
	noted, ok := b.clients.Load(id)
	if !ok {
		return nil // it has just ended: the build says so if it needs it
	}
	s := noted.(*clientSession)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lent[node.ID] {
		return nil
	}
	conn, err := b.upgrade(ctx, node, "session", s.head)
	if err != nil {
		return err
	}
	s.lent[node.ID] = true
	context.AfterFunc(client.Context(context.Background()), func() { _ = conn.Close() })
	proxy := grpc.NewServer(grpc.MaxRecvMsgSize(defaults.DefaultMaxRecvMsgSize),
		grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error { return relayStream(call, client.Conn()) }))
	go (&http2.Server{}).ServeConn(conn, &http2.ServeConnOpts{Handler: proxy}) //nolint:staticcheck // the connection is open already
	return nil
}
