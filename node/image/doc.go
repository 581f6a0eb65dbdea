// Package image puts together what a host does with images.
//
// Each package below this one imports only those before it; integration/layout tests that.
//
//	compression, readahead  read streams
//	flight, progress        share work between callers, and tell how far it is
//	record                  keeps what must be remembered as files with checksums
//	tree                    measures, copies, compares and removes directory trees
//	erofs, mount            write EROFS images; mount them, and overlays
//	unpack                  makes the tar of a layer an EROFS image or a directory
//	lease                   counts who needs a blob or a layer
//	content                 keeps blobs, also while they arrive
//	manifest                reads manifests, indexes and configurations
//	fetch                   gets blobs from whoever has them
//	layer                   keeps unpacked layers, and mounts them over each other
//	snapshot                keeps the root file systems of containers
//	inventory               knows the images of the host, and their names
//	archive                 load, save, import, commit
//	registry, remote        the client of registries; pull and push
//	distribution            serves images as a registry
//	verify                  finds what the disk has damaged, and mends it
//
// The packages content, layer, snapshot and inventory say what they keep in Config.Root.
// Locks are taken from the top down: inventory's, layer's, content's. None is held
// while a layer is unpacked or a blob fetched.
package image
