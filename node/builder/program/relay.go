package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"sync/atomic"

	"github.com/containerd/containerd/v2/defaults"
	controlapi "github.com/moby/buildkit/api/services/control"
	"github.com/opencontainers/go-digest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/shoal-engine/shoal/node/builder/placement"
)

const (
	// relayedHeader marks calls that another builder has passed on: they never travel twice.
	relayedHeader = "shoal-relayed"
	// buildingOn begins the line of progress that names a relayed build's node.
	buildingOn = "Building on "
)

// opaque is any message: protobuf keeps the fields that it doesn't know.
type opaque = emptypb.Empty

// remote is the builder of another node. Clients connect before they say what they build, so the
// builder that they asked stays between them and this one.
type remote struct {
	placement.Node
	conn *grpc.ClientConn
}

// reach connects to a node's builder, which starts if need be.
func (b *builder) reach(ctx context.Context, node placement.Node) (*remote, error) {
	raw, err := b.upgrade(ctx, node, "grpc", nil)
	if err != nil {
		return nil, err
	}
	var used atomic.Bool
	conn, err := grpc.NewClient("passthrough:///builder", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(defaults.DefaultMaxRecvMsgSize)),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			if used.Swap(true) {
				return nil, net.ErrClosed // the build ended with its connection
			}
			return raw, nil
		}))
	if err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	conn.Connect()
	return &remote{node, conn}, nil
}

// upgrade opens a connection to a node's builder, through both agents.
func (b *builder) upgrade(ctx context.Context, node placement.Node, path string, head http.Header) (net.Conn, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+registryHost+"/nodes/"+node.ID+"/"+path, nil)
	if err != nil {
		return nil, err
	}
	maps.Copy(r.Header, head)
	r.Header.Set("Connection", "Upgrade")
	r.Header.Set("Upgrade", "h2c")
	conn, err := (&net.Dialer{}).DialContext(ctx, "unix", b.engineSocket)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if err := r.Write(conn); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	in := bufio.NewReader(conn)
	res, err := http.ReadResponse(in, r)
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusSwitchingProtocols {
		return nil, errors.Join(refusal("reach the builder of "+node.Name, res), conn.Close())
	}
	return buffered{conn, in}, nil
}

type buffered struct {
	net.Conn
	in *bufio.Reader
}

func (b buffered) Read(p []byte) (int, error) { return b.in.Read(p) }

// onward gives an outgoing call the metadata of the incoming one.
func onward(ctx context.Context) context.Context {
	md, _ := metadata.FromIncomingContext(ctx)
	return metadata.NewOutgoingContext(ctx, metadata.Join(md, metadata.Pairs(relayedHeader, "1")))
}

// relay has another builder answer a call, with the sessions that the call names.
func (b *builder) relay(ctx context.Context, to *remote, method string, req any) (any, error) {
	for _, id := range sessionsOf(req) {
		if err := b.lendSession(ctx, to.Node, id); err != nil {
			return nil, err
		}
	}
	res := &opaque{}
	return res, to.explain(to.conn.Invoke(onward(ctx), method, req, res))
}

func (r *remote) explain(err error) error {
	if status.Code(err) == codes.Unavailable {
		return fmt.Errorf("lost the builder of %s: build again: %w", r.Name, err)
	}
	return err
}

// relayStream has the other end of a connection answer a streaming call.
func relayStream(from grpc.ServerStream, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithCancel(onward(from.Context()))
	defer cancel()
	method, _ := grpc.MethodFromServerStream(from)
	to, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}
	go func() {
		if copyMessages(to.SendMsg, from.RecvMsg) != nil {
			cancel()
			return
		}
		_ = to.CloseSend() // never fails
	}()
	return copyMessages(from.SendMsg, to.RecvMsg)
}

func copyMessages(send, receive func(any) error) error {
	for {
		m := &opaque{}
		err := receive(m)
		if err == nil {
			err = send(m)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// progress streams the progress of a build from the node that runs it.
func (b *builder) progress(srv any, s grpc.ServerStream, next grpc.StreamHandler) error {
	var r controlapi.StatusRequest
	if err := s.RecvMsg(&r); err != nil {
		return err
	}
	to, err := b.routes.find(s.Context(), r.Ref)
	if err != nil {
		return nil //nolint:nilerr // the build itself says what is wrong
	}
	s = &replayed{s, &r}
	if to == nil {
		return next(srv, s)
	}
	now := timestamppb.Now()
	line := &controlapi.Vertex{Digest: digest.FromString(r.Ref).String(), Name: buildingOn + to.Name, Started: now, Completed: now}
	if err := s.SendMsg(&controlapi.StatusResponse{Vertexes: []*controlapi.Vertex{line}}); err != nil {
		return err
	}
	return to.explain(relayStream(s, to.conn))
}

// replayed is a stream whose only request was read already.
type replayed struct {
	grpc.ServerStream
	request proto.Message
}

// RecvMsg implements grpc.ServerStream.
func (r *replayed) RecvMsg(m any) error {
	if r.request == nil {
		return io.EOF
	}
	raw, err := proto.Marshal(r.request)
	r.request = nil
	return errors.Join(err, proto.Unmarshal(raw, m.(proto.Message)))
}
