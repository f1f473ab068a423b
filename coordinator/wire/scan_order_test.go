package wire

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// The size of the batches of irregularBodies.
const irregularRanks, irregularChunks = 3, 4

// irregularBodies generates valid bodies in LMCache's format, in which some values deviate at random.
type irregularBodies struct{ *rand.Rand }

// mostly returns the usual value, but one of the others in one call out of twelve.
func (g irregularBodies) mostly(usual any, others ...any) any {
	if g.IntN(12) == 0 {
		return others[g.IntN(len(others))]
	}
	return usual
}

func (g irregularBodies) entry(chunk, rank int) string {
	hashDigits := g.mostly(64, 16)
	hash := g.mostly(chunk, 0, 9)
	model := g.mostly("m", "n")
	size := g.mostly(7, 0, 70)
	tokenIDs := g.mostly("[]", "[1,2]", "[ ]")
	offset := g.mostly(-1, 256)
	trailingSpace := g.mostly("", " ", " \n")
	key := fmt.Sprintf(`{"chunk_hash_hex":"%0*x","model_name":%q,"kv_rank":%d}`,
		hashDigits, hash, model, chunks.KVRank(irregularRanks, rank))
	return fmt.Sprintf(`{"key":%s,"size_bytes":%d,"token_ids":%s,"token_offset":%d}%s`,
		key, size, tokenIDs, offset, trailingSpace)
}

// batch returns a batch that lists its keys in one of LMCache's two orders: rank by rank, or chunk by chunk.
func (g irregularBodies) batch(seq int) string {
	var entries []string
	byRank := g.IntN(2) == 0
	for i := range irregularRanks * irregularChunks {
		chunk, rank := i/irregularRanks, i%irregularRanks
		if byRank {
			chunk, rank = i%irregularChunks, i/irregularChunks
		}
		entries = append(entries, g.entry(chunk, rank))
	}
	types := []string{"access", "store", "delete"}
	return fmt.Sprintf(`{"instance_id":"a","incarnation":1,"seq":%d,"event_type":%q,"tier":"l2","backend":"fs",`+
		`"entries":[%s]}`, seq, types[g.IntN(len(types))], strings.Join(entries, ","))
}

// The scanner predicts an entry's layout, hash and remaining text from earlier entries. These bodies are regular enough
// for it to make such predictions, some of which then fail.
func TestScanEvents_MatchesDecoderWhenPredictionsFail(t *testing.T) {
	g := irregularBodies{rand.New(rand.NewPCG(1, 2))}
	for range 100 {
		body := fmt.Sprintf(`{"batches":[%s,%s,%s]}`, g.batch(1), g.batch(2), g.batch(3))
		if !checkScannerMatchesDecoder(t, []byte(body)) {
			t.Fatalf("both parsers reject %s", body)
		}
	}
}
