package backoff

import (
	"math"
	"testing"
	"time"
)

func TestExponential_DoublesUpToMaxAndRestartsAfterReset(t *testing.T) {
	b := Exponential{Initial: time.Second, Max: 5 * time.Second}
	for range 2 {
		for i, seconds := range []time.Duration{1, 2, 4, 5, 5} {
			if got, want := b.Next(), seconds*time.Second; got != want {
				t.Errorf("delay %d: got %v, want %v", i+1, got, want)
			}
		}
		b.Reset()
	}
}

func TestExponential_DelayDoesNotOverflow(t *testing.T) {
	b := Exponential{Initial: time.Second, Max: time.Hour}
	if got := b.Delay(math.MaxInt); got != time.Hour {
		t.Errorf("got %v, want %v", got, time.Hour)
	}
}
