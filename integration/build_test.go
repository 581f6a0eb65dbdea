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

// directory has some files, by name.
func directory(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, text := range files {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}
	return dir
}

// build runs docker build on a node, with files of the context by name.
func build(t *testing.T, n int, files map[string]string, options ...string) result {
	t.Helper()
	unpackBuilder(t, n)
	return onCluster(t, shared.lab, n, append([]string{"build", directory(t, files)}, options...)...)
}

// unpackBuilder has a node start its first builder. With the race detector on a busy machine, that
// can take longer than buildx waits.
func unpackBuilder(t *testing.T, n int) {
	t.Helper()
	if _, err := os.Stat(filepath.Join(shared.lab.Data(n), "builder/log")); err != nil {
		succeeded(t, runCommand(t, exec.Command("curl", "-fsS", "-m", "120", "-X", "POST", "--unix-socket", shared.lab.Socket(n), "http://x/build/cancel?id=none")))
	}
}

// succeeded returns all the output of a command that must not have failed.
func succeeded(t *testing.T, r result) string {
	t.Helper()
	require.Zero(t, r.code, "%s%s", r.out, r.err)
	return r.out + r.err
}

// imageName is an image name nobody else has, removed with the test.
func imageName(t *testing.T) string {
	s := fmt.Sprintf("image%d", shared.counter.Add(1))
	forget(t, s)
	return s
}

// endlessStep is a command that no other test on this machine runs.
func endlessStep() string { return fmt.Sprintf("sleep 7777 %d %d", os.Getpid(), shared.counter.Add(1)) }

// processesOf lists the PIDs of the processes whose whole command line matches.
func processesOf(command string) []string {
	out, _ := exec.Command("pgrep", "-fx", command).Output()
	return strings.Fields(string(out))
}

// TestBuild builds on one host what runs on another, by both ways that docker's clients know.
func TestBuild(t *testing.T) {
	for i, failure := range []string{"returned a non-zero code: 7", "exit code: 7"} {
		buildkit := fmt.Sprint(i)
		t.Run("DOCKER_BUILDKIT="+buildkit, func(t *testing.T) {
			t.Setenv("DOCKER_BUILDKIT", buildkit)
			image := fmt.Sprintf("built%d:1", i)
			r := build(t, 2, map[string]string{"hello": "hello ", "Dockerfile": `FROM busybox AS first
ARG WHO=nobody
RUN echo $WHO >/who
FROM busybox
COPY hello /
COPY --from=first /who /
CMD cat /hello /who
`}, "-t", image, "--build-arg", "WHO=world", "--label", "tier=web")
			require.Zero(t, r.code, "%s%s", r.out, r.err)
			require.Equal(t, "hello world", ok(t, 3, "run", "--rm", "-e", "constraint:node==node3", image))
			require.Equal(t, "web", ok(t, 1, "image", "inspect", "-f", "{{.Config.Labels.tier}}", image))

			r = build(t, 2, map[string]string{"Dockerfile": "FROM " + image + "\nRUN echo no; exit 7\n"}, "-t", "never:1")
			require.NotZero(t, r.code)
			require.Contains(t, r.out+r.err, failure)
			r = build(t, 2, map[string]string{"Dockerfile": "FROM busybox\nRUUN true\n"})
			require.NotZero(t, r.code)
			require.Contains(t, r.out+r.err, "unknown instruction: RUUN")
			require.Empty(t, ok(t, 2, "images", "-q", "never"))

			id := strings.TrimSpace(build(t, 1, map[string]string{"Dockerfile": "FROM busybox\nCMD echo unnamed\n"}, "-q").out)
			require.Equal(t, "unnamed", ok(t, 1, "run", "--rm", id))
		})
	}
}

// TestClassicBuildTakesWhatItIsGiven: its own files, however alike another build's are, their modes, and limits.
func TestClassicBuildTakesWhatItIsGiven(t *testing.T) {
	t.Setenv("DOCKER_BUILDKIT", "0")
	unpackBuilder(t, 1)
	for _, word := range []string{"one", "two"} {
		dir := directory(t, map[string]string{"word": word, "Dockerfile": "FROM busybox\nCOPY word /\nRUN echo $(cat /word) $(stat -c %a /word) $(ulimit -n)\n"})
		file := filepath.Join(dir, "word")
		require.NoError(t, os.Chmod(file, os.ModeSetuid|0o755))
		require.NoError(t, os.Chtimes(file, time.Unix(1, 0), time.Unix(1, 0)))
		require.Contains(t, ok(t, 1, "build", "--no-cache", "--ulimit", "nofile=99", "-m", "200m", "-t", imageName(t), dir), word+" 4755 99")
	}
}

