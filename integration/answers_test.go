package integration

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/moby/moby/api/types/container"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/client"
)

// TestManyExecs: each of many execs through another node tells how it ended.
func TestManyExecs(t *testing.T) {
	c := name(t)
	ok(t, 1, "run", "-d", "--name", c, "-e", "constraint:node==node2", "busybox", "sleep", "1000")
	engine := client.New(client.Config{Dial: func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", shared.lab.Socket(1))
	}})
	defer engine.Close()
	ids := make([]string, 100)
	g, ctx := errgroup.WithContext(t.Context())
	g.SetLimit(16)
	for i := range ids {
		g.Go(func() error {
			made, err := engine.CreateExec(ctx, c, container.ExecCreateRequest{Cmd: []string{"sh", "-c", "exit 3"}, AttachStdout: true})
			if err != nil {
				return err
			}
			ids[i] = made.ID
			s, err := engine.StartExec(ctx, made.ID, api.ExecStartOptions{})
			if err != nil {
				return err
			}
			defer s.Close()
			_, err = io.Copy(io.Discard, s)
			return err
		})
	}
	require.NoError(t, g.Wait())
	for _, id := range ids {
		x, err := engine.InspectExec(t.Context(), id)
		require.NoError(t, err)
		require.NotNil(t, x.ExitCode)
		require.Equal(t, 3, *x.ExitCode)
	}
}

// TestHangingNode: calls to a node that hangs fail soon and say why.
func TestHangingNode(t *testing.T) {
	c := name(t)
	ok(t, 1, "run", "-d", "--name", c, "-e", "constraint:node==node3", "busybox", "sh", "-c", "echo hello; sleep 1000")
	within(t, 10*time.Second, "the output", func() bool { return ok(t, 1, "logs", c) == "hello" })
	require.NoError(t, shared.lab.Pause(3))
	t.Cleanup(func() { _ = shared.lab.Resume(3) })
	begin := time.Now()
	r := docker(t, 1, "logs", c)
	require.Less(t, time.Since(begin), 6*time.Second)
	require.Equal(t, 1, r.code)
	require.Contains(t, r.err, "node node3: no answer")
	require.NoError(t, shared.lab.Resume(3))
	within(t, time.Minute, "the node's return", func() bool { return docker(t, 1, "logs", c).out == "hello\n" })
	allReady(t, shared.lab)
}

// TestCutOffNodeRemoves: a node without a quorum removes its own containers and says so.
func TestCutOffNodeRemoves(t *testing.T) {
	c := name(t)
	id := ok(t, 1, "run", "-d", "--name", c, "-e", "constraint:node==node3", "busybox", "sleep", "1000")
	require.NoError(t, shared.lab.Partition([][]int{{1, 2}, {3}}))
	t.Cleanup(func() { _ = shared.lab.Heal() })
	require.Equal(t, c, ok(t, 3, "rm", "-f", c))
	require.Contains(t, onNode(t, shared.lab, 3, "inspect", id).err, "No such")
	heal(t)
	within(t, time.Minute, "the others to know", func() bool { return ok(t, 1, "ps", "-aq", "--filter", "id="+id) == "" })
}
