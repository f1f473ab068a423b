package leaderrpc

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// echoingReplicas respond with their IDs, except for those named "hangs".
type echoingReplicas struct{}

func (echoingReplicas) CallMember(ctx context.Context, id, _ string, _ []byte) ([]byte, error) {
	if id == "hangs" {
		<-ctx.Done()
	}
	return []byte(id), ctx.Err()
}

func TestCallAllJSON_ReplicasThatHangCostOneTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		got := CallAllJSON[int](t.Context(), echoingReplicas{}, []string{"hangs", "2", "hangs", "text", "1"}, "/", nil)
		timedOut := Reply[int]{Member: "hangs", Err: context.DeadlineExceeded}
		want := []Reply[int]{timedOut, {"2", 2, nil}, timedOut, {"text", 0, errInvalidResponse}, {"1", 1, nil}}
		if took := time.Since(began); !slices.Equal(got, want) || took != Timeout {
			t.Errorf("got %v after %v, want %v after %v", got, took, want, Timeout)
		}
	})
}
