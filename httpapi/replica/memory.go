package replica

import (
	"io/fs"
	"os"
	"path"
	"strconv"
	"strings"
)

// memoryUsage is this process's memory, and the limit at which Linux kills it, in bytes. A field is 0 if it is unknown,
// as on systems other than Linux.
type memoryUsage struct {
	// Used is the resident memory that is not backed by files. The kernel can reclaim the rest.
	Used int64
	// Limit is the lowest limit of the process's control groups, or the machine's memory if that is less.
	Limit int64
}

// measureMemory returns the current usage. It reads a few files in /proc and /sys.
func measureMemory() memoryUsage { return measureMemoryIn(os.DirFS("/")) }

func measureMemoryIn(root fs.FS) memoryUsage {
	read := func(name string) string {
		text, _ := fs.ReadFile(root, name) // A missing file means that there is no such limit or figure.
		return string(text)
	}
	u := memoryUsage{
		Used:  sizeField(read("proc/self/status"), "RssAnon:"),
		Limit: sizeField(read("proc/meminfo"), "MemTotal:"),
	}
	for _, file := range memoryLimitFiles(read("proc/self/cgroup")) {
		if limit, err := strconv.ParseInt(strings.TrimSpace(read(file)), 10, 64); err == nil && limit < u.Limit {
			u.Limit = limit
		}
	}
	return u
}

// sizeField returns the size in a line such as "MemTotal: 1024 kB", or 0.
func sizeField(text, name string) int64 {
	_, rest, _ := strings.Cut(text, name)
	number, _, _ := strings.Cut(rest, "kB")
	kib, _ := strconv.ParseInt(strings.TrimSpace(number), 10, 64)
	return kib << 10
}

// memoryLimitFiles returns the files that may hold a memory limit, given the contents of /proc/self/cgroup. They
// include those of all ancestors, because their limits apply too, and because a container may see its own group as the
// root.
func memoryLimitFiles(cgroups string) (files []string) {
	for line := range strings.Lines(cgroups) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controller, group, _ := strings.Cut(rest, ":")
		var mount, name string
		switch controller {
		case "": // cgroup v2
			mount, name = "sys/fs/cgroup", "memory.max"
		case "memory":
			mount, name = "sys/fs/cgroup/memory", "memory.limit_in_bytes"
		default:
			continue
		}
		for group = path.Join("/", group); group != "/"; group = path.Dir(group) {
			files = append(files, path.Join(mount, group, name))
		}
		files = append(files, path.Join(mount, name))
	}
	return files
}
