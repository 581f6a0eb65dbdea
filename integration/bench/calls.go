package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/shoal-engine/shoal/integration/lab"
)

// listed is how many containers the listing has.
const listed = 1000

// calls measures exec, a call through another node, and a long listing.
func (b *bench) calls(ctx context.Context) (err error) {
	l, err := lab.Up(ctx, "/run/shoal-bench", lab.Options{Nodes: 2, Binary: b.shoal, Out: os.Stderr})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Down(context.WithoutCancel(ctx))) }()
	peer, err := b.startDockerd(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, peer.Stop()) }()
	engines := [2]string{l.Socket(1), peer.Socket}
	for _, s := range engines {
		if err := b.fill(ctx, s); err != nil {
			return err
		}
	}
	run := func(socket string) error { return b.must(ctx, socket, "exec", "idle", "true") }
	ps := func(socket string) error { return b.must(ctx, socket, "ps", "-a") }
	get := func(socket string) error {
		return exec.CommandContext(ctx, "curl", "-fsS", "--unix-socket", socket, "http://localhost/containers/json?all=1").Run()
	}
	return errors.Join(
		b.inTurn("docker exec", "dockerd", engines, run),
		b.inTurn("docker exec through another node", "its own node", [2]string{l.Socket(2), l.Socket(1)}, run),
		b.inTurn(fmt.Sprintf("docker ps -a, %d containers", listed), "dockerd", engines, ps),
		b.inTurn("the same listing by curl", "dockerd", engines, get),
		b.must(ctx, peer.Socket, "rm", "-f", "idle"),
	)
}

// fill gives an engine the containers to list. One of them, idle, runs.
func (b *bench) fill(ctx context.Context, socket string) error {
	if err := b.must(ctx, socket, "load", "-q", "-i", filepath.Join(b.tmp, "busybox.tar")); err != nil {
		return err
	}
	for range listed - 1 {
		if err := b.must(ctx, socket, "create", "busybox", "true"); err != nil {
			return err
		}
	}
	return b.must(ctx, socket, "run", "-d", "--name", "idle", "-e", "constraint:node==node1", "busybox", "sleep", "100000")
}

// inTurn times a call on two sockets in turn; the second is the peer's.
func (b *bench) inTurn(name, peer string, sockets [2]string, call func(socket string) error) error {
	var took [2][]float64
	for range b.runs {
		for i, s := range sockets {
			start := time.Now()
			if err := call(s); err != nil {
				return err
			}
			took[i] = append(took[i], float64(time.Since(start).Microseconds())/1000)
		}
	}
	b.add(figure{name, "ms", median(took[0]), median(took[1]), "peer: " + peer})
	return nil
}
