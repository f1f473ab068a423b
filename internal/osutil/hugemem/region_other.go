//go:build !linux

package hugemem

import "unsafe"

// Region is a stub on systems other than Linux. It never allocates, so callers fall back to the Go heap.
type Region struct{}

// New creates a region.
func New() *Region { return &Region{} }

// NewFineGrained creates a region.
func NewFineGrained() *Region { return New() }

// NewWithBasePages creates a region.
func NewWithBasePages() *Region { return New() }

// Alloc returns nil.
func (*Region) Alloc(int) []byte { return nil }

// Free is never called, because Alloc returns nothing.
func (*Region) Free([]byte) {}

func (*Region) freeIfOwned(unsafe.Pointer, int) {}

// Prepare does nothing.
func (*Region) Prepare() {}
