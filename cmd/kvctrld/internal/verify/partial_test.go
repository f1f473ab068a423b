package verify

import "testing"

func TestPartial_HealthyEnginesPass(t *testing.T) {
	const (
		both          = "partial passed: the output is the same after hits on a prompt's beginning and on its rest"
		onlyBeginning = "partial passed: the output is the same after a hit on a prompt's beginning"
		onlyRest      = "partial passed: the output is the same after a hit that continues vLLM's own cache"
	)
	for _, tt := range []struct {
		name     string
		engine   *fakeEngine
		text     string
		requests int
	}{
		{"in-process", &fakeEngine{}, both, 49},
		{"MP server", &fakeEngine{mp: true}, both, 49},
		{"small chunks", &fakeEngine{chunkSize: 16}, both, 49},
		{"three chunks", &fakeEngine{chunkSize: 208}, both, 49},
		{"very large chunks", &fakeEngine{chunkSize: 4096, maxTokens: 16384}, both, 50},
		{"a block is computed again", &fakeEngine{recomputed: blockTokens}, both, 49},
		{"no prefix cache", &fakeEngine{noPrefixCache: true}, onlyBeginning, 49},
		{"hybrid", &fakeEngine{mp: true, hybrid: true, separateGroups: true}, onlyRest, 49},
		{"min_retrieve_tokens", &fakeEngine{minRetrieve: 300}, "partial skipped: LMCache serves whole prompts", 49},
		{"context of one chunk", &fakeEngine{maxTokens: 300}, "partial skipped: the model's context", 25},
		{"unmodified", &fakeEngine{unmodified: true}, "partial skipped: it needs the engine plugin", 25},
	} {
		t.Run(tt.name, func(t *testing.T) {
			expect(t, newFakeCluster(tt.engine).verify(t, Options{})[0], Passed, "hit passed", tt.text)
			if tt.engine.requests != tt.requests {
				t.Errorf("the engine got %d requests, want %d", tt.engine.requests, tt.requests)
			}
		})
	}
}

// damageOf returns a partDamage for the loads of exactly these tokens.
func damageOf(start, end int, damage float64) func(int, int) float64 {
	return func(s, e int) float64 { return map[[2]int]float64{{start, end}: damage}[[2]int{s, e}] }
}

func TestPartial_FindsDamageThatWholeHitsLack(t *testing.T) {
	const (
		wrongBeginning = "partial failed: the output is wrong after a hit on a prompt's beginning"
		wrongRest      = "partial failed: the output is wrong after a hit that continues vLLM's own cache"
	)
	afterHitCheck := func(load int) float64 { return float64(min((load-1)/8, 1) * (1 - load%2)) }
	for _, tt := range []struct {
		name   string
		engine *fakeEngine
		want   Result
		texts  []string
	}{
		{"hybrid without separate groups", &fakeEngine{mp: true, hybrid: true}, Failed,
			[]string{wrongBeginning, "--separate-object-groups"}},
		{"beginning", &fakeEngine{partDamage: damageOf(0, 256, 1)}, Failed, []string{wrongBeginning}},
		{"rest", &fakeEngine{partDamage: damageOf(256, 512, 1)}, Failed, []string{wrongRest, "out of service"}},
		{"slight damage", &fakeEngine{partDamage: damageOf(256, 512, 0.28), noise: 0.03}, Failed, []string{wrongRest}},
		{"a load is longer than intended", &fakeEngine{noPrefixCache: true, damage: afterHitCheck}, Failed,
			[]string{wrongRest}},
		{"noisy", &fakeEngine{partDamage: damageOf(256, 512, 0.1), kernelNoise: 0.15}, Inconclusive,
			[]string{"partial inconclusive", "also varies without LMCache"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newFakeCluster(tt.engine).verify(t, Options{})[0]
			expect(t, r, tt.want, append(tt.texts, "hit passed", "move skipped")...)
		})
	}
}

func TestPartial_IsSkippedAfterWrongHit(t *testing.T) {
	r := newFakeCluster(&fakeEngine{damage: always(1)}).verify(t, Options{})[0]
	expect(t, r, Failed, "partial skipped: the hit check must pass first")
}
