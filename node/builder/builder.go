// Package builder runs BuildKit in a process of its own, from the first build on until nobody has built
// anything for a while.
//
// The process (package program) serves what docker's builders ask for on one socket, and asks the agent
// on another one for images, their names and networks.
package builder

import (
	"compress/gzip"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/builder/embedded"
	"github.com/shoal-engine/shoal/node/builder/steps"
)

// Config shapes a Builder. All is required.
type Config struct {
	Root   string // directory of programs and the build cache
	RunDir string // directory of the sockets
	// Insecure are the registries, host or host:port, that need no valid certificate; may be empty.
	Insecure []string
	// DNS are the name servers that build steps ask.
	DNS func() []netip.Addr
	// Before is called before the process starts: nobody builds anything.
	Before func() error
	Logger *slog.Logger
}

// Builder passes builds on to BuildKit, and starts that if need be. It is an http.Handler.
type Builder struct {
	cfg   Config
	proxy *httputil.ReverseProxy

	mu sync.Mutex // held while the process is started
}

// startWithin bounds how long the process may take until it listens.
const startWithin = 30 * time.Second

// stopWithin bounds how long its end is waited for.
const stopWithin = 10 * time.Second

// New makes a builder; it starts nothing.
func New(cfg Config) *Builder {
	b := &Builder{cfg: cfg}
	b.proxy = &httputil.ReverseProxy{
		FlushInterval:  -1,
		ModifyResponse: b.explainEnd,
		Transport: &http.Transport{
			DialContext:        func(ctx context.Context, _, _ string) (net.Conn, error) { return b.dial(ctx) },
			DisableKeepAlives:  true, // an open connection keeps the process from ending
			DisableCompression: true,
		},
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = "http", "builder"
			if _, path, ok := strings.Cut(strings.TrimPrefix(r.In.URL.Path, "/"), "/"); ok && strings.HasPrefix(r.In.URL.Path, "/v") {
				r.Out.URL.Path = "/" + path
			}
		},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(http.StatusServiceUnavailable)
			_ = json.NewEncoder(w).Encode(map[string]string{"message": "the builder can't be reached: " + err.Error()}) // the client may be gone
		},
	}
	return b
}

// EngineSocket is where the process asks the agent.
func (b *Builder) EngineSocket() string { return filepath.Join(b.cfg.RunDir, "build-engine.sock") }

func (b *Builder) socket() string { return filepath.Join(b.cfg.RunDir, "build.sock") }

// ServeHTTP implements http.Handler.
func (b *Builder) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	r.Header.Del(aloneHeader)
	b.proxy.ServeHTTP(w, r)
}

// aloneHeader has the process count and remove this host's cache only.
const aloneHeader = "Shoal-Alone"

// Alone is the builder for clients who ask for this host only.
func (b *Builder) Alone() http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set(aloneHeader, "1")
		b.proxy.ServeHTTP(w, r)
	})
}

