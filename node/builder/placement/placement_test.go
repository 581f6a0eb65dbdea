package placement

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// nodes makes the Placers of a, b and c. Those named in full have no room; those in down don't answer.
func nodes(t *testing.T, full, down string) map[string]*Placer {
	ids := []string{"a", "b", "c"}
	all, servers := map[string]*Placer{}, map[string]*httptest.Server{}
	for i, id := range ids {
		all[id] = New(Config{
			Self:       id,
			Members:    func() []Node { return []Node{{"a", "A"}, {"b", "B"}, {"c", "C"}} },
			Candidates: func([]string) ([]string, error) { return slices.Concat(ids[i:], ids[:i]), nil },
			HasRoom:    func() bool { return !strings.Contains(full, id) },
			Send: func(node string, r *http.Request) (*http.Response, error) {
				if strings.Contains(down, node) {
					return nil, http.ErrServerClosed
				}
				r.URL.Host = servers[node].Listener.Addr().String()
				return servers[node].Client().Do(r)
			},
		})
		servers[id] = httptest.NewServer(all[id].Peers())
		t.Cleanup(servers[id].Close)
	}
	return all
}

func TestFirstNodeWithRoom(t *testing.T) {
	for _, c := range []struct{ full, down, want string }{
		{"", "", ""}, {"a", "", "B"}, {"ab", "", "C"}, {"a", "b", "C"}, {"abc", "", ""}, {"a", "bc", ""},
	} {
		for _, key := range []string{"", "1", "2", "3"} {
			n, err := nodes(t, c.full, c.down)["a"].place(t.Context(), Request{Key: key})
			require.NoError(t, err)
			require.Equal(t, c.want, n.Name, "%+v", c)
		}
	}
}

func TestOverlappingBuildsShareANode(t *testing.T) {
	all := nodes(t, "", "")
	running, end := context.WithCancel(t.Context())
	defer end()
	for _, c := range []struct{ asked, key, want string }{
		{"b", "web", ""}, {"a", "web", "B"}, {"c", "web", "B"}, {"a", "db", ""}, {"a", "", ""}, {"b", "", ""},
	} {
		n, err := all[c.asked].place(running, Request{Key: c.key})
		require.NoError(t, err)
		require.Equal(t, c.want, n.Name, "%+v", c)
	}
	end()
	for _, p := range all {
		require.Eventually(t, func() bool {
			p.mu.Lock()
			defer p.mu.Unlock()
			return len(p.groups) == 0
		}, time.Minute, time.Millisecond)
	}
}

func TestHasMemory(t *testing.T) {
	require.True(t, hasMemory("MemFree: 1 kB\nMemAvailable:   262144 kB\n"))
	require.False(t, hasMemory("MemTotal: 9999999 kB\nMemAvailable:   262143 kB\n"))
	require.True(t, hasMemory(""))
}
