package node

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/events"
	"github.com/moby/moby/api/types/mount"
	mobynet "github.com/moby/moby/api/types/network"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network"
	"github.com/shoal-engine/shoal/node/runtime"
)

// die runs f on an agent that dies at its nth step and says whether it came so far.
func (w *world) die(t *testing.T, n int, f func(*agent)) bool {
	h := w.handle(n)
	a := w.boot(t, h)
	done := make(chan struct{})
	go func() {
		defer close(done)
		f(a)
	}()
	t.Cleanup(func() {
		select {
		case <-h.release:
		default:
			close(h.release)
		}
		<-done
	})
	select {
	case <-h.died:
		return true
	case <-done:
		return false
	}
}

// TestCrashAnywhere lets an agent die before and after each of its calls to the
// runtime, the network and the image store, and expects of the next one that every
// container is either whole or wholly gone, and that nothing is left of others.
func TestCrashAnywhere(t *testing.T) {
	life := func(a *agent) {
		ctx := context.Background()
		r, err := a.CreateContainer(ctx, api.CreateOptions{Name: "cc", Config: &container.Config{Image: "busybox", Cmd: []string{"forever"}}})
		if err != nil {
			return
		}
		if a.StartContainer(ctx, r.ID, api.StartOptions{}) != nil {
			return
		}
		if a.StopContainer(ctx, r.ID, api.StopOptions{}) != nil {
			return
		}
		_ = a.RemoveContainer(ctx, r.ID, api.RemoveOptions{})
	}
	for n := 1; ; n++ {
		w := newWorld(t)
		if !w.die(t, n, life) {
			require.Greater(t, n, 20, "the test saw no calls")
			return
		}
		b := w.boot(t, w.handle(0))
		list, err := b.ListContainers(t.Context(), api.ListOptions{All: true})
		require.NoError(t, err)
		if len(list) == 0 {
			require.Empty(t, w.leftovers(), "step %d", n)
			continue
		}
		id := list[0].ID
		if list[0].State == container.StateRunning {
			require.Equal(t, []string{id}, w.busy(), "step %d", n)
			require.NoError(t, b.StopContainer(t.Context(), id, api.StopOptions{}), "step %d", n)
		} else {
			require.Empty(t, w.busy(), "step %d: %s", n, list[0].State)
		}
		b.start(t, id)
		b.state(t, id, container.StateRunning)
		require.NoError(t, b.RemoveContainer(t.Context(), id, api.RemoveOptions{Force: true}), "step %d", n)
		require.Empty(t, w.leftovers(), "step %d", n)
	}
}

func TestAdoption(t *testing.T) {
	w := newWorld(t)
	first := w.boot(t, w.handle(0))
	runs := first.create(t, "runs", nil, "forever")
	ends := first.create(t, "ends", nil, "forever")
	brief := first.create(t, "brief", &container.HostConfig{AutoRemove: true}, "forever")
	again := first.create(t, "again", &container.HostConfig{RestartPolicy: container.RestartPolicy{Name: "unless-stopped"}}, "forever")
	stopped := first.create(t, "stopped", &container.HostConfig{RestartPolicy: container.RestartPolicy{Name: "unless-stopped"}}, "forever")
	paused := first.create(t, "paused", nil, "forever")
	for _, id := range []string{runs, ends, brief, again, stopped, paused} {
		first.start(t, id)
	}
	require.NoError(t, first.StopContainer(t.Context(), stopped, api.StopOptions{}))
	require.NoError(t, first.PauseContainer(t.Context(), paused))
	before := first.state(t, runs, container.StateRunning)
	first.kill()
	_, err := first.ListContainers(context.Background(), api.ListOptions{})
	require.True(t, errdefs.IsUnavailable(err), "an agent that ended answers nothing: %v", err)

	for id, code := range map[string]int{ends: 7, brief: 8, again: 9} {
		w.tasks[id].end(code)
	}
	second := w.boot(t, w.handle(0))
	after := second.state(t, runs, container.StateRunning)
	require.Equal(t, before.State, after.State)
	require.Equal(t, 7, second.state(t, ends, container.StateExited).State.ExitCode)
	second.state(t, paused, container.StatePaused)
	i := second.state(t, again, container.StateRunning)
	require.Equal(t, 1, i.RestartCount)
	second.state(t, stopped, container.StateExited)
	_, err = second.InspectContainer(t.Context(), brief, api.InspectOptions{})
	require.True(t, errdefs.IsNotFound(err), "it removed itself: %v", err)

	// An adopted container is a container like any other.
	wait, err := second.WaitContainer(t.Context(), runs, container.WaitConditionNextExit)
	require.NoError(t, err)
	require.NoError(t, second.StopContainer(t.Context(), runs, api.StopOptions{}))
	require.EqualValues(t, 143, exitOf(t, wait))
}

