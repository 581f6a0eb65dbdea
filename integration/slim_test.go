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

// TestSlimPostgres cuts Debian's PostgreSQL out of an image with other servers, and runs it.
func TestSlimPostgres(t *testing.T) {
	const large, small = "db:15", "db:15-slim"
	socket, archive := single(t).Socket(1), filepath.Join(t.TempDir(), "root.tar")
	succeeded(t, runCommand(t, exec.Command("compose/rootfs.sh", archive)))
	dockerAt(t, socket, "import", "-c", "USER postgres", "-c", "ENV PGDATA=/tmp/data", archive, large)
	cut := func(args ...string) result {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
		defer cancel()
		args = append([]string{"-H", socket, "image", "slim", large, "--json"}, args...)
		return runCommand(t, exec.CommandContext(ctx, shared.shoal, args...))
	}
	r := cut("--keep", "/usr/bin/mysql")
	require.Equal(t, 1, r.code)
	require.Contains(t, r.err, "does not exist in the image")
	require.Empty(t, dockerAt(t, socket, "images", "-q", small))

	r = cut("--keep", "/usr/bin/postgres", "--keep", "initdb", "--keep", "sh", "--keep", "/usr/lib/postgresql", "--keep", "/usr/share/postgresql")
	t.Log(succeeded(t, r))
	var made slim.Result
	require.NoError(t, json.Unmarshal([]byte(r.out), &made))
	require.Less(t, made.Size, made.SourceSize)
	require.Empty(t, dockerAt(t, socket, "ps", "-aq", "-f", "ancestor="+large))
	require.Contains(t, dockerAt(t, socket, "run", "--rm", small, "sh", "-ec", `
test ! -e /usr/bin/haproxy; test ! -e /lib/*/libcurl.so.4
initdb --no-sync --locale=C; echo 'SELECT 6*7 AS answer' | postgres --single -F postgres`), `answer = "42"`)
}
