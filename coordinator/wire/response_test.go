package wire

import (
	"math"
	"math/rand/v2"
	"strconv"
	"testing"
)

func TestAppendTokens_FormatsLikeStrconv(t *testing.T) {
	ids := []uint32{math.MaxUint32}
	for id := range uint32(2000) { // Each half of six digits takes all of its values.
		ids = append(ids, id, id*1000, id*1000+999, rand.Uint32()>>(id%32))
	}
	for _, id := range ids {
		text := strconv.FormatUint(uint64(id), 10)
		if got, want := string(AppendTokens([]byte("["), []uint32{id, id})), "["+text+","+text; got != want {
			t.Fatalf("got %s, want %s", got, want)
		}
	}
	if got := string(AppendTokens([]byte("["), nil)); got != "[" {
		t.Errorf("got %s for no IDs, want [", got)
	}
}
