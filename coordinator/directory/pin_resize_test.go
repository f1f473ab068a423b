package directory

import (
	"crypto/sha256"
	"fmt"
	"testing"
)

// Apply rehashes pins when the chunk size is bound, so a change to these results needs a new format level.
func TestRehashedPinsArePartOfTheLogFormat(t *testing.T) {
	digest := sha256.New()
	for _, algorithm := range rehashAlgorithms {
		for _, seed := range []string{"", "@seed=0"} {
			// Above 13,000 tokens, the algorithms that use Python's pickle yield no hashes.
			for _, chunkSize := range []int64{4096, 13_000, 13_001} {
				source := PinSource{Algorithm: algorithm + seed, Tokens: make([]byte, 4*13_001)}
				hashes, width := source.hashes(chunkSize)
				fmt.Fprintln(digest, source.Algorithm, chunkSize, width, hashes)
			}
		}
	}
	if got, want := fmt.Sprintf("%x", digest.Sum(nil)[:8]), "ded0166f451cb7e4"; got != want {
		t.Errorf("got the digest %s, want %s", got, want)
	}
}
