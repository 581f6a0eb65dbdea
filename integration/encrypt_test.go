package integration

import (
	"bytes"
	"encoding/binary"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/integration/lab"
)

// TestEncryptedTraffic: whoever sees the packets between hosts can't read what containers say.
func TestEncryptedTraffic(t *testing.T) {
	l := own(t, 2)
	r := onCluster(t, l, 1, "network", "create", "-o", "encrypted", "safe")
	require.Contains(t, r.err, "network.encrypt")
	seen := eavesdrop(t, l, 1, "the secret word")
	talk := func(networks ...string) {
		for _, network := range networks {
			addr := onCluster(t, l, 1, "run", "-d", "--network", network, "-e", "constraint:node==node2", "-e", "TEXT=the secret word", "web:1")
			require.Zero(t, addr.code, addr.err)
			id := addr.out[:12]
			ip := onCluster(t, l, 1, "inspect", "-f", "{{(index .NetworkSettings.Networks \""+network+"\").IPAddress}}", id).out
			within(t, 20*time.Second, "an answer from the other host", func() bool {
				r := onCluster(t, l, 1, "run", "--rm", "--network", network, "-e", "constraint:node==node1", "web:1", "/web", "-get", "http://"+ip[:len(ip)-1]+"/")
				return bytes.Contains([]byte(r.out), []byte("the secret word"))
			})
		}
	}
	require.Zero(t, onCluster(t, l, 1, "load", "-q", "-i", shared.web).code)
	require.Zero(t, onCluster(t, l, 1, "network", "create", "open").code)
	talk("open", "bridge")
	require.True(t, seen.Load(), "without encryption it can be read, or this test sees nothing")

	for n := 1; n <= 2; n++ {
		reconfigure(t, l, n, "\n[network]\nencrypt = true\n")
	}
	seen.Store(false)
	r = onCluster(t, l, 1, "network", "create", "-o", "encrypted", "safe")
	require.Zero(t, r.code, r.err)
	talk("safe", "open", "bridge")
	require.False(t, seen.Load())

	require.Zero(t, shoalOn(t, l, 2, "leave").code)
	within(t, 10*time.Second, "no tunnel outside a cluster", func() bool {
		out, err := exec.Command("nsenter", "--net="+filepath.Join(filepath.Dir(l.Log(2)), "namespace"), "cat", "/proc/self/net/dev").Output()
		return err == nil && !bytes.Contains(out, []byte("shoalw-"))
	})
	for _, port := range []string{"7946", "7947", "7948"} {
		r := onCluster(t, l, 1, "run", "--rm", "-e", "constraint:node==node1", "web:1", "/web", "-get", "http://"+l.Status(t.Context())[0].Address+":"+port)
		require.Contains(t, r.out+r.err, "deadline exceeded", "what nodes say to each other is closed to containers")
	}
}

// encryptTraffic follows what the page says.
func encryptTraffic(t *testing.T, s *section) {
	l, settings := s.up(t, 2), s.next(t)
	for n := 1; n <= 2; n++ {
		reconfigure(t, l, n, "\n"+settings+"\n")
	}
	within(t, 30*time.Second, "both nodes encrypt", func() bool {
		return onCluster(t, l, 1, "network", "create", "-o", "encrypted", "safe").code == 0
	})
}

// eavesdrop listens to all packets of a node's link until the test ends, and tells whether a word
// was in one.
func eavesdrop(t *testing.T, l *lab.Lab, n int, word string) *atomic.Bool {
	t.Helper()
	socket := make(chan int)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread ends here
		ns, err := os.Open(filepath.Join(filepath.Dir(l.Log(n)), "namespace"))
		assert.NoError(t, err)
		assert.NoError(t, unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET))
		link, err := net.InterfaceByName("eth0")
		assert.NoError(t, err)
		all := binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, unix.ETH_P_ALL))
		s, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, int(all))
		assert.NoError(t, err)
		assert.NoError(t, unix.Bind(s, &unix.SockaddrLinklayer{Protocol: all, Ifindex: link.Index}))
		assert.NoError(t, unix.SetsockoptTimeval(s, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Usec: 100_000}))
		socket <- s
	}()
	s, seen, end, ended := <-socket, &atomic.Bool{}, make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		for packet := make([]byte, 1<<16); ; {
			n, _, err := unix.Recvfrom(s, packet, 0)
			if err == nil && bytes.Contains(packet[:n], []byte(word)) {
				seen.Store(true)
			}
			select {
			case <-end:
				return
			default:
			}
		}
	}()
	t.Cleanup(func() { close(end); <-ended; unix.Close(s) })
	return seen
}

// reconfigure adds to the settings of a node's agent, and restarts it. It returns when all nodes are
// in the cluster again.
func reconfigure(t *testing.T, l *lab.Lab, n int, added string) {
	t.Helper()
	path := filepath.Join(filepath.Dir(l.Log(n)), "agent.toml")
	old, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(path, append(old, added...), 0o600))
	require.NoError(t, l.Stop(t.Context(), n))
	require.NoError(t, l.Start(t.Context(), n))
	allReady(t, l)
}
