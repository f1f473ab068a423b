package hugemem

import (
	"runtime"
	"testing"
)

func TestAppend_KeepsInterleavedSlicesApart(t *testing.T) {
	const count = 100_000
	type value [3]uint32 // Its size does not divide the page size.
	r := NewFineGrained()
	var all [3][]value
	for n := range uint32(count) {
		for i := range all {
			all[i] = Append(r, all[i], value{n, uint32(i), ^n})
		}
	}
	all[1] = Resize(r, all[1][:10], 10) // back to the Go heap
	for i, s := range all {
		for n, got := range s {
			if want := (value{uint32(n), uint32(i), ^uint32(n)}); got != want {
				t.Fatalf("slice %d, element %d: got %v, want %v", i, n, got, want)
			}
		}
		Release(r, s)
	}
	for i, b := range r.Alloc(3 * count * 12) {
		if b != 0 {
			t.Fatalf("byte %d of the released memory is %d, want 0", i, b)
		}
	}
	runtime.KeepAlive(r)
}
