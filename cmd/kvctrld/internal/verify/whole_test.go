package verify

import "testing"

func TestWhole(t *testing.T) {
	for _, tt := range []struct {
		name   string
		engine *fakeEngine
		want   Result
		text   string
	}{
		{"in-process", &fakeEngine{}, Passed, "whole passed: the output is the same after a hit on a whole prompt"},
		{"MP server", &fakeEngine{mp: true}, Passed, "whole passed"},
		{"no prefix cache", &fakeEngine{noPrefixCache: true}, Passed, "whole passed"},
		{"context of one chunk", &fakeEngine{maxTokens: 300}, Passed, "whole passed"},
		{"load is skipped", &fakeEngine{damagesWholeHits: true}, Failed, "whole failed: the output is wrong"},
		{"hybrid", &fakeEngine{mp: true, missesWholeHits: true}, Passed, "whole skipped: LMCache does not serve"},
		{"unmodified", &fakeEngine{unmodified: true}, Passed, "whole skipped: it needs the engine plugin"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			expect(t, newFakeCluster(tt.engine).verify(t, Options{})[0], tt.want, "hit passed", tt.text)
		})
	}
}
