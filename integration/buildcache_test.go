package integration

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// layers are those of an image. Steps of these tests write what is never the same twice: an image
// with the same layers was built by none of its steps.
func layers(t *testing.T, n int, image string) string {
	t.Helper()
	return ok(t, n, "image", "inspect", "-f", "{{json .RootFS.Layers}}", image)
}

// TestHostsShareBuilds: what one host has built, no other builds again, whatever the client.
func TestHostsShareBuilds(t *testing.T) {
	files := map[string]string{"file": name(t), "Dockerfile": `FROM busybox AS first
COPY file /
RUN head -c 9000000 /dev/urandom >/one
FROM busybox
COPY file /
COPY --from=first /one /
RUN head -c 8 /dev/urandom >/two
`}
	built := func(n int, image string, options ...string) string {
		r := build(t, n, files, append([]string{"-t", image}, options...)...)
		require.Zero(t, r.code, "%s%s", r.out, r.err)
		return layers(t, n, image)
	}
	first := built(1, "shared:1")
	require.Equal(t, first, built(2, "shared:2"))
	t.Setenv("DOCKER_BUILDKIT", "0")
	require.Equal(t, first, built(3, "shared:3"))
	second := built(3, "shared:4", "--no-cache")
	require.NotEqual(t, first, second)
	require.Equal(t, second, built(2, "shared:2"))

	// Of a step that only another host has done, the next one here has the files.
	files["Dockerfile"] += "RUN cat /two /file >/three\n"
	require.Contains(t, built(2, "shared:5"), strings.TrimSuffix(second, "]"))
	dir := t.TempDir()
	for name, text := range files {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}
	require.NoError(t, os.WriteFile(filepath.Join(dir, "compose.yaml"), []byte("services: {web: {build: ., image: 'shared:6'}}\n"), 0o644))
	ok(t, 1, "compose", "-f", filepath.Join(dir, "compose.yaml"), "build")
	require.Equal(t, layers(t, 2, "shared:5"), layers(t, 1, "shared:6"))
}

// TestPrunedBuilds are gone on all hosts, and built anew unless their cache was exported. The lab is
// its own: it counts and removes everything.
func TestPrunedBuilds(t *testing.T) {
	l := own(t, 2)
	do := func(n int, args ...string) string { return dockerAt(t, l.Socket(n), args...) }
	do(1, "load", "-q", "-i", shared.busybox)
	require.Empty(t, processesOf(".*/shoal-builder -root "+l.Data(1)+"/.*"), "only a build starts the builder")
	dir := directory(t, map[string]string{"Dockerfile": "FROM busybox\nRUN head -c 100000 /dev/urandom >/noise\n"})
	built := func(n int, options ...string) string {
		do(n, append([]string{"build", "-t", "pruned:1", dir}, options...)...)
		return do(n, "image", "inspect", "-f", "{{json .RootFS.Layers}}", "pruned:1")
	}
	prune := func(gone string, args ...string) {
		cached := func() bool { return strings.Contains(do(2, "builder", "du", "--verbose"), gone) }
		require.True(t, cached())
		within(t, time.Minute, "an empty cache", func() bool { // BuildKit releases results after it has answered
			do(2, args...)
			return !cached()
		})
	}
	exported := t.TempDir()
	first := built(1, "--cache-to", "type=local,dest="+exported, "--cache-to", "type=inline", "-t", "inline:1",
		"--cache-to", "type=registry,ref=localhost:5000/cache:1")
	require.Regexp(t, `Build Cache +[1-9]`, do(2, "system", "df"))
	require.Equal(t, first, built(2))
	do(2, "builder", "prune", "-f", "--filter", "until=1h") // nothing is that old
	prune("/noise", "system", "prune", "-f")
	require.NotEqual(t, first, built(2))
	for _, c := range [][2]string{{"1", "type=local,src=" + exported}, {"1", "localhost:5000/cache:1"}, {"0", "inline:1"}} {
		prune("ID:", "builder", "prune", "-af")
		t.Setenv("DOCKER_BUILDKIT", c[0])
		require.Equal(t, first, built(1, "--cache-from", c[1]), c[1])
	}
}

// TestOwnCacheKeys decide in place of the command.
func TestOwnCacheKeys(t *testing.T) {
	file := name(t)
	image := "keyed:1"
	built := func(n int, command, key string) string {
		files := map[string]string{"Dockerfile": fmt.Sprintf("FROM busybox\nRUN %s; head -c 8 /dev/urandom >/%s # cache-key: %s\n", command, file, key)}
		r := build(t, n, files, "-t", image)
		require.Zero(t, r.code, "%s%s", r.out, r.err)
		return layers(t, n, image)
	}
	first := built(1, "true", file)
	require.Equal(t, first, built(1, "echo another command", file))
	require.Equal(t, first, built(2, "echo another host", file))
	require.NotEqual(t, first, built(1, "true", file+"-2"))
	require.NotEqual(t, built(1, "true", "NULL"), built(1, "true", "NULL"))
	image = "others:1"
	require.NotEqual(t, first, built(1, "true", file), "nobody's Dockerfile decides what others' images have")
}

