package slim

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
)

const (
	// maxIndex bounds the memory for the names and attributes of an image's files, in bytes.
	maxIndex = 1 << 30
	// entryCost is about what a file takes of it besides them.
	entryCost = 400
	// maxLinks and maxPath are Linux's limits for one path.
	maxLinks = 40
	maxPath  = 4096
)

// entry is a file of the image. Hard links share one.
type entry struct {
	*tar.Header
	data *io.SectionReader
}

// tree indexes a root file system's archive. Nothing is unpacked, so no path leads to the host.
type tree struct {
	entries  map[string]*entry   // by absolute path
	children map[string][]string // paths, by their directory
}

func readTree(archive *io.SectionReader) (tree, error) {
	t := tree{map[string]*entry{"/": {Header: &tar.Header{Typeflag: tar.TypeDir}}}, map[string][]string{}}
	r := tar.NewReader(archive)
	for size := 0; size < maxIndex; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return t, nil
		}
		if err != nil {
			return t, err
		}
		size += entryCost + 2*len(h.Name) + len(h.Linkname)
		for k, v := range h.PAXRecords {
			size += entryCost + len(k) + len(v)
		}
		at, _ := archive.Seek(0, io.SeekCurrent) // never fails
		name, e := path.Join("/", h.Name), &entry{h, io.NewSectionReader(archive, at, h.Size)}
		if h.Typeflag == tar.TypeLink {
			e = t.entries[path.Join("/", h.Linkname)]
		}
		if e != nil && t.entries[name] == nil {
			t.entries[name] = e
			t.children[path.Dir(name)] = append(t.children[path.Dir(name)], name)
		}
	}
	return t, errors.New("the image has too many files")
}

// resolve follows a path as the kernel would in a container. It returns where the path ends, and
// every entry that it passed, the last one included.
func (t tree) resolve(name string) (at string, passed []string, err error) {
	at = "/"
	for rest, links := name, 0; rest != ""; {
		if links > maxLinks || len(rest)+len(at) > 2*maxPath {
			return "", nil, fmt.Errorf("%.200q: too many symbolic links, or too long", name)
		}
		var part string
		part, rest, _ = strings.Cut(rest, "/")
		next := path.Join(at, part)
		e := t.entries[next]
		if e == nil || t.entries[at].Typeflag != tar.TypeDir {
			return "", nil, fmt.Errorf("%q: %w in the image", name, fs.ErrNotExist)
		}
		passed = append(passed, next)
		if e.Typeflag != tar.TypeSymlink {
			at = next
			continue
		}
		links++
		if rest = e.Linkname + "/" + rest; path.IsAbs(e.Linkname) {
			at = "/"
		}
	}
	return at, passed, nil
}

// open is the content of a regular file; nil if there is none.
func (t tree) open(name string) *io.SectionReader {
	at, _, err := t.resolve(name)
	if err != nil || t.entries[at].Typeflag != tar.TypeReg {
		return nil
	}
	return t.entries[at].data
}

// glob lists the paths that match a pattern with wildcards in its last part.
func (t tree) glob(pattern string) (found []string) {
	dir, _, _ := t.resolve(path.Dir(pattern))
	for _, name := range t.children[dir] {
		if ok, _ := path.Match(path.Base(pattern), path.Base(name)); ok {
			found = append(found, name)
		}
	}
	slices.Sort(found)
	return found
}

// write makes a layer of some entries.
func (t tree) write(to io.Writer, names map[string]bool) error {
	w := tar.NewWriter(to)
	written := map[*entry]string{}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if name == "/" {
			continue
		}
		e := t.entries[name]
		h := *e.Header
		h.Name, h.Format = name[1:], tar.FormatPAX
		if first, ok := written[e]; ok {
			h.Typeflag, h.Linkname, h.Size = tar.TypeLink, first, 0
		} else {
			written[e] = h.Name
		}
		if err := w.WriteHeader(&h); err != nil {
			return err
		}
		if _, err := io.Copy(w, io.NewSectionReader(e.data, 0, h.Size)); err != nil {
			return err
		}
	}
	return w.Close()
}

// read returns up to n bytes of a file, which may be nil, from an offset on.
func read(f *io.SectionReader, at, n uint64) []byte {
	if f == nil || at > uint64(f.Size()) {
		return nil
	}
	b := make([]byte, min(n, uint64(f.Size())-at))
	got, _ := f.ReadAt(b, int64(at)) // writing the layer reports a failing disk
	return b[:got]
}
