package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/shoal-engine/shoal/integration/lab"
)

// fiveSteps all run again when the seed changes.
const fiveSteps = `FROM busybox
COPY seed /
RUN head -c 8000000 /dev/urandom >/noise
WORKDIR /app
RUN sha256sum /noise >sum
RUN cat /seed sum >result
`

// builds is a run of the build benchmark.
type builds struct {
	*bench
	lab         *lab.Lab
	buildx, dir string
	samples     map[string][]float64
	err         error // the first; later commands don't run
}

// build measures buildx against Shoal, dockerd and BuildKit's own daemon, in turn.
func (b *bench) build(ctx context.Context) (err error) {
	r := &builds{bench: b, dir: filepath.Join(b.tmp, "five"), samples: map[string][]float64{}}
	if r.buildx, err = b.tool("docker-buildx"); err != nil {
		return err
	}
	if err := errors.Join(os.Mkdir(r.dir, 0o700), os.WriteFile(filepath.Join(r.dir, "Dockerfile"), []byte(fiveSteps), 0o600)); err != nil {
		return err
	}
	if r.lab, err = lab.Up(ctx, "/run/shoal-bench-build", lab.Options{Nodes: 3, Binary: b.shoal, Out: os.Stderr}); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.lab.Down(context.WithoutCancel(ctx))) }()
	peer, err := b.startDockerd(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, peer.Stop()) }()
	stop, err := r.startBuildkitd(ctx)
	if err != nil {
		return err
	}
	defer stop()
	for _, s := range []string{r.lab.Socket(1), peer.Socket} {
		r.run(ctx, "", s, b.docker, "load", "-q", "-i", filepath.Join(b.tmp, "busybox.tar"))
	}
	for range b.runs + 1 {
		r.round(ctx, peer.Socket)
	}
	if r.err != nil {
		return r.err
	}
	r.report()
	return r.largeContext(ctx, peer.Socket)
}

// largeContext builds once with 100,000 files, all of which must arrive.
func (r *builds) largeContext(ctx context.Context, dockerd string) error {
	dir := filepath.Join(r.tmp, "large")
	for i := range 100000 {
		sub := filepath.Join(dir, fmt.Sprint(i/1000))
		if err := errors.Join(os.MkdirAll(sub, 0o700), os.WriteFile(fmt.Sprint(sub, "/f", i), nil, 0o600)); err != nil {
			return err
		}
	}
	r.err = os.WriteFile(filepath.Join(dir, "Dockerfile"), []byte("FROM busybox\nCOPY . /all\nRUN test $(find /all -name 'f*' | wc -l) = 100000\n"), 0o600)
	r.run(ctx, "large", dockerd, r.buildx, "build", dir)
	r.run(ctx, "large", r.lab.Socket(1), r.buildx, "build", dir)
	r.run(ctx, "large", r.lab.Socket(1), r.buildx, "build", "--no-cache", "--build-arg", "constraint:node==node2", dir)
	if took := r.samples["large"]; r.err == nil {
		r.add(figure{"a context of 100,000 files, against dockerd", "ms", took[1], took[0], "one run"})
		r.add(figure{"the same, built on another host", "ms", took[2], took[0], "one run"})
	}
	return r.err
}

// tool finds a program that make has built.
func (b *bench) tool(name string) (string, error) {
	found, _ := filepath.Glob(filepath.Join(b.root, "bin", name+"-v*"))
	if len(found) == 0 {
		return "", fmt.Errorf("no %s: `make bench` builds it", name)
	}
	return slices.Max(found), nil
}

