package integration

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/integration/lab"
)

// whereIs is the node that a container runs on, once it runs on one alone and nothing is left elsewhere.
func whereIs(t *testing.T, l *lab.Lab, name string) string {
	t.Helper()
	var at string
	within(t, time.Minute, name+" is in one place", func() bool {
		at = strings.TrimSpace(onCluster(t, l, 2, "inspect", "-f", "{{.Node.Name}} {{.State.Status}}", name).out)
		var has []string
		for n := 1; n <= l.Nodes(); n++ {
			if c := onNode(t, l, n, "ps", "-a", "--filter", "name=^"+name+"$", "--format", "{{.State}}"); c.out != "" {
				has = append(has, fmt.Sprintf("node%d %s", n, strings.TrimSpace(c.out)))
			}
		}
		return len(has) == 1 && has[0] == at && strings.HasSuffix(at, " running")
	})
	return strings.TrimSuffix(at, " running")
}

// TestContainerMove brings a container from host to host, and then breaks that off.
func TestContainerMove(t *testing.T) {
	t.Parallel()
	l := own(t, 3)
	dockerAt(t, l.Socket(1), "load", "-q", "-i", shared.busybox)
	dockerAt(t, l.Socket(1), "network", "create", "shop")
	// It takes two seconds to end, in which agents can be killed.
	run := `trap "echo ending; sleep 2; exit" TERM; rm -f /etc/group; echo began | tee -a /data/log >>/wrote; echo began; httpd -p 80 -h /data; while :; do sleep 0.1; done`
	dockerAt(t, l.Socket(1), "run", "-d", "--name", "web", "-e", "constraint:node==node1", "--network", "shop", "-p", "8080:80", "-v", "data:/data", "-v", "/more", "busybox", "sh", "-c", run)
	is := func() string {
		return dockerAt(t, l.Socket(2), "inspect", "-f", "{{.Id}} {{.NetworkSettings.Networks.shop.IPAddress}} {{.HostConfig.PortBindings}}", "web")
	}
	logged := func(line string) int { return strings.Count(onCluster(t, l, 2, "logs", "web").out, line) }
	begun := func() bool { return strings.HasSuffix(onCluster(t, l, 2, "logs", "web").out, "began\n") }
	within(t, time.Minute, "it has begun", begun)
	before := is()
	r := shoalOn(t, l, 2, "container", "move", "web", "node3")
	require.Zero(t, r.code, r.err)
	require.Equal(t, "node3", whereIs(t, l, "web"))
	require.Equal(t, before, is())
	within(t, time.Minute, "it has begun there", begun)
	for _, file := range []string{"/data/log", "/wrote"} {
		require.Equal(t, "began\nbegan", dockerAt(t, l.Socket(1), "exec", "web", "cat", file))
	}
	require.NotZero(t, onCluster(t, l, 1, "exec", "web", "ls", "/etc/group").code, "what it removed of its image is gone")
	require.Equal(t, "began\nending\nbegan", dockerAt(t, l.Socket(1), "logs", "web"))
	require.Zero(t, shoalOn(t, l, 1, "container", "move", "web", "node3").code, "it is there")
	within(t, 10*time.Second, "the published port leads to it", func() bool {
		return shoalOn(t, l, 1, "lab", "--dir", l.Dir(), "exec", "1", "--", "curl", "-fsS", "-m", "2", "http://10.88.0.2:8080/log").out != ""
	})

	dockerAt(t, l.Socket(1), "run", "-d", "--name", "other", "-v", "data:/data", "busybox", "sleep", "1000")
	require.Contains(t, shoalOn(t, l, 1, "container", "move", "web", "node1").err, "other has volume data, too: remove that container first")
	dockerAt(t, l.Socket(1), "rm", "-f", "other")

	// Node 1's agent is killed: first where the container goes, then where it is.
	for _, to := range []string{"node1", "node3"} {
		started, ended := logged("began"), logged("ending")
		moved := make(chan result, 1)
		go func() { moved <- shoalOn(t, l, 2, "container", "move", "web", to) }()
		within(t, time.Minute, "it is asked to end", func() bool { return logged("ending") > ended })
		require.NoError(t, l.Kill(t.Context(), 1))
		require.NoError(t, l.Start(t.Context(), 1))
		<-moved
		allReady(t, l)
		within(t, time.Minute, "it runs again", func() bool { return logged("began") == started+1 })
		whereIs(t, l, "web")
		r := shoalOn(t, l, 2, "container", "move", "web", to)
		require.Zero(t, r.code, r.err)
		require.Equal(t, to, whereIs(t, l, "web"))
		require.Equal(t, before, is())
		within(t, time.Minute, "it has begun there", begun)
	}
	dockerAt(t, l.Socket(1), "rm", "-f", "-v", "web")
	require.Equal(t, "data", dockerAt(t, l.Socket(1), "volume", "ls", "-q"))
}
