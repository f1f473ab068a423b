package loadgen

import (
	"encoding/hex"
	"encoding/json"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

func TestReporter_SendsNewChainedHashesInEachRequest(t *testing.T) {
	const numChunks, ranks = 5, 2
	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		t.Fatal(err)
	}
	r := &reporter{Stores: &Stores{Ranks: ranks, TokenIDs: chunkSize}}
	if err := r.buildEntries(numChunks); err != nil {
		t.Fatal(err)
	}
	r.chain.counter = numSixDigitIDs - 2 // The counter carries into the second token ID during the test.
	distinct := map[string]bool{}
	for range 3 {
		r.renew()
		var entries []struct {
			Key struct {
				Hash string `json:"chunk_hash_hex"`
			}
			TokenIDs []uint32 `json:"token_ids"`
		}
		if err := json.Unmarshal([]byte("["+string(r.entries)+"]"), &entries); err != nil {
			t.Fatal(err)
		}
		for rankEntries := range slices.Chunk(entries, numChunks) {
			var prompt []uint32
			got := ""
			for _, e := range rankEntries {
				prompt, got = append(prompt, e.TokenIDs...), got+e.Key.Hash
				distinct[e.Key.Hash] = true
			}
			if want := hex.EncodeToString(hasher.Hashes(nil, prompt)); got != want {
				t.Errorf("got hashes %s, want %s", got, want)
			}
		}
	}
	if got, want := len(distinct), 3*numChunks; got != want {
		t.Errorf("got %d distinct hashes, want %d", got, want)
	}
}
