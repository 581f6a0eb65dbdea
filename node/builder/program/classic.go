package main

import (
	"archive/tar"
	"bufio"
	"cmp"
	"compress/bzip2"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/docker/go-units"
	controlapi "github.com/moby/buildkit/api/services/control"
	"github.com/moby/buildkit/client"
	"github.com/moby/buildkit/exporter/containerimage/exptypes"
	"github.com/moby/buildkit/identity"
	"github.com/tonistiigi/fsutil"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// serveBuild is for clients that don't speak BuildKit's protocol: docker-compose 1.29, docker-py, and
// docker before version 23, which sends the files by a session if it is told to use BuildKit.
func (b *builder) serveBuild(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	attrs, err := frontendAttrs(q)
	if err != nil {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusBadRequest)
		_ = json.NewEncoder(w).Encode(map[string]string{"message": err.Error()}) // the client may be gone
		return
	}
	out := &lines{to: json.NewEncoder(w), flush: http.NewResponseController(w).Flush}
	out.to.SetEscapeHTML(false)
	w.Header().Set("Content-Type", "application/json")
	quiet := truth(q.Get("q"))
	ctx := r.Context()
	if alone(withAlone(r)) {
		ctx = metadata.AppendToOutgoingContext(ctx, aloneHeader, "1")
	}
	var id string
	if q.Get("version") == "2" {
		id, err = b.buildOfSession(ctx, q, attrs, out)
	} else {
		var progress io.Writer = out
		if quiet {
			progress = io.Discard
		}
		id, err = b.buildOfFiles(ctx, q, r.Body, attrs, progress)
	}
	if err != nil {
		d := detail(err)
		out.say(map[string]any{"errorDetail": d, "error": d["message"]})
		return
	}
	if q.Get("version") == "2" {
		out.say(map[string]any{"id": "moby.image.id", "aux": map[string]string{"ID": id}})
		return
	}
	out.say(map[string]any{"aux": map[string]string{"ID": id}})
	if quiet {
		out.say(map[string]any{"stream": id + "\n"})
		return
	}
	out.say(map[string]any{"stream": "Successfully built " + strings.TrimPrefix(id, "sha256:")[:12] + "\n"})
	for _, name := range q["t"] {
		out.say(map[string]any{"stream": "Successfully tagged " + name + "\n"})
	}
}

// lines is an answer that is told bit by bit.
type lines struct {
	mu    sync.Mutex
	to    *json.Encoder
	flush func() error
}

func (l *lines) say(v any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	_ = errors.Join(l.to.Encode(v), l.flush()) // the build ends with the request if the client is gone
}

// Write implements io.Writer for text.
func (l *lines) Write(b []byte) (int, error) {
	l.say(map[string]any{"stream": string(b)})
	return len(b), nil
}

// frontendAttrs are the options of a build in BuildKit's words.
func frontendAttrs(q url.Values) (map[string]string, error) {
	attrs := map[string]string{}
	if v := q.Get("dockerfile"); v != "" {
		attrs["filename"] = v
	}
	if v := q.Get("target"); v != "" {
		attrs["target"] = v
	}
	if v := q.Get("platform"); v != "" {
		attrs["platform"] = strings.ToLower(v)
	}
	if truth(q.Get("nocache")) {
		attrs["no-cache"] = ""
	}
	if truth(q.Get("pull")) {
		attrs["image-resolve-mode"] = "pull"
	}
	switch v := q.Get("networkmode"); v {
	case "", "default", "bridge":
	case "none":
		attrs["force-network-mode"] = v
	default:
		return nil, fmt.Errorf("build steps can be in the default network or in none, not in %s", v)
	}
	for _, kind := range []struct{ param, prefix string }{{"buildargs", "build-arg:"}, {"labels", "label:"}} {
		text := q.Get(kind.param)
		if text == "" {
			continue
		}
		var values map[string]*string
		if err := json.Unmarshal([]byte(text), &values); err != nil {
			return nil, fmt.Errorf("invalid %s: %w", kind.param, err)
		}
		for k, v := range values {
			if v != nil {
				attrs[kind.prefix+k] = *v
			}
		}
	}
	if text := q.Get("cachefrom"); text != "" {
		var images []string
		if err := json.Unmarshal([]byte(text), &images); err != nil {
			return nil, fmt.Errorf("invalid cachefrom: %w", err)
		}
		if len(images) > 0 {
			attrs["cache-from"] = strings.Join(images, ",")
		}
	}
	for _, host := range q["extrahosts"] {
		attrs["add-hosts"] = strings.TrimPrefix(attrs["add-hosts"]+","+strings.Replace(host, ":", "=", 1), ",")
	}
	return attrs, addLimits(attrs, q)
}

// addLimits passes on the limits of build steps, and refuses options that would have no effect.
func addLimits(attrs map[string]string, q url.Values) error {
	for _, k := range []string{"squash", "cgroupparent"} {
		if truth(q.Get(k)) {
			return fmt.Errorf("not supported yet: the build option %s", k)
		}
	}
	for _, k := range []string{"memory", "memswap", "cpushares", "cpuperiod", "cpuquota", "shmsize"} {
		if v := q.Get(k); truth(v) {
			attrs[strings.Replace(k, "shmsize", "shm-size", 1)] = v
		}
	}
	for _, k := range []string{"cpusetcpus", "cpusetmems"} { // 0 is a value
		if v := q.Get(k); v != "" {
			attrs[k] = v
		}
	}
	var ulimits []units.Ulimit
	if err := json.Unmarshal([]byte(cmp.Or(q.Get("ulimits"), "null")), &ulimits); err != nil {
		return fmt.Errorf("invalid ulimits: %w", err)
	}
	for _, u := range ulimits {
		attrs["ulimit"] = strings.TrimPrefix(attrs["ulimit"]+","+u.String(), ",")
	}
	return nil
}