// TestFailedBuilds say what is wrong, and neither leave a name nor cost the cache.
func TestFailedBuilds(t *testing.T) {
	good := "FROM busybox\nRUN head -c 8 /dev/urandom >/" + name(t) + "\n"
	for _, buildkit := range []string{"0", "1"} {
		t.Run("DOCKER_BUILDKIT="+buildkit, func(t *testing.T) {
			t.Setenv("DOCKER_BUILDKIT", buildkit)
			r := build(t, 1, map[string]string{"Dockerfile": good}, "-t", "good:1")
			require.Zero(t, r.code, "%s%s", r.out, r.err)
			before := layers(t, 1, "good:1")
			for _, c := range []struct{ more, says string }{
				{"RUUN true\n", "line 3: unknown instruction: RUUN"},
				{"COPY leaves /\n", `"/leaves": not found`},
				{"COPY dir/hostname /\n", `"/dir/hostname": not found`},
			} {
				dir := t.TempDir()
				require.NoError(t, os.WriteFile(filepath.Join(dir, "Dockerfile"), []byte(good+c.more), 0o644))
				require.NoError(t, os.Symlink("/etc/hostname", filepath.Join(dir, "leaves")))
				require.NoError(t, os.Symlink("/etc", filepath.Join(dir, "dir")))
				r := runCommand(t, shared.command(t.Context(), 1, "build", "-t", "failed:1", dir))
				require.NotZero(t, r.code)
				require.Contains(t, r.out+r.err, c.says)
			}
			require.Empty(t, ok(t, 1, "images", "-q", "failed"))
			r = build(t, 1, map[string]string{"Dockerfile": good}, "-t", "good:2")
			require.Zero(t, r.code, "%s%s", r.out, r.err)
			require.Equal(t, before, layers(t, 1, "good:2"))
		})
	}
}

// TestCancelledBuild ends with its step, and leaves no name.
func TestCancelledBuild(t *testing.T) {
	step, id := endlessStep(), name(t)
	dir := directory(t, map[string]string{"Dockerfile": "FROM busybox\nRUN " + step})
	archive := filepath.Join(t.TempDir(), "context.tar")
	require.NoError(t, exec.Command("tar", "c", "-C", dir, "-f", archive, "Dockerfile").Run())
	post := func(path string, more ...string) result {
		args := append([]string{"-sS", "-m", "100", "-X", "POST", "--unix-socket", shared.lab.Socket(1), "http://x" + path}, more...)
		return runCommand(t, exec.CommandContext(t.Context(), "curl", args...))
	}
	done := make(chan result, 1)
	go func() {
		done <- post("/build?buildid="+id+"&t=cancelled:1", "-H", "Content-Type: application/x-tar", "--data-binary", "@"+archive)
	}()
	steps := func() bool { return len(processesOf(step)) > 0 }
	within(t, time.Minute, "the step runs", steps)
	require.Equal(t, result{}, post("/build/cancel?id="+id))
	require.Contains(t, (<-done).out, "context canceled")
	within(t, time.Minute, "the step ends", func() bool { return !steps() })
	require.Empty(t, ok(t, 1, "images", "-q", "cancelled"))
}

// TestBuildOnFullDisk says so, leaves no name and keeps the cache. Only the node's own socket keeps
// a build there: the cluster's passes it on.
func TestBuildOnFullDisk(t *testing.T) {
	l := own(t, 2)
	disk := smallDisk(t, l, 1, "160M")
	require.Zero(t, onCluster(t, l, 1, "load", "-q", "-i", shared.busybox).code)
	built := func(tag, more string) result {
		dir := t.TempDir()
		text := "FROM busybox\nRUN head -c 8 /dev/urandom >/one\n" + more
		require.NoError(t, os.WriteFile(filepath.Join(dir, "Dockerfile"), []byte(text), 0o644))
		return onNode(t, l, 1, "build", "-t", tag, dir)
	}
	inspect := []string{"image", "inspect", "-f", "{{json .RootFS.Layers}}"}
	r := built("before:1", "")
	require.Zero(t, r.code, "%s%s", r.out, r.err)
	free := fill(t, disk, 16<<20)
	for _, buildkit := range []string{"0", "1"} {
		t.Setenv("DOCKER_BUILDKIT", buildkit)
		dir := directory(t, map[string]string{"Dockerfile": "FROM busybox\nRUN dd if=/dev/zero of=/two bs=1M count=20\n"})
		succeeded(t, onCluster(t, l, 1, "build", "-t", "moved:"+buildkit, dir))
		builtOn(t, l, 2, "moved:"+buildkit)
		require.NotContains(t, succeeded(t, built("before:1", "")), "Building on")
	}
	r = built("full:1", "RUN dd if=/dev/urandom of=/two bs=1M count=64\n")
	require.NotZero(t, r.code)
	require.Contains(t, strings.ToLower(r.out+r.err), noSpace)
	r = built("full:1", "RUN dd if=/dev/urandom of=/two bs=1M count=10\n") // the step has room, the image hasn't
	require.NotZero(t, r.code)
	require.Contains(t, strings.ToLower(r.out+r.err), noSpace)
	require.Empty(t, onCluster(t, l, 1, "images", "-q", "full").out)
	free()
	r = built("after:1", "")
	require.Zero(t, r.code, "%s%s", r.out, r.err)
	require.Equal(t, onCluster(t, l, 1, append(inspect, "before:1")...).out, onCluster(t, l, 1, append(inspect, "after:1")...).out)
}