// TestCommitLeavesNothingPaused ends the agent while it commits a container, which is paused
// meanwhile.
func TestCommitLeavesNothingPaused(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	id := a.create(t, "db", nil, "forever")
	a.start(t, id)
	task := taskHandle{w.tasks[id], a.h}
	state := func() runtime.State {
		s, err := task.Status(t.Context())
		require.NoError(t, err)
		return s.State
	}

	w.committing = func() {
		require.Equal(t, runtime.Paused, state())
		a.kill()
	}
	_, err := a.CommitContainer(t.Context(), id, api.CommitOptions{Pause: true})
	require.Error(t, err, "the store makes no images")
	require.Equal(t, runtime.Running, state(), "an agent that is told to end resumes it")
	told, _, _ := a.journal.from(0)
	require.Equal(t, []events.Action{events.ActionPause, events.ActionUnPause}, []events.Action{told[len(told)-2].Action, told[len(told)-1].Action})

	require.NoError(t, task.Pause(t.Context())) // as one leaves it that is killed
	w.boot(t, w.handle(0)).state(t, id, container.StateRunning)
	require.Equal(t, runtime.Running, state())
}

// TestCommitOfOneThatEnds: there is nothing to pause when its process has just ended.
func TestCommitOfOneThatEnds(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	id := a.create(t, "db", nil, "forever")
	a.start(t, id)
	task := w.tasks[id]
	task.mu.Lock()
	task.status.State = runtime.Stopped
	task.mu.Unlock()
	reached := false
	w.committing = func() { reached = true }
	_, err := a.CommitContainer(t.Context(), id, api.CommitOptions{Pause: true})
	require.Error(t, err, "the store makes no images")
	require.True(t, reached)
}

func TestHostRestart(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	once := a.create(t, "once", nil, "forever")
	always := a.create(t, "always", &container.HostConfig{RestartPolicy: container.RestartPolicy{Name: "always"}}, "forever")
	a.start(t, once)
	a.start(t, always)
	a.kill()
	clear(w.tasks) // no process survives that
	clear(w.mounted)
	clear(w.sandboxes)
	b := w.boot(t, w.handle(0))
	require.Equal(t, exitLost, b.state(t, once, container.StateExited).State.ExitCode)
	b.state(t, always, container.StateRunning)
}

// clusterSays answers for a cluster.
type clusterSays struct {
	ports     func(wanted []PortRange) ([]uint16, error)
	addresses func(in []network.Attachment) (map[string][]netip.Addr, error)
	ended     []string // containers that couldn't start
}

func (c *clusterSays) ClaimPorts(_ context.Context, _ string, wanted []PortRange) ([]uint16, error) {
	return c.ports(wanted)
}

func (c *clusterSays) ClaimAddresses(_ context.Context, _ string, in []network.Attachment) (map[string][]netip.Addr, error) {
	return c.addresses(in)
}

func (c *clusterSays) EndStart(_ context.Context, container string) error {
	c.ended = append(c.ended, container)
	return nil
}

// TestClaimsOfFailedStart: what a container claimed that can't start is others' at once.
func TestClaimsOfFailedStart(t *testing.T) {
	w := newWorld(t)
	claims := &clusterSays{ports: func([]PortRange) ([]uint16, error) { return nil, api.Internal("port is already allocated") }}
	w.claims = claims
	a := w.boot(t, w.handle(0))
	bound := mobynet.PortMap{mobynet.MustParsePort("80/tcp"): {{HostPort: "80"}}}
	id := a.create(t, "web", &container.HostConfig{PortBindings: bound}, "forever")
	require.ErrorContains(t, a.StartContainer(t.Context(), id, api.StartOptions{}), "already allocated")
	require.Equal(t, []string{id}, claims.ended)
	claims.ports = func([]PortRange) ([]uint16, error) { return []uint16{80}, nil }
	a.start(t, id)
	require.Len(t, claims.ended, 1)
}