// startBuildkitd runs BuildKit's daemon in node 1's network, whose registry gives it the base image.
func (r *builds) startBuildkitd(ctx context.Context) (stop func(), err error) {
	program, err := r.tool("buildkitd")
	if err != nil {
		return nil, err
	}
	root := filepath.Join(r.tmp, "buildkitd")
	if err := os.WriteFile(root+".toml", []byte("[registry.'docker.io']\nmirrors = ['localhost:5000']\n"), 0o600); err != nil {
		return nil, err
	}
	cmd := exec.Command(program, "--root", root, "--config", root+".toml", "--addr", "unix://"+root+".sock",
		"--otel-socket-path", root+".otel", "--containerd-worker=false", "--oci-worker-net=host")
	if err := r.lab.Network(1).Start(cmd); err != nil {
		return nil, err
	}
	r.run(ctx, "", r.lab.Socket(1), r.buildx, "create", "--name", "own", "--driver", "remote", "--bootstrap", "unix://"+root+".sock")
	return func() { _ = errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait()) }, nil
}

// run notes how long a command takes, in milliseconds, and returns its output.
func (r *builds) run(ctx context.Context, sample, socket string, args ...string) string {
	if r.err != nil {
		return ""
	}
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(os.Environ(), "DOCKER_HOST=unix://"+socket, "SHOAL_HOST=unix://"+socket, "DOCKER_CONFIG="+r.tmp, "DOCKER_BUILDKIT=0")
	start := time.Now()
	out, err := cmd.CombinedOutput()
	if err != nil {
		r.err = fmt.Errorf("%s: %w: %s", cmd, err, out)
	}
	r.samples[sample] = append(r.samples[sample], float64(time.Since(start).Milliseconds()))
	return string(out)
}

func (r *builds) round(ctx context.Context, dockerd string) {
	seed := func() {
		r.err = errors.Join(r.err, os.WriteFile(filepath.Join(r.dir, "seed"), []byte(rand.Text()), 0o600))
	}
	buildx := []string{r.buildx, "build", "--progress", "plain", "-t", "five", r.dir}
	classic := []string{r.docker, "build", "-t", "five", r.dir}
	both := func(who, socket string, args ...string) {
		seed()
		r.run(ctx, "cold "+who, socket, args...)
		r.run(ctx, "cached "+who, socket, args...)
	}
	shoal := r.lab.Socket(1)
	both("dockerd", dockerd, buildx...)
	both("classic dockerd", dockerd, classic...)
	both("buildkitd", shoal, append(buildx, "--builder", "own", "--output", "type=image,compression=uncompressed")...)
	both("classic", shoal, classic...)
	r.run(ctx, "transfer", shoal, r.shoal, "image", "copy", "five", "node3")
	both("shoal", shoal, buildx...)
	r.run(ctx, "start", shoal, r.docker, "run", "-d", "--rm", "-e", "constraint:node==node3", "five", "true")
	out := r.run(ctx, "second", r.lab.Socket(2), buildx...)
	r.samples["hits"] = append(r.samples["hits"], float64(strings.Count(out, " CACHED\n")))
}

func (r *builds) report() {
	of := func(sample string) float64 { return median(r.samples[sample][1:]) } // the first round starts the builders
	for _, state := range []string{"cold", "cached"} {
		for _, peer := range []string{"dockerd", "buildkitd"} {
			r.add(figure{"buildx, five steps, " + state + ", against " + peer, "ms", of(state + " shoal"), of(state + " " + peer), ""})
		}
		r.add(figure{"classic build, five steps, " + state + ", against dockerd", "ms", of(state + " classic"), of(state + " classic dockerd"), ""})
	}
	r.add(figure{"first build on a second host, against a cold one", "ms", of("second"), of("cold shoal"), fmt.Sprintf("at least %.0f steps cached", slices.Min(r.samples["hits"]))})
	r.add(figure{"from a build to its container on another host, against the transfer", "ms", of("start"), of("transfer"), ""})
	for i, what := range []string{"just after builds", "on a host that hasn't built"} {
		out, _ := exec.Command("pgrep", "-f", "shoal-builder -root "+r.lab.Data(1+2*i)+"/").Output() // fails if none runs
		var pid int
		_, _ = fmt.Sscan(string(out), &pid)
		r.add(figure{"memory of the builder " + what, "MB PSS", memory([]int{pid}), 0, ""})
	}
}
