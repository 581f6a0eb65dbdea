package slim

import (
	"archive/tar"
	"bytes"
	"debug/elf"
	"encoding/binary"
	"io"
	"path"
	"strings"
	"testing"
	"time"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api/imagetar"
)

type tags map[elf.DynTag]string

// program is an ELF file without sections.
func program(machine elf.Machine, interpreter string, with tags) []byte {
	const base, dynamicAt, tableAt = 0x1000, 64 + 3*56, 64 + 3*56 + 4*16
	table := interpreter + "\x00"
	dynamic := append(make([]elf.Dyn64, 0, 4), elf.Dyn64{Tag: int64(elf.DT_STRTAB), Val: base + tableAt})
	for tag, value := range with {
		dynamic = append(dynamic, elf.Dyn64{Tag: int64(tag), Val: uint64(len(table))})
		table += value + "\x00"
	}
	var b []byte
	for _, part := range []any{
		elf.Header64{Ident: [16]byte{0x7f, 'E', 'L', 'F', 2, 1, 1}, Machine: uint16(machine), Version: 1, Phoff: 64, Phentsize: 56, Phnum: 3},
		elf.Prog64{Type: uint32(elf.PT_LOAD), Vaddr: base, Filesz: 1000},
		elf.Prog64{Type: uint32(elf.PT_INTERP), Off: tableAt, Filesz: uint64(len(interpreter))},
		elf.Prog64{Type: uint32(elf.PT_DYNAMIC), Off: dynamicAt, Filesz: 4 * 16},
		dynamic[:4], []byte(table),
	} {
		b, _ = binary.Append(b, binary.LittleEndian, part)
	}
	return b
}

func example(t testing.TB, more ...imagetar.File) tree {
	const arm = elf.EM_AARCH64
	var files []imagetar.File
	for _, f := range append(more, []imagetar.File{
		{Name: "lib", Link: "usr/lib"},
		{Name: "etc/ld.so.conf", Body: []byte("include ld.so.conf\ninclude conf.d/*.conf # more\n")},
		{Name: "etc/conf.d/a.conf", Body: []byte("/foreign\n/native\n")},
		{Name: "foreign/liba.so", Body: program(elf.EM_X86_64, "", nil)},
		{Name: "native/liba.so", Link: "/native/liba.so.1"},
		{Name: "native/liba.so.1", Body: program(arm, "", tags{elf.DT_NEEDED: "liba.so"})},
		{Name: "usr/lib/ld.so", Body: program(arm, "", nil)},
		{Name: "usr/bin/a", Body: program(arm, "/lib/ld.so", tags{elf.DT_NEEDED: "liba.so"})},
		{Name: "usr/bin/env"},
		{Name: "opt/bin/rpath", Body: program(arm, "", tags{elf.DT_NEEDED: "libb.so", elf.DT_RPATH: "$ORIGIN/../lib"})},
		{Name: "opt/bin/runpath", Body: program(arm, "", tags{elf.DT_NEEDED: "libb.so", elf.DT_RUNPATH: "${ORIGIN}/../lib"})},
		{Name: "opt/lib/libb.so", Body: program(arm, "", tags{elf.DT_NEEDED: "libc.so"})},
		{Name: "opt/lib/libc.so", Body: program(arm, "", nil)},
		{Name: "script", Mode: 0o755, Body: []byte("#!/usr/bin/env -S A=b a -x\n")},
		{Name: "first", Body: []byte("data"), Mode: 0o4750, UID: 70, Xattrs: map[string]string{"user.a": "b"}},
		{Name: "data/second", HardLink: "first"},
		{Name: "data/third", HardLink: "first"},
		{Name: "data/out", Link: "../../../../bin/sh"},
		{Name: "loop", Link: "loop"},
	}...) {
		for dir := path.Dir(f.Name); dir != "."; dir = path.Dir(dir) {
			files = append(files, imagetar.File{Name: dir + "/"})
		}
		files = append(files, f)
	}
	raw, err := imagetar.Layer(time.Unix(0, 0), files...)
	require.NoError(t, err)
	return treeOf(t, raw)
}