// TestRemovedNameStaysAway although another host had an earlier build under it.
func TestRemovedNameStaysAway(t *testing.T) {
	image := imageName(t)
	for n := 1; n <= 2; n++ {
		succeeded(t, build(t, n, map[string]string{"Dockerfile": fmt.Sprintf("FROM busybox\nLABEL %s=%d\n", image, n)}, "-t", image, "--add-host", "h:host-gateway"))
	}
	ok(t, 3, "rmi", image)
	builtOn(t, shared.lab, 0, image)
}

// TestBuildsKeepImagesPrivate: a node gets a private image's files neither with what is built on it nor
// from the cache.
func TestBuildsKeepImagesPrivate(t *testing.T) {
	t.Parallel()
	l := own(t, 2)
	dockerAt(t, l.Socket(1), "load", "-q", "-i", shared.busybox)
	built := func(n int, image, dockerfile string) string {
		dockerAt(t, l.Socket(n), "build", "-t", image, directory(t, map[string]string{"Dockerfile": dockerfile}))
		return dockerAt(t, l.Socket(n), "run", "--rm", "-e", fmt.Sprint("constraint:node==node", n), image, "cat", "/secret")
	}
	const stage = "FROM busybox AS a\nRUN cat /proc/sys/kernel/random/uuid >/secret\n"
	secret := built(1, "base", stage+"FROM busybox\nCOPY --from=a /secret /secret\n")
	succeeded(t, shoalOn(t, l, 1, "image", "private", "base", "--node", "node1"))
	require.Equal(t, secret, built(1, "derived", "FROM base\nRUN touch /more\n"))
	require.Contains(t, onCluster(t, l, 1, "run", "--rm", "-e", "constraint:node==node2", "derived", "true").err, "is private to node1")
	require.NotEqual(t, secret, built(2, "stage", stage))
}

// TestBuildStepsAreContainers: a step reaches what containers do, and not more: neither the registry
// of its host nor what nodes say to each other.
func TestBuildStepsAreContainers(t *testing.T) {
	web := in(t, 3, "--network", "bridge")
	r := build(t, 1, map[string]string{"Dockerfile": fmt.Sprintf(`FROM busybox
RUN wget -qO- http://%s/ | grep '%[1]s from'
RUN ! nc -w 1 127.0.0.1 5000 </dev/null
RUN for p in 7946 7947 7948 5000; do ! nc -w 1 %s $p </dev/null || exit 1; done
`, web, address(1))}, "--no-cache", "-t", "steps:1")
	require.Zero(t, r.code, "%s%s", r.out, r.err)
	r = build(t, 1, map[string]string{"Dockerfile": "FROM busybox\nRUN true\n"}, "--no-cache", "--network", "host")
	require.NotZero(t, r.code)
}

// TestKilledBuilder says so, leaves neither step nor name behind, and keeps the cache.
func TestKilledBuilder(t *testing.T) {
	good, image := "FROM busybox\nRUN head -c 8 /dev/urandom >/"+name(t)+"\n", imageName(t)
	built := func() string {
		succeeded(t, build(t, 3, map[string]string{"Dockerfile": good}, "-t", image))
		return layers(t, 3, image)
	}
	before := built()
	for _, c := range []struct {
		asked          int
		buildkit, says string
	}{{3, "0", "the builder ended during the build"}, {3, "1", "the builder ended during the build"}, {1, "1", "lost the builder of node3"}} {
		t.Setenv("DOCKER_BUILDKIT", c.buildkit)
		step, done := endlessStep(), make(chan result, 1)
		go func() {
			done <- build(t, c.asked, map[string]string{"Dockerfile": good + "RUN " + step}, "-t", "killed:1", "--build-arg", "constraint:node==node3")
		}()
		within(t, time.Minute, "the step runs", func() bool { return len(processesOf(step)) > 0 })
		builder := processesOf(".*/shoal-builder -root " + shared.lab.Data(3) + "/.*")
		require.NoError(t, exec.Command("kill", append([]string{"-9"}, builder...)...).Run())
		r := <-done
		require.NotZero(t, r.code)
		require.Contains(t, r.out+r.err, c.says)
		require.Equal(t, before, built())
		within(t, time.Minute, "the step ends", func() bool { return len(processesOf(step)) == 0 })
	}
	require.Empty(t, ok(t, 3, "images", "-q", "killed"))
}

