package integration

import (
	"context"
	"encoding/json"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/cmd/shoal/slim"
)

// TestSlimPostgres cuts Debian's PostgreSQL out of an image with other servers, and runs it on another host.
func TestSlimPostgres(t *testing.T) {
	large, small, archive := imageName(t), imageName(t), filepath.Join(t.TempDir(), "root.tar")
	succeeded(t, runCommand(t, exec.Command("compose/rootfs.sh", archive)))
	ok(t, 1, "import", "-c", "USER postgres", "-c", "ENV PGDATA=/tmp/data", archive, large)
	cut := func(args ...string) result {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
		defer cancel()
		args = append([]string{"-H", shared.lab.Socket(1), "image", "slim", large, "-t", small, "--json"}, args...)
		return runCommand(t, exec.CommandContext(ctx, shared.shoal, args...))
	}
	r := cut("--keep", "/usr/bin/mysql")
	require.Equal(t, 1, r.code)
	require.Contains(t, r.err, "does not exist in the image")
	require.Empty(t, ok(t, 1, "images", "-q", small))

	r = cut("--keep", "/usr/bin/postgres", "--keep", "initdb", "--keep", "sh", "--keep", "/usr/lib/postgresql", "--keep", "/usr/share/postgresql")
	t.Log(succeeded(t, r))
	var made slim.Result
	require.NoError(t, json.Unmarshal([]byte(r.out), &made))
	require.Less(t, made.Size, made.SourceSize)
	require.Empty(t, ok(t, 1, "ps", "-aq", "-f", "ancestor="+large))
	require.Contains(t, ok(t, 2, "run", "--rm", "-e", "constraint:node==node2", small, "sh", "-ec", `
test ! -e /usr/bin/haproxy; test ! -e /lib/*/libcurl.so.4
initdb --no-sync --locale=C; echo 'SELECT 6*7 AS answer' | postgres --single -F postgres`), `answer = "42"`)
}
