// Package slim makes a small image of some programs of a large one, without running any of them.
package slim

import (
	"archive/tar"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/distribution/reference"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/image"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/client"
)

// maxImage bounds the files of an image, in bytes.
const maxImage = 64 << 30

// Options say what to make.
type Options struct {
	Image string
	Keep  []string // files, directories, and commands in the image's PATH
	Tag   string   // empty: the image's name with -slim
}

// Result describes the new image.
type Result struct {
	Name             string
	Size, SourceSize int64 // of the files as an archive, in bytes
	Warnings         []string
}

// Make gives the engine an image of one layer, with the configuration of the large one.
func Make(ctx context.Context, e *client.Client, o Options) (Result, error) {
	source, err := e.InspectImage(ctx, o.Image, api.ImageInspectOptions{})
	if err != nil {
		return Result{}, err
	}
	name, err := newName(o, source.RepoTags)
	if err != nil {
		return Result{}, err
	}
	spool, err := os.CreateTemp("", "shoal-slim")
	if err != nil {
		return Result{}, err
	}
	defer spool.Close()
	if err := os.Remove(spool.Name()); err != nil {
		return Result{}, err
	}
	size, err := export(ctx, e, source.ID, spool)
	if err != nil {
		return Result{}, fmt.Errorf("copy the image's files to TMPDIR: %w", err)
	}
	t, err := readTree(io.NewSectionReader(spool, 0, size))
	if err != nil {
		return Result{}, fmt.Errorf("read the image's files: %w", err)
	}
	var config ocispec.ImageConfig
	if source.Config != nil {
		config = source.Config.ImageConfig
	}
	s, err := choose(ctx, t, config, o.Keep)
	if err != nil {
		return Result{}, err
	}
	sum := digest.Canonical.Digester()
	err = t.write(io.MultiWriter(spool, sum.Hash()), s.kept) // behind the large archive
	end, seekErr := spool.Seek(0, io.SeekCurrent)
	if err := errors.Join(err, seekErr); err != nil {
		return Result{}, fmt.Errorf("write the layer to TMPDIR: %w", err)
	}
	err = load(ctx, e, name, configuration(source, o, sum.Digest()), io.NewSectionReader(spool, size, end-size))
	return Result{name, end - size, size, s.warnings}, err
}

func newName(o Options, tags []string) (string, error) {
	if o.Tag == "" {
		n, err := reference.ParseDockerRef(o.Image)
		if err != nil || !slices.Contains(tags, reference.FamiliarString(n)) {
			return "", errors.New("name the new image with --tag")
		}
		o.Tag = n.String() + "-slim"
	}
	n, err := reference.ParseDockerRef(o.Tag)
	if _, tagged := n.(reference.Tagged); err != nil || !tagged {
		return "", fmt.Errorf("invalid name %q: write --tag NAME[:TAG]", o.Tag)
	}
	return reference.FamiliarString(n), nil
}

// export copies an image's files out of a container that never starts.
func export(ctx context.Context, e *client.Client, id string, to io.Writer) (size int64, err error) {
	c, err := e.CreateContainer(ctx, api.CreateOptions{
		Config:     &container.Config{Image: id, Entrypoint: []string{"shoal-image-slim"}, Env: []string{"affinity:image==~" + id}},
		HostConfig: &container.HostConfig{NetworkMode: "none"},
	})
	if err != nil {
		return 0, err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
		defer cancel()
		err = errors.Join(err, e.RemoveContainer(ctx, c.ID, api.RemoveOptions{Volumes: true}))
	}()
	files, err := e.ExportContainer(ctx, c.ID)
	if err != nil {
		return 0, err
	}
	defer files.Close()
	if size, err = io.Copy(to, io.LimitReader(files, maxImage)); size == maxImage {
		return 0, fmt.Errorf("the image is larger than %d GiB", maxImage>>30)
	}
	return size, err
}

func configuration(source image.InspectResponse, o Options, layer digest.Digest) any {
	now := time.Now().UTC()
	return struct {
		ocispec.Image
		Config any `json:"config"` // with Docker's own fields, such as the health check
	}{ocispec.Image{
		Created:  &now,
		Platform: ocispec.Platform{OS: source.Os, Architecture: source.Architecture, Variant: source.Variant},
		RootFS:   ocispec.RootFS{Type: "layers", DiffIDs: []digest.Digest{layer}},
		History:  []ocispec.History{{Created: &now, CreatedBy: "shoal image slim " + o.Image + " --keep " + strings.Join(o.Keep, " --keep ")}},
	}, source.Config}
}

func load(ctx context.Context, e *client.Client, name string, config any, layer *io.SectionReader) error {
	r, w := io.Pipe()
	defer r.Close()
	go func() { w.CloseWithError(writeArchive(w, name, config, layer)) }()
	progress, err := e.LoadImages(ctx, r, api.LoadOptions{Quiet: true})
	if err != nil {
		return err
	}
	for p, err := range api.All(progress) {
		if err != nil {
			return err
		}
		if p.Error != nil {
			return errors.New(p.Error.Message)
		}
	}
	return nil
}

// writeArchive writes what docker save would.
func writeArchive(to io.Writer, name string, config any, layer *io.SectionReader) error {
	files := map[string]*io.SectionReader{"layer.tar": layer}
	manifest := []map[string]any{{"Config": "config.json", "RepoTags": []string{name}, "Layers": []string{"layer.tar"}}}
	for file, v := range map[string]any{"config.json": config, "manifest.json": manifest} {
		raw, err := json.Marshal(v)
		if err != nil {
			return err
		}
		files[file] = io.NewSectionReader(bytes.NewReader(raw), 0, int64(len(raw)))
	}
	w := tar.NewWriter(to)
	for _, file := range slices.Sorted(maps.Keys(files)) {
		if err := w.WriteHeader(&tar.Header{Name: file, Mode: 0o644, Size: files[file].Size()}); err != nil {
			return err
		}
		if _, err := io.Copy(w, files[file]); err != nil {
			return err
		}
	}
	return w.Close()
}
