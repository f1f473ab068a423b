package app

import "testing"

func TestGCPercent_FallsFromDefaultToMinimumAsHeapGrows(t *testing.T) {
	for liveMiB, want := range map[uint64]int{0: 100, 256: 100, 320: 80, 512: 50, 8192: 50} {
		if got := gcPercentFor(liveMiB << 20); got != want {
			t.Errorf("live heap of %d MiB: got GC percent %d, want %d", liveMiB, got, want)
		}
	}
}
