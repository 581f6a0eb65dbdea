// Package transfer moves content-addressed blobs between hosts.
//
// Peers is a Fetcher that takes a blob from many nodes at once and passes on what it
// has meanwhile, so that the first pull by all nodes of a cluster takes about as long
// as one. storetest holds what every Store must do; p2p carries the streams.
//
// # Protocol
//
// A session is one stream, about one blob, from the node that fetches (the asker) to
// one that has something of it (the holder). docs/transfer-protocol.md has the frames.
//
// A holder answers get and next in their order, and sends have, more and peers whenever
// there is news, also between the frames of a piece.
//
// # How a blob spreads
//
// Whoever holds all of it answers next with the piece it has sent least often. Askers
// ask it only for pieces that they have seen nowhere else, so each piece leaves it
// about once, to one asker or another, and these get the rest from each other, rarest
// first. There is no tracker: holders tell askers of each other. Each serves a few only,
// and sends others on to these.
//
// # What nobody has
//
// Of those who want a blob from outside the cluster at once, one asks (Peers.Through).
// Whose turn it is one of the members knows, the first in an order that follows from the
// digest, from what those who want it tell while they do. The others fetch from the one
// that asks, which passes on what has arrived.
//
// # Updates
//
// A node that has blobs of about the size asks a holder how the blob is cut by its
// content (package chunk), copies the chunks that it finds in its own, and reads the
// others. Pieces that are complete so are served on; what fails is left to the swarm,
// which also begins beside a search that takes long. A blob that is compressed is cut
// and assembled as its content, and compressed again by what compressed it.
//
// # Who is believed
//
// Nobody. Pieces that more holders' sums contradict than confirm are fetched again from
// others, and Store.Commit verifies the whole blob. If it doesn't match, the blob is
// fetched again from one holder at a time until it does; what each peer had sent the
// first time is then compared with the truth. A peer that sent wrong bytes of a blob it
// called verified is reported, and not asked for that blob for a while. One that passed on
// what it was still fetching may have been lied to, and is only reported.
package transfer

import (
	"context"
	"io"
	"iter"

	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

// Store keeps blobs by digest. What it holds was verified; methods may be called
// concurrently.
type Store interface {
	// Stat describes a blob that is held whole; NotFound otherwise.
	Stat(ctx context.Context, d digest.Digest) (ocispec.Descriptor, error)
	// Open reads a blob that is held whole; the caller closes.
	Open(ctx context.Context, d digest.Digest) (Blob, error)
	// Ingest begins, or resumes, the writing of a blob. AlreadyExists if it is held.
	// One writer per digest at a time; a second waits or fails with Unavailable.
	Ingest(ctx context.Context, want ocispec.Descriptor) (Writer, error)
}

// Blob is open for reading.
type Blob interface {
	io.ReadSeekCloser
	io.ReaderAt
	Size() int64
}

// Writer takes a blob in. Nothing is visible in the store before Commit.
type Writer interface {
	io.Writer
	io.WriterAt
	// Offset is how many leading bytes an earlier, interrupted ingest left.
	Offset() int64
	// ReadAt reads back what was written, also before Commit, so that a blob can
	// be served while it arrives.
	io.ReaderAt
	// Commit verifies size and digest and makes the blob visible. Bytes that don't
	// match are dropped, and the error says so (errdefs.ErrDataLoss).
	Commit(ctx context.Context) error
	// Close keeps what was written for a later Ingest; Abort drops it. Both are no-ops
	// after Commit.
	Close() error
	Abort() error
}

// Peer is a node that may hold a blob.
type Peer struct {
	ID    string   // its peer ID
	Addrs []string // multiaddresses
}

// Locator knows who holds what.
type Locator interface {
	// Find yields peers that hold the blob whole, nearest first; an error ends it.
	Find(ctx context.Context, d digest.Digest) iter.Seq2[Peer, error]
}

// Fetcher makes a store hold a blob it lacks. Registry, peers and plugins are all
// fetchers, asked in turn.
type Fetcher interface {
	// Fetch returns once dst holds the blob. NotFound if nobody has it. progress,
	// which may be nil, is called with the bytes so far, from one goroutine.
	Fetch(ctx context.Context, dst Store, want ocispec.Descriptor, progress func(done int64)) error
}
