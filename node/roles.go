package node

import (
	"context"
	"io"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/image"
	"github.com/moby/moby/api/types/registry"
	"github.com/opencontainers/go-digest"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/image/archive"
	"github.com/shoal-engine/shoal/node/image/inventory"
	"github.com/shoal-engine/shoal/node/image/snapshot"
	"github.com/shoal-engine/shoal/node/network"
)

// Images is what a node needs of its image store.
type Images interface {
	// Get takes a reference, an ID or an unambiguous prefix. Docker's "No such image: x" if NotFound.
	Get(ctx context.Context, ref string) (inventory.Image, error)
	List(ctx context.Context) ([]inventory.Image, error)
	History(ctx context.Context, ref string) ([]image.HistoryResponseItem, error)
	Tag(ctx context.Context, source, target string) error
	// Remove untags or deletes. inUse names the containers (by short ID) that need an image.
	Remove(ctx context.Context, ref string, o api.ImageRemoveOptions, inUse func(id digest.Digest) []string) ([]image.DeleteResponse, error)
	Pull(ctx context.Context, o api.PullOptions) (api.Stream[api.Progress], error)
	// Login tries credentials at a registry; Distribution asks one what a reference means.
	Login(ctx context.Context, a registry.AuthConfig) (registry.AuthResponse, error)
	Distribution(ctx context.Context, ref string, a registry.AuthConfig) (registry.DistributionInspect, error)
	Search(ctx context.Context, o api.SearchOptions) ([]registry.SearchResult, error)
	Push(ctx context.Context, o api.PushOptions) (api.Stream[api.Progress], error)
	Load(ctx context.Context, archive io.Reader, o api.LoadOptions) (api.Stream[api.Progress], error)
	Import(ctx context.Context, tar io.Reader, o api.ImportOptions) (api.Stream[api.Progress], error)
	Save(ctx context.Context, refs []string, p api.Platform) (io.ReadCloser, error)
	// OnChange registers a function called after each change with Docker's action
	// (load, import, pull, push, tag, untag, delete), the image's ID and, where there is one, its name.
	// It is called before Run and never concurrently with itself.
	OnChange(func(action, id, name string))

	// Driver is Docker's name for the way in which root file systems are made. If that isn't the
	// kernel's overlayfs, the error says why.
	Driver() (name string, lacks error)
	// Prepare makes a container's writable layer over an image; Mount makes it
	// usable and returns the path; Unmount undoes Mount; Discard undoes Prepare.
	// All four are idempotent.
	Prepare(ctx context.Context, containerID string, img digest.Digest) error
	Mount(ctx context.Context, containerID string) (snapshot.Root, error)
	Unmount(ctx context.Context, containerID string) error
	Discard(ctx context.Context, containerID string) error
	// Commit makes an image of a container that writes nothing meanwhile.
	Commit(ctx context.Context, containerID string, o archive.CommitOptions) (digest.Digest, error)
	// Changes lists what the container changed of its image.
	Changes(ctx context.Context, containerID string) ([]container.FilesystemChange, error)
	// Usage is the size in bytes of what the container wrote.
	Usage(ctx context.Context, containerID string) (int64, error)
}

// Networker is what a node needs of its network.
type Networker interface {
	// Connect makes a container's network namespace and everything in it. What the
	// container still has is replaced.
	Connect(ctx context.Context, r network.Request) (network.Sandbox, error)
	// Publish makes ports of a connected container answer on the host, all or none. It needs a
	// network that leads elsewhere, and they close with the last such. Taken ports are an error
	// with Docker's text ("… port is already allocated"), which names the container.
	Publish(ctx context.Context, containerID, name string, ports []network.Publish) (network.Sandbox, error)
	// Disconnect frees all that Connect made; again is no error.
	Disconnect(ctx context.Context, containerID string) error
	// Attach puts a connected container into one more network, Detach takes it out of one; again
	// is no error.
	Attach(ctx context.Context, containerID string, a network.Attachment) error
	Detach(ctx context.Context, containerID, networkID string) error
	// Sandbox finds what Connect made, also by an agent before this one.
	Sandbox(containerID string) (network.Sandbox, bool)
	// Info describes the host's default network.
	Info() network.Info
}
