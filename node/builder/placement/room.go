package placement

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// A node with less than this, in bytes, passes builds on. CPU load doesn't count: it only slows a
// build down, and changes too quickly for anybody to predict the node.
const (
	minDisk   = 1 << 30
	minMemory = 256 << 20
)

// HasRoom says whether this host has free memory, and free disk space in dir, for a build.
// What can't be measured counts as enough.
func HasRoom(dir string) bool {
	var disk unix.Statfs_t
	if unix.Statfs(dir, &disk) == nil && disk.Bavail*uint64(disk.Bsize) < minDisk {
		return false
	}
	meminfo, err := os.ReadFile("/proc/meminfo")
	return err != nil || hasMemory(string(meminfo))
}

func hasMemory(meminfo string) bool {
	_, rest, _ := strings.Cut(meminfo, "MemAvailable:")
	var kib int64
	_, err := fmt.Sscan(rest, &kib)
	return err != nil || kib<<10 >= minMemory
}