func truth(s string) bool { return s != "" && s != "0" && !strings.EqualFold(s, "false") }

// buildOfFiles builds what comes with the request.
func (b *builder) buildOfFiles(ctx context.Context, q url.Values, body io.Reader, attrs map[string]string, out io.Writer) (id string, err error) {
	o := client.SolveOpt{
		Ref: q.Get("buildid"), Frontend: "dockerfile.v0", FrontendAttrs: attrs,
		// With one key for all, BuildKit would reuse another build's file of the same name, size and time.
		SharedKey: identity.NewID(),
		Exports:   []client.ExportEntry{{Type: "moby", Attrs: map[string]string{"name": strings.Join(q["t"], ",")}}},
	}
	if remote := q.Get("remote"); remote != "" {
		attrs["context"] = remote
	} else {
		dir, err := os.MkdirTemp(b.scratch, "context-")
		if err != nil {
			return "", err
		}
		defer os.RemoveAll(dir)
		if err := unpack(dir, body); err != nil {
			return "", fmt.Errorf("read the build's files: %w", err)
		}
		files, err := fsutil.NewFS(dir)
		if err != nil {
			return "", err
		}
		o.LocalMounts = map[string]fsutil.FS{"context": files, "dockerfile": files}
	}
	status := make(chan *client.SolveStatus)
	var told sync.WaitGroup
	told.Go(func() { tell(out, status) })
	res, err := b.local.Solve(ctx, nil, o, status)
	told.Wait()
	if err != nil {
		return "", err
	}
	return res.ExporterResponse[exptypes.ExporterImageConfigDigestKey], nil
}

// buildOfSession builds with the files that a client gives by its session, and passes on what
// BuildKit says.
func (b *builder) buildOfSession(ctx context.Context, q url.Values, attrs map[string]string, out *lines) (id string, err error) {
	if remote := q.Get("remote"); remote != "" && remote != "client-session" {
		attrs["context"] = remote
	}
	ref := q.Get("buildid")
	if ref == "" {
		ref = identity.NewID()
	}
	control := b.local.ControlClient()
	var g errgroup.Group
	following, stop := context.WithCancel(ctx)
	g.Go(func() error {
		s, err := control.Status(following, &controlapi.StatusRequest{Ref: ref})
		for err == nil {
			var now *controlapi.StatusResponse
			if now, err = s.Recv(); err != nil {
				break
			}
			trace, err := proto.Marshal(now)
			if err != nil {
				return err
			}
			out.say(map[string]any{"id": "moby.buildkit.trace", "aux": trace})
		}
		return nil // the build itself says what is wrong
	})
	res, err := control.Solve(ctx, &controlapi.SolveRequest{
		Ref: ref, Session: q.Get("session"), Frontend: "dockerfile.v0", FrontendAttrs: attrs,
		Exporters: []*controlapi.Exporter{{Type: "moby", Attrs: map[string]string{"name": strings.Join(q["t"], ",")}}},
	})
	if err != nil {
		stop()
	}
	_ = g.Wait()
	stop()
	if err != nil {
		return "", err
	}
	return res.ExporterResponse[exptypes.ExporterImageConfigDigestKey], nil
}

// unpack writes a build's files into a directory. Nothing gets out of it.
func unpack(dir string, from io.Reader) error {
	in := bufio.NewReader(from)
	head, _ := in.Peek(3)
	var plain io.Reader = in
	switch {
	case strings.HasPrefix(string(head), "\x1f\x8b"):
		z, err := gzip.NewReader(in)
		if err != nil {
			return err
		}
		plain = z
	case string(head) == "BZh":
		plain = bzip2.NewReader(in)
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	r := tar.NewReader(plain)
	for {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := put(root, h, r); err != nil {
			return fmt.Errorf("%s: %w", h.Name, err)
		}
	}
}

func put(root *os.Root, h *tar.Header, from io.Reader) error {
	name := filepath.Clean(strings.TrimLeft(h.Name, "/"))
	if name == "." {
		return nil
	}
	if err := root.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	mode := h.FileInfo().Mode() & (os.ModePerm | os.ModeSetuid | os.ModeSetgid | os.ModeSticky)
	switch h.Typeflag {
	case tar.TypeDir:
		return errors.Join(root.MkdirAll(name, 0o755), root.Chmod(name, mode))
	case tar.TypeSymlink:
		return root.Symlink(h.Linkname, name)
	case tar.TypeLink:
		return root.Link(filepath.Clean(strings.TrimLeft(h.Linkname, "/")), name)
	case tar.TypeReg:
		f, err := root.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
		if err != nil {
			return err
		}
		_, err = io.Copy(f, from)
		return errors.Join(err, f.Chmod(mode), f.Close(), root.Chtimes(name, h.ModTime, h.ModTime))
	}
	return nil // devices and the like are nothing to copy
}
