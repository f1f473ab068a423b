//go:build !linux

package hugemem

// Region never returns memory on this system; callers use Go's heap.
type Region struct{}

// New creates a region.
func New() *Region { return &Region{} }

// Alloc returns nil.
func (*Region) Alloc(int) []byte { return nil }

// Free is never called, because Alloc returns nothing.
func (*Region) Free([]byte) {}
