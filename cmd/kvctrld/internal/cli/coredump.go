package cli

import (
	"os"
	"syscall"
)

// excludeMemoryFromCoreDumps keeps prompts and keys out of a core dump if the hard limit forbids dumps, as LimitCORE=0
// does in the units. Handlers such as Apport ignore that limit, and older versions of systemd ignore CoredumpFilter=.
func excludeMemoryFromCoreDumps() {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_CORE, &limit) == nil && limit.Max == 0 {
		_ = os.WriteFile("/proc/self/coredump_filter", []byte("0"), 0) // Only Linux has this file.
	}
}
