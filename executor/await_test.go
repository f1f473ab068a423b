package executor

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
)

func TestAwaitIndex_ReturnsWhenTheEntryIsApplied(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		const delay = 37 * time.Millisecond
		op := &operation{executor: f.exec, deadline: time.Now().Add(time.Minute)}
		before, began := f.log.Applied(), time.Now()
		time.AfterFunc(delay, func() { f.commitBatch(1, func(*fsm.Batch) {}) })
		met := op.awaitIndex(t.Context(), time.Second, func() bool { return f.log.Applied() > before })
		if took := time.Since(began); !met || took != delay {
			t.Errorf("got %t after %s, want true after %s", met, took, delay)
		}
	})
}

func TestAwaitIndex_LongWaitIgnoresABusyLog(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		op, checks := &operation{executor: f.exec, deadline: time.Now().Add(time.Minute)}, 0
		met := op.awaitIndex(t.Context(), eventLag, func() bool {
			checks++
			f.commitBatch(1, func(*fsm.Batch) {})
			time.Sleep(time.Millisecond)
			return false
		})
		if met || checks > 300 {
			t.Errorf("got %t after %d checks, want false after at most 300", met, checks)
		}
	})
}
