package builder

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/moby/moby/api/types/build"
)

// expireAfter is for how long the build cache of a host stays that builds nothing any more. A builder
// that runs removes what is that old by itself.
const expireAfter = 14 * 24 * time.Hour

// keys is where a builder writes what others may ask it for.
func (b *Builder) keys() string { return filepath.Join(b.cache(), "keys.json") }

// Peers serves builders of other hosts: what this host has built, they needn't build again. Nothing
// is started for them if it has built nothing, unless they pass a build on.
func (b *Builder) Peers() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /builds/keys", func(w http.ResponseWriter, r *http.Request) {
		f, err := os.Open(b.keys())
		if err != nil {
			w.WriteHeader(http.StatusNoContent)
			return
		}
		defer f.Close()
		info, err := f.Stat()
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Etag", fmt.Sprintf(`"%x-%x"`, info.ModTime().UnixNano(), info.Size()))
		http.ServeContent(w, r, "", time.Time{}, f)
	})
	mux.Handle("POST /builds/grpc", b.proxy)
	mux.Handle("POST /builds/session", b.proxy)
	mux.HandleFunc("POST /builds/", func(w http.ResponseWriter, r *http.Request) {
		if b.used() {
			b.proxy.ServeHTTP(w, r)
		}
	})
	return mux
}

// used says whether there is a build cache.
func (b *Builder) used() bool {
	_, err := os.Stat(b.keys())
	return err == nil
}

// Usage tells what the build cache of this host has.
func (b *Builder) Usage(ctx context.Context) ([]build.CacheRecord, error) {
	if !b.used() {
		return nil, nil
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://builder/usage", nil)
	if err != nil {
		return nil, err
	}
	res, err := b.proxy.Transport.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("the builder answers %s", res.Status)
	}
	var items []build.CacheRecord
	return items, json.NewDecoder(res.Body).Decode(&items)
}

// Expire removes the build cache if nobody has built anything for long.
func (b *Builder) Expire(now time.Time) error {
	b.mu.Lock() // no process starts meanwhile
	defer b.mu.Unlock()
	last, err := os.Stat(b.log()) // each builder writes it anew
	if errors.Is(err, fs.ErrNotExist) || err == nil && now.Sub(last.ModTime()) < expireAfter {
		return nil
	}
	if err != nil {
		return err
	}
	if conn, err := b.connect(context.Background()); err == nil {
		return conn.Close()
	}
	return os.RemoveAll(b.cache())
}
