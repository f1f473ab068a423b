package wire

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

// The scanner predicts an entry's layout, hash and tail from earlier ones. These bodies follow both of LMCache's orders
// long enough for that, and then deviate.
func TestScanEvents_MatchesDecoderWhenPredictionsFail(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	mostly := func(usual any, others ...any) any {
		if random.IntN(12) == 0 {
			return others[random.IntN(len(others))]
		}
		return usual
	}
	const ranks, chunks = 3, 4
	for range 100 {
		var batches []string
		for seq := range 3 {
			var entries []string
			byRank := random.IntN(2) == 0
			for i := range ranks * chunks {
				chunk, rank := i/ranks, i%ranks
				if byRank {
					chunk, rank = i%chunks, i/chunks
				}
				entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%0*x","model_name":%q,"kv_rank":%d},`+
					`"size_bytes":%d,"token_ids":%s,"token_offset":%d}%s`,
					mostly(64, 16), mostly(chunk, 0, 9), mostly("m", "n"), ranks<<24|rank<<16|ranks<<8|rank,
					mostly(7, 0, 70), mostly("[]", "[1,2]", "[ ]"), mostly(-1, 256), mostly("", " ", " \n")))
			}
			batches = append(batches, fmt.Sprintf(`{"instance_id":"a","incarnation":1,"seq":%d,"event_type":%q,`+
				`"tier":"l2","backend":"fs","entries":[%s]}`,
				seq+1, []string{"access", "store", "delete"}[random.IntN(3)], strings.Join(entries, ",")))
		}
		if body := `{"batches":[` + strings.Join(batches, ",") + "]}"; !checkScannerMatchesDecoder(t, []byte(body)) {
			t.Fatalf("both parsers reject %s", body)
		}
	}
}
