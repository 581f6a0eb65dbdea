package integration

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/integration/lab"
)

// builtOn checks that only one node has an image.
func builtOn(t *testing.T, l *lab.Lab, node int, image string) {
	t.Helper()
	for n := 1; n <= l.Nodes(); n++ {
		require.Equal(t, n == node, dockerAt(t, l.NodeSocket(n), "images", "-q", image) != "", "%s on node%d", image, n)
	}
}

func TestBuildConstraints(t *testing.T) {
	unpackBuilder(t, 2)
	for i, failure := range []string{"returned a non-zero code: 7", "exit code: 7"} {
		t.Setenv("DOCKER_BUILDKIT", fmt.Sprint(i))
		image := imageName(t)
		files := map[string]string{"file": image, "Dockerfile": "FROM busybox\nCOPY file /\nRUN echo says $(cat /file)\n"}
		out := succeeded(t, build(t, 1, files, "-t", image, "--build-arg", "constraint:node!=/node[13]/"))
		require.Contains(t, out, "Building on node2")
		require.Contains(t, out, "says "+image)
		builtOn(t, shared.lab, 2, image)

		files["Dockerfile"] += "RUN exit 7\n"
		for node, says := range map[string]string{"node2": failure, "nowhere": "no node fits"} {
			r := build(t, 1, files, "--build-arg", "constraint:node=="+node)
			require.NotZero(t, r.code)
			require.Contains(t, r.out+r.err, says)
		}
	}
}

// TestSameBuildsAtOnce do the work once, on whichever hosts they are asked for.
func TestSameBuildsAtOnce(t *testing.T) {
	allReady(t, shared.lab)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	step, image := endlessStep(), name(t)
	dir := directory(t, map[string]string{"Dockerfile": "FROM busybox\nRUN " + step + "; head -c 8 /dev/urandom >/one\n"})
	var ends []func()
	for i, n := range []int{1, 1, 2} {
		unpackBuilder(t, n)
		tag := fmt.Sprint(image, ":", i)
		cmd := shared.command(ctx, n, "build", "--progress", "plain", "-t", tag, dir)
		progress, err := cmd.StderrPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		for lines := bufio.NewScanner(progress); !strings.Contains(lines.Text(), "RUN "+step); {
			last := lines.Text()
			require.True(t, lines.Scan(), last)
		}
		ends = append(ends, func() {
			rest, _ := io.ReadAll(progress)
			require.NoError(t, cmd.Wait(), "%s", rest)
			require.Equal(t, layers(t, 1, image+":0"), layers(t, n, tag))
		})
	}
	within(t, time.Minute, "the step runs", func() bool { return len(processesOf(step)) > 0 })
	require.Len(t, processesOf(step), 1)
	require.NoError(t, exec.Command("kill", processesOf(step)...).Run())
	for _, end := range ends {
		end()
	}
}

// TestComposeBuildsOnThreeHosts builds each service on one host and runs it on another. Two share
// their context, and one is based on a service with another context.
func TestComposeBuildsOnThreeHosts(t *testing.T) {
	for n := 1; n <= 3; n++ {
		unpackBuilder(t, n)
	}
	project := name(t)
	other := directory(t, map[string]string{"word": "other", "Dockerfile": "FROM base\nCOPY word /more\nRUN cat /more >>/word\n"})
	dir := directory(t, map[string]string{
		"word":       project,
		"Dockerfile": "FROM busybox\nARG WHO\nCOPY word /\nRUN echo -n $WHO >>/word\nCMD cat /word\n",
		"compose.yaml": `services:
  a:
    build: {context: ., args: [WHO=a]}
    environment: ["constraint:node==node2"]
  b:
    build: {context: ., args: [WHO=b, "constraint:node==node2"]}
    environment: ["constraint:node==node3"]
  c:
    build: {context: ` + other + `, args: ["constraint:node==node3"], additional_contexts: {base: "service:a"}}
    environment: ["constraint:node==node1"]
`})
	file := filepath.Join(dir, "compose.yaml")
	defer ok(t, 1, "compose", "-p", project, "-f", file, "down", "--rmi", "all")
	out := succeeded(t, onCluster(t, shared.lab, 1, "compose", "-p", project, "-f", file, "up", "--build", "-d"))
	require.Contains(t, out, "Building on node2")
	require.Contains(t, out, "Building on node3")
	for i, word := range []string{"aother", "a", "b"} {
		c := fmt.Sprintf("%s-%c-1", project, "cab"[i])
		ok(t, 1, "wait", c)
		require.Equal(t, project+word, dockerAt(t, shared.lab.NodeSocket(i+1), "logs", c))
	}
}
