package index

import "testing"

// TestScatterStride tests that the stride visits each of n slots once, and separates neighbors. Loading keys in slot
// order would make a restore quadratic.
func TestScatterStride(t *testing.T) {
	for n := 1; n < 3000; n++ {
		step, seen := scatterStride(n), make([]bool, n)
		for k, i := 0, 0; k < n; k, i = k+1, (i+step)%n {
			if seen[i] {
				t.Fatalf("n = %d, stride %d: visited slot %d twice, want once", n, step, i)
			}
			seen[i] = true
		}
		isOutOfRange := step < n/3 || step > n-n/4
		if n > 64 && isOutOfRange {
			t.Errorf("scatterStride(%d) = %d, want between n/3 and 3n/4", n, step)
		}
	}
}
