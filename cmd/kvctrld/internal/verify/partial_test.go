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
		{name: "in-process", engine: &fakeEngine{}, text: both, requests: ownRequests},
		{name: "MP server", engine: &fakeEngine{mp: true}, text: both, requests: ownRequests},
		{name: "small chunks", engine: &fakeEngine{chunkSize: 16}, text: both, requests: ownRequests},
		{name: "three chunks", engine: &fakeEngine{chunkSize: 208}, text: both, requests: ownRequests},
		{
			name:     "very large chunks",
			engine:   &fakeEngine{chunkSize: 4096, maxTokens: 16384},
			text:     both,
			requests: ownRequests + 1,
		},
		{
			name:     "a block is computed again",
			engine:   &fakeEngine{recomputed: blockTokens},
			text:     both,
			requests: ownRequests,
		},
		{name: "no prefix cache", engine: &fakeEngine{noPrefixCache: true}, text: onlyBeginning, requests: ownRequests},
		{
			name:     "hybrid",
			engine:   &fakeEngine{mp: true, hybrid: true, separateGroups: true},
			text:     onlyRest,
			requests: ownRequests,
		},
		{
			name:     "min_retrieve_tokens",
			engine:   &fakeEngine{minRetrieve: 300},
			text:     "partial skipped: LMCache serves whole prompts",
			requests: ownRequests,
		},
		{
			name:     "context of one chunk",
			engine:   &fakeEngine{maxTokens: 300},
			text:     "partial skipped: the model's context",
			requests: hitRequests + 24,
		},
		{
			name:     "unmodified",
			engine:   &fakeEngine{unmodified: true},
			text:     "partial skipped: it needs the engine plugin",
			requests: hitRequests,
		},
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
	return func(loadStart, loadEnd int) float64 {
		if loadStart == start && loadEnd == end {
			return damage
		}
		return 0
	}
}

func TestPartial_FindsDamageThatWholeHitsLack(t *testing.T) {
	const (
		wrongBeginning = "partial failed: the output is wrong after a hit on a prompt's beginning"
		wrongRest      = "partial failed: the output is wrong after a hit that continues vLLM's own cache"
	)
	// The hit check makes the first 8 loads. After those, every second load is for the rest of a prompt.
	afterHitCheck := func(load int) float64 {
		if load > 8 && load%2 == 0 {
			return 1
		}
		return 0
	}
	for _, tt := range []struct {
		name   string
		engine *fakeEngine
		want   Result
		texts  []string
	}{
		{
			name:   "hybrid without separate groups",
			engine: &fakeEngine{mp: true, hybrid: true},
			want:   Failed,
			texts:  []string{wrongBeginning, "the current engine plugin"},
		},
		{
			name:   "beginning",
			engine: &fakeEngine{partDamage: damageOf(0, 256, 1)},
			want:   Failed,
			texts:  []string{wrongBeginning},
		},
		{
			name:   "rest",
			engine: &fakeEngine{partDamage: damageOf(256, 512, 1)},
			want:   Failed,
			texts:  []string{wrongRest, "out of service"},
		},
		{
			name:   "slight damage",
			engine: &fakeEngine{partDamage: damageOf(256, 512, 0.28), noise: 0.03},
			want:   Failed,
			texts:  []string{wrongRest},
		},
		{
			name:   "a load is longer than intended",
			engine: &fakeEngine{noPrefixCache: true, damage: afterHitCheck},
			want:   Failed,
			texts:  []string{wrongRest},
		},
		{
			name:   "noisy",
			engine: &fakeEngine{partDamage: damageOf(256, 512, 0.1), kernelNoise: 0.15},
			want:   Inconclusive,
			texts:  []string{"partial inconclusive", "also varies without LMCache"},
		},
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
