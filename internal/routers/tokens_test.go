package routers

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func TestPackedTokens_AppendAtEveryWidthAndLength(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for width := 1; width <= 4; width++ {
		packed, want := PackedTokens{Width: width}, []uint32{7}
		for range 20 {
			if got := packed.Append([]uint32{7}); !slices.Equal(got, want) {
				t.Fatalf("width %d: got %v, want %v", width, got, want)
			}
			id := random.Uint32() >> (32 - 8*width)
			want = append(want, id)
			for i := range width {
				packed.Packed = append(packed.Packed, byte(id>>(8*i)))
			}
		}
	}
}