func (b *Builder) dial(ctx context.Context) (net.Conn, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if conn, err := b.connect(ctx); err == nil {
		return conn, nil
	}
	ended, err := b.start()
	if err != nil {
		return nil, err
	}
	limit := time.After(startWithin)
	again := time.NewTicker(10 * time.Millisecond)
	defer again.Stop()
	for {
		if conn, err := b.connect(ctx); err == nil {
			return conn, nil
		}
		select {
		case <-again.C:
		case err := <-ended:
			return nil, fmt.Errorf("the builder ended at once: %w; its log says more: %s", err, b.log())
		case <-limit:
			return nil, fmt.Errorf("the builder doesn't start; its log says more: %s", b.log())
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// Stop ends the process, if one runs.
func (b *Builder) Stop(ctx context.Context) error {
	conn, err := b.connect(ctx)
	if err != nil {
		return nil //nolint:nilerr // nobody listens
	}
	defer conn.Close()
	raw, err := conn.(*net.UnixConn).SyscallConn()
	if err != nil {
		return err
	}
	var peer *unix.Ucred
	var failed error
	if err := raw.Control(func(fd uintptr) { peer, failed = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED) }); err != nil {
		return err
	}
	if failed != nil {
		return failed
	}
	process, err := unix.PidfdOpen(int(peer.Pid), 0)
	if err != nil {
		return nil //nolint:nilerr // it has ended meanwhile
	}
	defer unix.Close(process)
	if err := unix.PidfdSendSignal(process, unix.SIGKILL, nil, 0); err != nil {
		return fmt.Errorf("end the builder: %w", err)
	}
	if _, err := unix.Poll([]unix.PollFd{{Fd: int32(process), Events: unix.POLLIN}}, int(stopWithin.Milliseconds())); err != nil {
		return err
	}
	return steps.End(steps.Cgroup(b.cache()))
}

func (b *Builder) cache() string { return filepath.Join(b.cfg.Root, "cache") }

func (b *Builder) connect(ctx context.Context) (net.Conn, error) {
	return (&net.Dialer{}).DialContext(ctx, "unix", b.socket())
}

func (b *Builder) log() string { return filepath.Join(b.cfg.Root, "log") }

// start starts the process. It outlives the agent, whose successor finds it by its socket.
func (b *Builder) start() (ended <-chan error, err error) {
	programs, err := b.unpack()
	if err != nil {
		return nil, err
	}
	if err := b.cfg.Before(); err != nil {
		return nil, fmt.Errorf("clean up after earlier builds: %w", err)
	}
	log, err := os.OpenFile(b.log(), os.O_CREATE|os.O_WRONLY|os.O_TRUNC, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	var dns []string
	for _, a := range b.cfg.DNS() {
		dns = append(dns, a.String())
	}
	cmd := exec.Command(filepath.Join(programs, "shoal-builder"), "-root", b.cache(), "-socket", b.socket(),
		"-engine", b.EngineSocket(), "-runc", filepath.Join(programs, "shoal-runc"), "-dns", strings.Join(dns, ","),
		"-insecure", strings.Join(b.cfg.Insecure, ","))
	cmd.Stdout, cmd.Stderr, cmd.Dir = log, log, "/"
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start the builder: %w", err)
	}
	b.cfg.Logger.Info("builder started", "pid", cmd.Process.Pid)
	done := make(chan error, 1)
	go func() {
		err := cmd.Wait()
		b.cfg.Logger.Info("builder ended", "err", err)
		done <- errors.Join(errors.New("exited"), err)
	}()
	return done, nil
}

// unpack writes the programs to the disk, unless these are there.
func (b *Builder) unpack() (dir string, err error) {
	sum := sha256.New()
	names := []string{"shoal-builder", "shoal-runc"}
	for _, name := range names {
		raw, err := embedded.Files.ReadFile("bin/" + name + ".gz")
		if errors.Is(err, fs.ErrNotExist) {
			return "", api.NotImplemented("this binary was built without the builder: use `make build`")
		}
		if err != nil {
			return "", err
		}
		sum.Write(raw)
	}
	dir = filepath.Join(b.cfg.Root, "programs", hex.EncodeToString(sum.Sum(nil))[:16])
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	if err := os.RemoveAll(filepath.Dir(dir)); err != nil { // of other versions
		return "", err
	}
	if err := os.MkdirAll(dir+".new", 0o700); err != nil {
		return "", err
	}
	for _, name := range names {
		if err := unpackTo(filepath.Join(dir+".new", name), name); err != nil {
			return "", fmt.Errorf("unpack %s: %w", name, err)
		}
	}
	return dir, os.Rename(dir+".new", dir)
}

func unpackTo(path, name string) error {
	packed, err := embedded.Files.Open("bin/" + name + ".gz")
	if err != nil {
		return err
	}
	defer packed.Close()
	from, err := gzip.NewReader(packed)
	if err != nil {
		return err
	}
	to, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o700)
	if err != nil {
		return err
	}
	_, err = io.Copy(to, from)
	return errors.Join(err, to.Close())
}
