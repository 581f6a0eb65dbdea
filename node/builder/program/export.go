package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"maps"
	"slices"
	"strings"

	"github.com/distribution/reference"
	"github.com/moby/buildkit/exporter"
)

// toEngine makes results images of the cluster, by pushing them to the agent's registry, which takes
// their final names.
type toEngine struct{ exporter.Exporter }

// Resolve implements exporter.Exporter.
func (e toEngine) Resolve(ctx context.Context, id int, attrs map[string]string) (exporter.ExporterInstance, error) {
	attrs = maps.Clone(attrs)
	if attrs == nil {
		attrs = map[string]string{}
	}
	var names []string
	push := truth(attrs["push"])
	for _, name := range strings.Split(attrs["name"], ",") {
		if name == "" {
			continue
		}
		n, err := reference.ParseNormalizedNamed(name)
		if err != nil {
			return nil, err
		}
		if push { // first, so that a failed push leaves no name in the cluster
			names = slices.Insert(names, 0, name)
		}
		names = append(names, registryHost+"/"+asPath(reference.TagNameOnly(n)))
	}
	if len(names) == 0 { // it is known by its digest only
		names = []string{registryHost + "/" + unnamed + ":" + strings.ToLower(rand.Text())}
	}
	attrs["name"], attrs["push"], attrs["store"], attrs["unpack"] = strings.Join(names, ","), "true", "false", "false"
	if attrs["compression"] == "" && !push {
		attrs["compression"] = "uncompressed"
	}
	return e.Exporter.Resolve(ctx, id, attrs)
}

// unnamed is the repository of images that have no name. The agent forgets the tag.
const unnamed = "shoal.build/unnamed"

// asPath makes a name part of a path, which can't have a registry's port. The agent undoes it.
func asPath(n reference.Named) string {
	host, rest, _ := strings.Cut(n.String(), "/")
	if !strings.Contains(host, ":") {
		return n.String()
	}
	return "shoal.build/at/" + hex.EncodeToString([]byte(host)) + "/" + rest
}
