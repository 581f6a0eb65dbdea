package slim

import (
	"archive/tar"
	"cmp"
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

const (
	maxShebang  = 256      // bytes, as in Linux
	maxConfig   = 64 << 10 // bytes of one of the linker's configuration files
	maxSearch   = 256      // directories of a search path, and configuration files
	maxDepth    = 256      // of directories and dependencies
	maxWarnings = 100
)

// selection collects the files that stay.
type selection struct {
	tree
	env      map[string]string
	system   []string // where the linker looks last
	kept     map[string]bool
	followed map[string]error // files whose needs were looked up, and what they lack
	loaded   map[string]bool  // names of the libraries that were found
	depth    int
	warnings []string
}

// choose selects some paths with all that they need.
func choose(ctx context.Context, t tree, c ocispec.ImageConfig, keep []string) (*selection, error) {
	s := &selection{tree: t, env: map[string]string{}, system: systemDirs(t), kept: map[string]bool{}, followed: map[string]error{}, loaded: map[string]bool{}}
	for _, e := range c.Env {
		k, v, _ := strings.Cut(e, "=")
		s.env[k] = v
	}
	basics := []string{"/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/etc/ld.so.cache", "/tmp", "/var/tmp", "/var/run", "/bin", "/sbin", "/lib", c.WorkingDir}
	for _, name := range slices.Concat(basics, t.glob("/etc/ld-musl-*.path"), slices.Collect(maps.Keys(c.Volumes))) {
		_, _ = s.mark(name) // if the image has it
	}
	for _, name := range keep {
		if err := s.keep(ctx, s.command(name), nil); err != nil {
			return nil, err
		}
	}
	if start := slices.Concat(c.Entrypoint, c.Cmd); len(start) > 0 {
		name := s.command(start[0])
		if !path.IsAbs(name) {
			name = c.WorkingDir + "/" + name
		}
		if at, _, _ := t.resolve(name); s.kept[at] {
			_, _ = s.mark(name) // the links that lead to it
		} else {
			s.warnings = append(s.warnings, fmt.Sprintf("the image's command %q isn't kept: add it with --keep, or run another one", start[0]))
		}
	}
	return s, ctx.Err()
}

// systemDirs are the library directories of glibc and musl.
func systemDirs(t tree) []string {
	var dirs []string
	files := append([]string{"/etc/ld.so.conf"}, t.glob("/etc/ld-musl-*.path")...)
	includes := 0
	for i := 0; i < min(len(files), maxSearch) && len(dirs) < maxSearch; i++ {
		for line := range strings.Lines(string(read(t.open(files[i]), 0, maxConfig))) {
			line, _, _ = strings.Cut(line, "#")
			words := strings.Fields(strings.ReplaceAll(line, ":", " "))
			if len(words) < 2 || words[0] != "include" {
				dirs = append(dirs, words...)
				continue
			}
			if !path.IsAbs(words[1]) {
				words[1] = path.Join(path.Dir(files[i]), words[1])
			}
			if includes++; includes < maxSearch && len(files) < maxSearch {
				files = append(files, t.glob(words[1])...)
			}
		}
	}
	return slices.Concat(dirs, t.glob("/lib/*-linux-*"), t.glob("/usr/lib/*-linux-*"), []string{"/lib64", "/usr/lib64", "/lib", "/usr/local/lib", "/usr/lib"})
}

// command looks a name without a slash up in the image's PATH.
func (s *selection) command(name string) string {
	for dir := range strings.SplitSeq(cmp.Or(s.env["PATH"], "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"), ":") {
		if !strings.Contains(name, "/") && s.open(dir+"/"+name) != nil {
			return dir + "/" + name
		}
	}
	return name
}

// mark selects a path with the directories and links on its way, and returns where it ends.
func (s *selection) mark(name string) (string, error) {
	at, passed, err := s.resolve(name)
	for _, p := range passed {
		s.kept[p] = true
	}
	return at, err
}

// keep selects a path with all that it needs. rpath is inherited from the objects that load it.
func (s *selection) keep(ctx context.Context, name string, rpath []string) error {
	at, err := s.mark(name)
	if lacks, done := s.followed[at]; done || err != nil || ctx.Err() != nil {
		return cmp.Or(err, lacks, ctx.Err())
	}
	if s.depth == maxDepth {
		return fmt.Errorf("%q: nested too deeply", name)
	}
	s.depth++
	defer func() { s.depth-- }()
	s.followed[at] = nil
	if s.entries[at].Typeflag == tar.TypeDir {
		s.keepChildren(ctx, at)
	} else if o := readObject(s.open(at)); o != nil {
		err = s.keepLibraries(ctx, o, []string{path.Dir(at), path.Dir(name)}, rpath)
	} else if s.entries[at].Mode&0o111 != 0 {
		err = s.keepInterpreter(ctx, at)
	}
	if err != nil {
		s.followed[at] = fmt.Errorf("%q needs %w", name, err)
	}
	return s.followed[at]
}

// keepChildren only warns of what is missing: directories have plugins and examples that nobody uses.
func (s *selection) keepChildren(ctx context.Context, dir string) {
	for _, name := range s.children[dir] {
		s.kept[name] = true // also a link to what only a container has, such as /dev/stdout
		if err := s.keep(ctx, name, nil); err != nil && len(s.warnings) < maxWarnings {
			s.warnings = append(s.warnings, err.Error())
		}
	}
}

func (s *selection) keepInterpreter(ctx context.Context, script string) error {
	line, _, _ := strings.Cut(string(read(s.open(script), 0, maxShebang)), "\n")
	line, isScript := strings.CutPrefix(line, "#!")
	words := strings.Fields(line)
	if !isScript || len(words) == 0 {
		return nil
	}
	if err := s.keep(ctx, words[0], nil); err != nil || path.Base(words[0]) != "env" {
		return err
	}
	for _, w := range words[1:] {
		if !strings.HasPrefix(w, "-") && !strings.Contains(w, "=") {
			return s.keep(ctx, s.command(w), nil)
		}
	}
	return nil
}

// keepLibraries searches as ld.so(8) says. $ORIGIN is a program's real directory, but the one that
// a library was found in: origins has both.
func (s *selection) keepLibraries(ctx context.Context, o *object, origins, rpath []string) (err error) {
	rpath = slices.Concat(expand(o.rpath, origins), rpath)
	rpath = rpath[:min(len(rpath), maxSearch)]
	dirs := slices.Concat(strings.Split(s.env["LD_LIBRARY_PATH"], ":"), expand(o.runpath, origins), s.system)
	if o.runpath == nil {
		dirs = slices.Concat(rpath, dirs)
	}
	var optional, found []string
	if o.interpreter != "" {
		found = append(found, o.interpreter)
		optional = []string{"libnss_files.so.2", "libnss_dns.so.2", "libnss_compat.so.2", "libgcc_s.so.1"} // glibc loads them later
	}
	for i, name := range slices.Concat(o.needed, optional) {
		if file := s.library(o, name, dirs); file != "" {
			found, s.loaded[name] = append(found, file), true
		} else if i < len(o.needed) && !s.loaded[name] {
			err = fmt.Errorf("%q, which isn't in the image's library path: set LD_LIBRARY_PATH in the image, or --keep the directories of both", name)
		}
	}
	for _, file := range found {
		err = cmp.Or(err, s.keep(ctx, file, rpath))
	}
	return err
}

func expand(dirs, origins []string) (out []string) {
	for _, dir := range dirs {
		for _, origin := range origins {
			out = append(out, strings.Replace(strings.Replace(dir, "${ORIGIN}", "$ORIGIN", 1), "$ORIGIN", origin, 1))
		}
	}
	return slices.Compact(out)
}

// library is the first file of that name that fits the object's architecture; empty if there is none.
func (s *selection) library(o *object, name string, dirs []string) string {
	if strings.Contains(name, "/") {
		return name
	}
	for _, dir := range dirs[:min(len(dirs), maxSearch)] {
		if l := readObject(s.open(dir + "/" + name)); dir != "" && l != nil && l.class == o.class && l.machine == o.machine {
			return dir + "/" + name
		}
	}
	return ""
}
