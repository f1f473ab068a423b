package engines

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/routers"
)

func TestHoldings_CountATenantsBlocksWithAnyLoRAAdapter(t *testing.T) {
	publisher := newFakePublisher(10)
	runWithSinglePod(t, publisher, false, func(t *testing.T, s *singlePod) {
		for prompt, owner := range []struct{ salt, lora string }{{"", ""}, {"a", ""}, {"a", "sql"}, {"b", "sql"}} {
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
		}{{nil, 8}, {new(""), 2}, {new("a"), 4}, {new("b"), 2}, {new("c"), 0}} {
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
