package engines

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/internal/routers"
)

func TestHoldings_CountATenantsBlocksWithAnyLoRAAdapter(t *testing.T) {
	publisher := newFakePublisher(10)
	runWithSinglePod(t, publisher, false, func(t *testing.T, s *singlePod) {
		// Each owner stores one prompt of two blocks.
		owners := []struct{ salt, lora string }{{}, {salt: "a"}, {salt: "a", lora: "sql"}, {salt: "b", lora: "sql"}}
		for prompt, owner := range owners {
			first := storedBlock(prompt, 0)
			first.Salt, first.LoRA = owner.salt, owner.lora
			second := storedBlock(prompt, 1)
			second.LoRA = owner.lora
			publisher.publish(first, second)
		}
		synctest.Wait()
		for _, tt := range []struct {
			salt   *string
			blocks int64
		}{
			{salt: nil, blocks: 8}, // all tenants
			{salt: new(""), blocks: 2},
			{salt: new("a"), blocks: 4},
			{salt: new("b"), blocks: 2},
			{salt: new("c"), blocks: 0},
		} {
			var want []routers.Holding
			if tt.blocks > 0 {
				want = []routers.Holding{{Pod: singlePodAddress, Model: "llama", Blocks: tt.blocks}}
			}
			if got := s.Holdings(tt.salt); !slices.Equal(got, want) {
				t.Errorf("got %+v, want %+v", got, want)
			}
		}
	})
}