// TestBuildxFeatures work on the host that is asked, and through it on another.
func TestBuildxFeatures(t *testing.T) {
	private := directory(t, map[string]string{"secret": "hush"})
	succeeded(t, runCommand(t, exec.Command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", private+"/key")))
	add, err := exec.LookPath("ssh-add")
	require.NoError(t, err)
	tools := t.TempDir()
	succeeded(t, runCommand(t, exec.Command("sh", "-c", `cp -L --parents "$0" $(ldd "$0" | grep -o '/[^ ]*') "$1"`, add, tools)))
	public, err := os.ReadFile(private + "/key.pub")
	require.NoError(t, err)
	for _, node := range []string{"node1", "node2"} {
		files := map[string]string{"Dockerfile": fmt.Sprintf(`FROM --platform=$BUILDPLATFORM busybox AS work
ARG TARGETARCH
WORKDIR /out
RUN --mount=type=cache,target=/cache,id=%[1]s echo %[1]s kept >/cache/file
RUN --mount=type=cache,target=/cache,id=%[1]s --mount=type=secret,id=s --mount=from=tools,target=/tools,rw --mount=type=ssh,target=/tools/agent <<END
set -e
cat /cache/file /run/secrets/s >all
echo " $TARGETARCH" >>all
mkdir /tools/dev && touch /tools/dev/null
SSH_AUTH_SOCK=/agent chroot /tools %[2]s -L >>all
END
COPY <<END /new/directory/file
text
END
USER nobody
RUN ! test -e /run/secrets/s && cat /out/all /new/directory/file /etc/hosts /etc/resolv.conf
FROM scratch AS result
COPY --from=work /out /
FROM busybox
RUN false
`, name(t), add)}
		out := t.TempDir()
		succeeded(t, build(t, 1, files, "--build-arg", "constraint:node=="+node, "--build-context", "tools="+tools,
			"--secret", "id=s,src="+private+"/secret", "--ssh", "default="+private+"/key",
			"--target", "result", "--platform", "linux/riscv64", "--output", out))
		all, err := os.ReadFile(filepath.Join(out, "all"))
		require.NoError(t, err)
		require.Contains(t, string(all), "kept\nhush riscv64\nssh-ed25519 "+strings.Fields(string(public))[1])
	}
}

func TestBuildForAnotherPlatform(t *testing.T) {
	for _, buildkit := range []string{"0", "1"} {
		t.Setenv("DOCKER_BUILDKIT", buildkit)
		image := imageName(t)
		files := map[string]string{"file": image, "Dockerfile": "FROM scratch AS one\nCOPY file /\nFROM one\nRUN false\n"}
		succeeded(t, build(t, 1, files, "-t", image, "--platform", "linux/riscv64", "--target", "one"))
		require.Equal(t, "riscv64", ok(t, 2, "image", "inspect", "-f", "{{.Architecture}}", image))
	}
}

func TestBuildPushes(t *testing.T) {
	host, stop := registry(t, 2, 5089, false)
	image := host + "/" + name(t)
	files := map[string]string{"file": image, "Dockerfile": "FROM busybox\nCOPY file /\n"}
	succeeded(t, build(t, 1, files, "--push", "-t", image))
	ok(t, 1, "rmi", image)
	succeeded(t, build(t, 3, map[string]string{"Dockerfile": "FROM " + image + "\nRUN cat /file\n"}, "--output", "type=cacheonly"))
	stop()
	require.NotZero(t, build(t, 1, files, "--push", "-t", image).code)
	require.Empty(t, ok(t, 1, "images", "-q", image))
}