// TestAddressesAtStart: the cluster says at every start which address a container has, also when
// the host boots.
func TestAddressesAtStart(t *testing.T) {
	w := newWorld(t)
	asked, given := netip.MustParseAddr("10.3.0.9"), map[string][]netip.Addr{}
	w.claims = &clusterSays{addresses: func(in []network.Attachment) (map[string][]netip.Addr, error) {
		if len(in) != 1 || in[0].Network != "net-id" || in[0].Address != asked {
			return nil, api.InvalidArgument("asked for %v", in)
		}
		return maps.Clone(given), nil
	}}
	given["net-id"] = []netip.Addr{asked}
	a := w.boot(t, w.handle(0))
	c, err := a.CreateContainer(t.Context(), api.CreateOptions{
		Config:     &container.Config{Image: "busybox", Cmd: []string{"forever"}},
		HostConfig: &container.HostConfig{NetworkMode: "net", RestartPolicy: container.RestartPolicy{Name: "always"}},
		Networking: &mobynet.NetworkingConfig{EndpointsConfig: map[string]*mobynet.EndpointSettings{
			"net": {NetworkID: "net-id", IPAMConfig: &mobynet.EndpointIPAMConfig{IPv4Address: asked}},
		}},
	})
	require.NoError(t, err)
	a.start(t, c.ID)
	require.Equal(t, asked, a.state(t, c.ID, container.StateRunning).NetworkSettings.Networks["net"].IPAddress)
	a.kill()
	clear(w.tasks) // no process survives a reboot
	clear(w.mounted)
	clear(w.sandboxes)
	given["net-id"] = []netip.Addr{netip.MustParseAddr("10.3.0.10")}
	b := w.boot(t, w.handle(0))
	require.Equal(t, given["net-id"][0], b.state(t, c.ID, container.StateRunning).NetworkSettings.Networks["net"].IPAddress)
}

func TestHostShutdown(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	create := func(name string, policy container.RestartPolicyMode) string {
		id := a.create(t, name, &container.HostConfig{RestartPolicy: container.RestartPolicy{Name: policy}}, "forever")
		a.start(t, id)
		return id
	}
	once, again, stopped := create("once", "no"), create("again", "unless-stopped"), create("stopped", "unless-stopped")
	brief := a.create(t, "brief", &container.HostConfig{AutoRemove: true}, "forever")
	a.start(t, brief)
	require.NoError(t, a.StopContainer(t.Context(), stopped, api.StopOptions{}))
	a.StopWithHost()
	require.Empty(t, w.busy(), "all have ended")
	a.kill()
	b := w.boot(t, w.handle(0))
	require.Equal(t, 143, b.state(t, once, container.StateExited).State.ExitCode, "each got its own signal")
	b.state(t, again, container.StateRunning)
	b.state(t, stopped, container.StateExited)
	_, err := b.InspectContainer(t.Context(), brief, api.InspectOptions{})
	require.True(t, errdefs.IsNotFound(err), "it removed itself: %v", err)
}

// TestContainersThatNeedOthersReturn reboots a host with containers that share another one's
// network or are linked to it. Whatever their order is, they start after it.
func TestContainersThatNeedOthersReturn(t *testing.T) {
	for name, shutdown := range map[string]func(*world, *agent){
		"shutdown":  func(_ *world, a *agent) { a.StopWithHost(); a.kill() },
		"power cut": func(w *world, a *agent) { a.kill(); clear(w.tasks); clear(w.mounted); clear(w.sandboxes) },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			a := w.boot(t, w.handle(0))
			always := container.RestartPolicy{Name: "always"}
			all := []string{a.create(t, "vpn", &container.HostConfig{RestartPolicy: always}, "forever")}
			a.start(t, all[0])
			for i := range 4 {
				shares := a.create(t, fmt.Sprint("shares", i), &container.HostConfig{RestartPolicy: always, NetworkMode: "container:vpn"}, "forever")
				linked := a.create(t, fmt.Sprint("linked", i), &container.HostConfig{RestartPolicy: always, Links: []string{"vpn:x"}}, "forever")
				a.start(t, shares)
				a.start(t, linked)
				all = append(all, shares, linked)
			}
			shutdown(w, a)
			b := w.boot(t, w.handle(0))
			for _, id := range all {
				b.state(t, id, container.StateRunning)
			}
		})
	}
}

// TestDamagedRecords damages records of a container that was renamed and stopped, and
// expects that the node starts and still has what the other record says.
func TestDamagedRecords(t *testing.T) {
	torn := func(b []byte) []byte { return b[:len(b)/3] }
	empty := func([]byte) []byte { return nil }
	zeros := func(b []byte) []byte { return make([]byte, len(b)) }
	flipped := func(b []byte) []byte { b = slices.Clone(b); b[len(b)/4] ^= 1; return b }
	for name, c := range map[string]struct {
		record, spare func([]byte) []byte // nil: left alone
		want          string              // the container's name; empty: it isn't known
		aside         bool
	}{
		"torn":            {record: torn, want: "old"},
		"empty":           {record: empty, want: "old"},
		"zeros":           {record: zeros, want: "old"},
		"flipped":         {record: flipped, want: "old"},
		"spare torn":      {spare: torn, want: "new"},
		"spare empty":     {spare: empty, want: "new"},
		"both torn":       {record: torn, spare: torn, aside: true},
		"empty and torn":  {record: empty, spare: torn, aside: true},
		"never written":   {record: empty, spare: zeros},
		"torn and zeros":  {record: torn, spare: zeros, aside: true},
		"zeros and empty": {record: zeros, spare: empty},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			a := w.boot(t, w.handle(0))
			id, other := a.create(t, "old", nil, "forever"), a.create(t, "other", nil, "forever")
			require.NoError(t, a.RenameContainer(t.Context(), id, "new"))
			a.kill()
			path := filepath.Join(a.containerDir(id), configFile)
			for path, damage := range map[string]func([]byte) []byte{path: c.record, path + spareSuffix: c.spare} {
				if damage == nil {
					continue
				}
				b, err := os.ReadFile(path)
				require.NoError(t, err)
				require.NoError(t, os.WriteFile(path, damage(b), 0o600))
			}
			for range 2 { // it stays so
				b := w.boot(t, w.handle(0))
				_, err := b.InspectContainer(t.Context(), other, api.InspectOptions{})
				require.NoError(t, err)
				i, err := b.InspectContainer(t.Context(), id, api.InspectOptions{})
				if c.want == "" {
					require.True(t, errdefs.IsNotFound(err), "%v", err)
				} else {
					require.NoError(t, err)
					require.Equal(t, "/"+c.want, i.Name)
				}
				require.Equal(t, c.aside, b.setAside(id))
				if c.want == "" && !c.aside {
					require.NoDirExists(t, b.containerDir(id))
				}
				b.kill()
			}
		})
	}
}

