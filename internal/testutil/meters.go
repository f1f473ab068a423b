package testutil

import (
	"runtime"
	"syscall"
	"time"
)

// CPUTime returns the user and system CPU time of this process, which does not depend on the machine's load.
func CPUTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // It fails only for invalid arguments.
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// LiveHeap returns the bytes that remain on the heap after garbage collection.
func LiveHeap() int64 {
	runtime.GC()
	runtime.GC() // The second cycle empties the pools, and collects what finalizers have released.
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// Allocated returns the bytes that this process allocates while f runs.
func Allocated(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}
