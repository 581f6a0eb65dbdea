package slim

import (
	"bytes"
	"debug/elf"
	"io"
	"strings"
)

// maxDynamic bounds what is read of a dynamic section, in bytes: a thousand entries or more.
const maxDynamic = 16 << 10

// object is what the dynamic linker reads of a program or library.
type object struct {
	class                  elf.Class
	machine                elf.Machine
	interpreter            string
	needed, rpath, runpath []string
}

// readObject returns nil unless the file is ELF. Like the linker, it reads segments only.
func readObject(file *io.SectionReader) *object {
	head := read(file, 0, 64)
	if len(head) < 64 || !bytes.HasPrefix(head, []byte(elf.ELFMAG)) {
		return nil
	}
	f, err := elf.NewFile(withoutSections(file, head))
	if err != nil {
		return nil
	}
	o := &object{class: f.Class, machine: f.Machine}
	var dynamic []byte
	for _, p := range f.Progs {
		if p.Type == elf.PT_INTERP && p.Filesz > 0 && o.interpreter == "" {
			o.interpreter = text(file, p.Off)
		}
		if p.Type == elf.PT_DYNAMIC && dynamic == nil {
			dynamic = read(file, p.Off, min(p.Filesz, maxDynamic))
		}
	}
	tags := readTags(f, dynamic)
	if len(tags[elf.DT_STRTAB]) == 0 {
		return o
	}
	table := tags[elf.DT_STRTAB][0]
	for _, p := range f.Progs {
		if p.Type == elf.PT_LOAD && table >= p.Vaddr && table-p.Vaddr < p.Filesz {
			table += p.Off - p.Vaddr
			break
		}
	}
	for _, at := range tags[elf.DT_NEEDED] {
		o.needed = append(o.needed, text(file, table+at))
	}
	for _, at := range tags[elf.DT_RPATH] {
		o.rpath = strings.Split(text(file, table+at), ":")
	}
	for _, at := range tags[elf.DT_RUNPATH] {
		o.rpath, o.runpath = nil, strings.Split(text(file, table+at), ":")
	}
	return o
}

func readTags(f *elf.File, dynamic []byte) map[elf.DynTag][]uint64 {
	size, word := 8, f.ByteOrder.Uint64
	if f.Class == elf.ELFCLASS32 {
		size, word = 4, func(b []byte) uint64 { return uint64(f.ByteOrder.Uint32(b)) }
	}
	tags := map[elf.DynTag][]uint64{}
	for ; len(dynamic) >= 2*size && word(dynamic) != 0; dynamic = dynamic[2*size:] {
		tag := elf.DynTag(word(dynamic))
		tags[tag] = append(tags[tag], word(dynamic[size:]))
	}
	return tags
}

// text reads a C string.
func text(file *io.SectionReader, at uint64) string {
	s, _, _ := bytes.Cut(read(file, at, maxPath), []byte{0})
	return string(s)
}

// withoutSections clears e_shoff, e_shnum and e_shstrndx: debug/elf would decompress a section
// without a limit.
func withoutSections(file io.ReaderAt, head []byte) io.ReaderAt {
	if elf.Class(head[elf.EI_CLASS]) == elf.ELFCLASS32 {
		clear(head[32:36])
		clear(head[48:52])
	} else {
		clear(head[40:48])
		clear(head[60:64])
	}
	return patched{file, head}
}

// patched is a file with another beginning.
type patched struct {
	file io.ReaderAt
	head []byte
}

func (p patched) ReadAt(b []byte, at int64) (int, error) {
	n, err := p.file.ReadAt(b, at)
	if at >= 0 && at < int64(len(p.head)) {
		copy(b[:n], p.head[at:])
	}
	return n, err
}
