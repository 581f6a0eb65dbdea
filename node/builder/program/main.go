// Command shoal-builder builds images with BuildKit. The agent starts it for the first build, and it
// ends by itself when nobody has built anything for a while.
//
// It serves what docker's builders ask for on a unix socket. What it needs of the host it asks of the
// agent, on another one: images and their names as a registry has them, and networks for build steps.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"
)

// idleAfter is for how long nobody has a connection before the builder ends.
const idleAfter = 5 * time.Minute

func main() {
	var o options
	var dns string
	flag.StringVar(&o.root, "root", "", "directory of the build cache")
	flag.StringVar(&o.socket, "socket", "", "where to listen")
	flag.StringVar(&o.engine, "engine", "", "the agent's socket")
	flag.StringVar(&o.runc, "runc", "", "what runs build steps")
	flag.StringVar(&dns, "dns", "", "name servers of build steps, with commas")
	flag.StringVar(&o.insecure, "insecure", "", "registries that need no valid certificate, with commas")
	flag.Parse()
	if dns != "" {
		o.dns = strings.Split(dns, ",")
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "shoal-builder:", err)
		os.Exit(1)
	}
}

type options struct {
	root, socket, engine, runc, insecure string
	dns                                  []string
}

func run(ctx context.Context, o options) error {
	// Steps must not inherit the agent's protection from the OOM killer. Only lowering the score can fail.
	_ = os.WriteFile("/proc/self/oom_score_adj", []byte("0"), 0)
	b, err := newBuilder(ctx, o)
	if err != nil {
		return err
	}
	if err := os.Remove(o.socket); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	syscall.Umask(0o077)
	l, err := net.Listen("unix", o.socket)
	syscall.Umask(0) // BuildKit gives the files of images their exact modes
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	idle := newIdle(idleAfter, cancel)
	srv := &http.Server{Handler: b.handler(), ReadHeaderTimeout: 10 * time.Second}
	context.AfterFunc(ctx, func() { _ = srv.Close() })
	if err := srv.Serve(idle.listener(l)); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return b.close()
}

// idle calls end when there has been no connection for some time.
type idle struct {
	after time.Duration
	mu    sync.Mutex
	open  int
	timer *time.Timer
}

func newIdle(after time.Duration, end func()) *idle {
	return &idle{after: after, timer: time.AfterFunc(after, end)}
}

func (i *idle) count(by int) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.open += by; i.open > 0 {
		i.timer.Stop()
	} else {
		i.timer.Reset(i.after)
	}
}

func (i *idle) listener(l net.Listener) net.Listener { return counting{l, i} }

type counting struct {
	net.Listener
	idle *idle
}

func (c counting) Accept() (net.Conn, error) {
	conn, err := c.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c.idle.count(1)
	return &counted{Conn: conn, gone: sync.OnceFunc(func() { c.idle.count(-1) })}, nil
}

type counted struct {
	net.Conn
	gone func()
}

func (c *counted) Close() error {
	c.gone()
	return c.Conn.Close()
}