// An older record may have a name that belongs to another container by now.
func TestDamagedRecordWithATakenName(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	first := a.create(t, "xx", nil, "forever")
	require.NoError(t, a.RenameContainer(t.Context(), first, "yy"))
	second := a.create(t, "xx", nil, "forever")
	a.kill()
	require.NoError(t, os.Truncate(filepath.Join(a.containerDir(first), configFile), 0))
	for range 2 { // it stays so
		b := w.boot(t, w.handle(0))
		for id, name := range map[string]string{first: "/xx-" + first[:12], second: "/xx"} {
			i, err := b.InspectContainer(t.Context(), id, api.InspectOptions{})
			require.NoError(t, err)
			require.Equal(t, name, i.Name)
		}
		b.kill()
	}
}

// Records of two containers that changed places say nothing about either.
func TestSwappedRecords(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	ids := map[string]string{"aa": a.create(t, "aa", nil, "forever"), "bb": a.create(t, "bb", nil, "forever")}
	a.kill()
	one, other := filepath.Join(a.containerDir(ids["aa"]), configFile), filepath.Join(a.containerDir(ids["bb"]), configFile)
	require.NoError(t, unix.Renameat2(unix.AT_FDCWD, one, unix.AT_FDCWD, other, unix.RENAME_EXCHANGE))
	b := w.boot(t, w.handle(0))
	for name, id := range ids {
		i, err := b.InspectContainer(t.Context(), name, api.InspectOptions{})
		require.NoError(t, err)
		require.Equal(t, id, i.ID)
	}
}

// A container that removes itself goes also if the agent died before it started or after it
// ended, and its nameless volume goes with it.
func TestTemporaryContainersDontStay(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	temporary := &container.HostConfig{AutoRemove: true, Mounts: []mount.Mount{{Type: mount.TypeVolume, Target: "/v"}}}
	a.create(t, "created", temporary, "forever")
	ended := a.create(t, "ended", temporary, "forever")
	a.start(t, ended)
	a.kill()
	c, err := a.index.find(ended)
	require.NoError(t, err)
	require.NoError(t, c.update(func(r *record) error { return r.State.to(container.StateExited) }))
	w.tasks[ended].end(0)
	delete(w.tasks, ended)
	b := w.boot(t, w.handle(0))
	list, err := b.ListContainers(t.Context(), api.ListOptions{All: true})
	require.NoError(t, err)
	require.Empty(t, list)
	volumes, err := b.ListVolumes(t.Context(), nil)
	require.NoError(t, err)
	require.Empty(t, volumes.Volumes)
}

func TestShutdownEndsWaits(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	id := a.create(t, "", nil, "forever")
	a.start(t, id)
	wait, err := a.WaitContainer(context.Background(), id, "")
	require.NoError(t, err)
	a.kill()
	_, err = wait.Recv()
	require.True(t, errdefs.IsUnavailable(err), "%v", err)
	require.Equal(t, []string{id}, w.busy(), "the container goes on")
	require.WithinDuration(t, time.Now(), w.tasks[id].status.StartedAt, time.Minute)
}

// A record of a later agent stops this one instead of being lost to both.
func TestNewerRecord(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	id := a.create(t, "newer", nil, "forever")
	a.kill()
	path := filepath.Join(a.containerDir(id), configFile)
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(path, bytes.Replace(b, []byte(`"version":1`), []byte(`"version":9`), 1), 0o600))
	_, err = New(a.cfg)
	require.ErrorIs(t, err, errVersion)
	require.ErrorContains(t, err, id)
	require.FileExists(t, path)
}
