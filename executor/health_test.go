package executor

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// A health check returns one code per worker, in rank order, even if other workers hang or are unreachable.
func TestHealth_Codes(t *testing.T) {
	inVirtualTime(t, Options{Deadline: 300 * time.Millisecond}, func(t *testing.T, f *fixture) {
		f.startEngine("i",
			replyTokens(0),
			replyWith(&lmcache.HealthWorkerRetMsg{ErrorCode: -1}),
			replyWith(&lmcache.ErrorMsg{Error: "x"}),
			replyWith(&lmcache.PinWorkerRetMsg{NumTokens: 5}),
			replyBytes(0xc1),
			noReply,
		)
		f.register("i", 6, 70, "")
		got, err := f.exec.Health(t.Context(), "i", 0)
		if err != nil {
			t.Fatal(err)
		}
		var codes []int64
		for i, h := range got {
			if h.Worker != int64(i) {
				t.Errorf("got rank %d, want %d", h.Worker, i)
			}
			codes = append(codes, h.Code)
		}
		want := []int64{0, -1, CodeErrorResponse, CodeOtherResponse, CodeBadResponse, CodeNotAnswering, CodeNotReached}
		if diff := cmp.Diff(want, codes); diff != "" {
			t.Errorf("codes (-want +got):\n%s", diff)
		}
		if got, err := f.exec.Health(t.Context(), "nobody", 0); err != nil || len(got) != 0 {
			t.Errorf("unknown instance: got %v, %v, want no workers", got, err)
		}
	})
}