func treeOf(t testing.TB, raw []byte) tree {
	files, err := readTree(io.NewSectionReader(bytes.NewReader(raw), 0, int64(len(raw))))
	require.NoError(t, err)
	return files
}

func TestKeepsWhatIsNeeded(t *testing.T) {
	const a = "/lib /usr/bin/a /usr/lib/ld.so /native/liba.so /native/liba.so.1"
	for keep, want := range map[string]string{
		"a":              a,
		"/lib/../bin/a":  a,
		"/script":        a + " /script /usr/bin/env",
		"/opt/bin/rpath": "/lib /opt/bin/rpath /opt/lib/libb.so /opt/lib/libc.so",
		"/data":          "/lib /data/second /data/third /data/out",
	} {
		s, err := choose(t.Context(), example(t), ocispec.ImageConfig{}, []string{keep})
		require.NoError(t, err, keep)
		var got []string
		for name := range s.kept {
			require.True(t, s.kept[path.Dir(name)], name)
			if s.entries[name].Typeflag != tar.TypeDir {
				got = append(got, name)
			}
		}
		require.ElementsMatch(t, strings.Fields(want), got, keep)
	}
}

func TestSaysWhatIsMissing(t *testing.T) {
	for keep, want := range map[string]string{
		"/data/out":        "does not exist in the image", // although the host has it
		"/loop":            "too many symbolic links",
		"/opt/bin/runpath": `libb.so" needs "libc.so"`, // unlike RPATH, RUNPATH isn't inherited
	} {
		_, err := choose(t.Context(), example(t), ocispec.ImageConfig{}, []string{keep})
		require.ErrorContains(t, err, want)
	}
	s, err := choose(t.Context(), example(t), ocispec.ImageConfig{Env: []string{"LD_LIBRARY_PATH=/opt/lib"}, Cmd: []string{"a"}}, []string{"/opt/bin/runpath"})
	require.NoError(t, err)
	require.Contains(t, strings.Join(s.warnings, ""), `command "a" isn't kept`)
}

func TestLayerKeepsAttributesAndHardLinks(t *testing.T) {
	var layer bytes.Buffer
	require.NoError(t, example(t).write(&layer, map[string]bool{"/data": true, "/data/second": true, "/data/third": true}))
	files := treeOf(t, layer.Bytes())
	e := files.entries["/data/second"]
	require.Same(t, e, files.entries["/data/third"])
	require.Equal(t, []any{"data", int64(0o4750), 70, "b"}, []any{text(e.data, 0), e.Mode, e.Uid, e.PAXRecords["SCHILY.xattr.user.a"]})
}

func TestNewName(t *testing.T) {
	for _, c := range [][3]string{{"db", "", "db:latest-slim"}, {"db", "small", "small:latest"}, {"4f2a", "", ""}, {"db", "No Name", ""}} {
		got, err := newName(Options{Image: c[0], Tag: c[1]}, []string{"db:latest"})
		require.Equal(t, c[2], got)
		require.Equal(t, got == "", err != nil)
	}
}

func FuzzProgram(f *testing.F) {
	f.Add(program(elf.EM_AARCH64, "/lib/ld.so", tags{elf.DT_NEEDED: "liba.so", elf.DT_RPATH: "$ORIGIN"}))
	f.Add([]byte("#!/x\ninclude /etc/*\n"))
	f.Fuzz(func(t *testing.T, body []byte) {
		files := example(t, imagetar.File{Name: "x", Mode: 0o755, Body: body}, imagetar.File{Name: "etc/ld.so.conf", Body: body})
		if s, err := choose(t.Context(), files, ocispec.ImageConfig{}, []string{"/x"}); err == nil {
			require.NoError(t, files.write(io.Discard, s.kept))
		}
	})
}
