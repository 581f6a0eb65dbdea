package api

import (
	"io"
	"slices"
	"time"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/jsonstream"
	"github.com/moby/moby/api/types/network"
	"github.com/moby/moby/api/types/registry"
	"github.com/moby/moby/api/types/system"
)

// Progress is one line of a long job, as Docker's clients draw it.
type Progress = jsonstream.Message

// CreateOptions describe a container to be.
type CreateOptions struct {
	// ID is the container's ID where the caller chose it (a cluster does, so that
	// the claim on the name and the container agree); empty means the engine chooses.
	ID string
	// Name without a leading slash; empty means the engine invents one.
	Name       string
	Platform   Platform
	Config     *container.Config
	HostConfig *container.HostConfig
	Networking *network.NetworkingConfig
	// FilesOf is the ID of the node whose small files the read-only bind mounts are of; empty
	// means the engine's own host.
	FilesOf string
}

// Platform is what an image runs on; the zero value means this engine's own.
type Platform struct{ OS, Architecture, Variant string }

// TerminalSize is in characters.
type TerminalSize struct{ Height, Width uint }

// Options whose fields have a tag "query" are read and written by package query.

// StartOptions of a container; DetachKeys exist for attached starts by clients.
type StartOptions struct {
	DetachKeys string `query:"detachKeys" doc:"keys that detach"`
	Checkpoint string `query:"checkpoint" doc:"not supported yet"`
}

// StopOptions say how a container is asked to end. Signal empty means the
// container's own stop signal, else SIGTERM. Timeout is in seconds: nil means the
// container's own, else 10; negative waits for ever.
type StopOptions struct {
	Signal  string
	Timeout *int
}

// RemoveOptions of a container.
type RemoveOptions struct {
	Volumes bool `query:"v" doc:"with its anonymous volumes"`
	Force   bool `query:"force" doc:"kill it first"`
	// Link is the alias of a link to remove instead.
	Link string `query:"shoal-link" doc:"alias of a link to remove instead"`
}

// ListOptions of containers. Limit > 0 implies All.
type ListOptions struct {
	All, Size bool
	Limit     int
	Filters   Filters
}

// InspectOptions of a container.
type InspectOptions struct {
	Size bool `query:"size" doc:"with sizes"`
}

// StatsOptions choose measurements. CPU time is measured twice, a second apart, so that
// clients can tell a rate, unless OneShot is set.
type StatsOptions struct {
	Stream  bool `query:"stream" default:"1" doc:"go on measuring"`
	OneShot bool `query:"one-shot" doc:"measure once; only without stream"`
}

// CommitOptions describe the image that is made of a container.
type CommitOptions struct {
	Ref     string   // its name; empty means none
	Changes []string // Dockerfile instructions
	Comment string   `query:"comment" doc:"a message"`
	Author  string   `query:"author" doc:"who made it"`
	Pause   bool     `query:"pause" default:"1" doc:"freeze the container's processes meanwhile"`
}

// PathOptions name a file or directory of a container.
type PathOptions struct {
	Path string `query:"path" doc:"path in the container"`
}

// PathArchive is a tar of a file or directory, and the description of that.
type PathArchive struct {
	io.ReadCloser
	Stat container.PathStat
}

// WriteOptions say where and how an archive is unpacked.
type WriteOptions struct {
	Path        string `query:"path" doc:"directory in the container"`
	KeepKind    bool   `query:"noOverwriteDirNonDir" doc:"fail where a directory would replace something else, or be replaced"`
	ToContainer bool   `query:"copyUIDGID" doc:"give files to the container's user"`
}

// LogsOptions choose log lines. Since and Until zero mean no bound; Tail negative
// means all.
type LogsOptions struct {
	Stdout, Stderr, Follow, Timestamps, Details bool
	Since, Until                                time.Time
	Tail                                        int
}

// AttachOptions choose streams. Logs replays what was written before; Stream
// follows what is written from now on.
type AttachOptions struct {
	Stdin      bool   `query:"stdin" doc:"connect stdin"`
	Stdout     bool   `query:"stdout" doc:"connect stdout"`
	Stderr     bool   `query:"stderr" doc:"connect stderr"`
	Logs       bool   `query:"logs" doc:"replay what was written"`
	Stream     bool   `query:"stream" doc:"follow what is written"`
	DetachKeys string `query:"detachKeys" doc:"keys that detach"`
}

// ExecStartOptions say how an exec starts. Stdin, stdout and stderr were chosen
// when it was created.
type ExecStartOptions struct {
	Detach, Tty bool
	Size        TerminalSize
}

// ImageListOptions choose images.
type ImageListOptions struct {
	All, SharedSize, Manifests, Identity bool
	Filters                              Filters
}

// ImageInspectOptions choose detail.
type ImageInspectOptions struct {
	Manifests bool
	Platform  Platform
}

// ImageRemoveOptions say how far a removal goes.
type ImageRemoveOptions struct{ Force, NoPrune bool }

// PruneImagesReport says what a prune deleted.
type PruneImagesReport struct {
	Deleted   []ImageDeletion
	Reclaimed uint64
}

// ImageDeletion is one thing that was untagged or deleted.
type ImageDeletion struct{ Untagged, Deleted string }

// PullOptions name an image. Digest, if set, is the manifest's and pins what Ref
// will mean on this engine. Known, if set, is what Ref shall mean if its registry
// can't be asked or doesn't know.
type PullOptions struct {
	Ref, Digest, Known string
	Platform           Platform
	Auth               registry.AuthConfig
}

// PushOptions name what is pushed: a tag, or by a name without one all tags of a
// repository. Of an index, the zero Platform pushes all that is there.
type PushOptions struct {
	Ref      string
	Platform Platform
	Auth     registry.AuthConfig
}

// SearchOptions say what to look for in a registry.
type SearchOptions struct {
	Term    string // begins with the registry's host and a slash, unless it is for Docker Hub
	Limit   int    // 0 means 25
	Filters Filters
	Auth    registry.AuthConfig
}

// PushResult is what the aux field of a push's progress says of each tag.
type PushResult struct {
	Tag, Digest string
	Size        int // of the manifest
}

// LoadOptions of an archive.
type LoadOptions struct {
	Quiet    bool
	Platform Platform
}

// ImportOptions of a root file system.
type ImportOptions struct {
	Ref, Message string
	Changes      []string
	Platform     Platform
}

// NetworkInspectOptions choose detail and, where a name is ambiguous, scope.
type NetworkInspectOptions struct {
	Verbose bool
	Scope   string
}

// DiskUsageOptions choose what is measured; no kinds mean all.
type DiskUsageOptions struct{ Kinds []system.DiskUsageObject }

// Wants says whether a kind is to be measured.
func (o DiskUsageOptions) Wants(k system.DiskUsageObject) bool {
	return len(o.Kinds) == 0 || slices.Contains(o.Kinds, k)
}

// EventsOptions choose events. Since zero means from now on; Until zero means for
// ever.
type EventsOptions struct {
	Since, Until time.Time
	Filters      Filters
}

// Ping is what clients negotiate with.
type Ping struct {
	APIVersion, MinAPIVersion, OSType, BuilderVersion, Swarm string
	Experimental                                             bool
}
