package executor

import (
	"maps"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// The histograms record each executed command once, by kind, and each reply. Retries and rejected commands do not
// count.
func TestStats_Latencies(t *testing.T) {
	var clock atomic.Int64 // Only the workers advance it.
	f := newFixture(t, Options{Now: func() time.Time { return time.UnixMicro(clock.Load()) }})
	takes := func(d time.Duration, reply replyFunc) replyFunc {
		return func(m lmcache.Message) []byte { clock.Add(d.Microseconds()); return reply(m) }
	}
	f.startEngine("good", takes(3*time.Second, replyTokens(1)))
	f.startEngine("bad", takes(20*time.Millisecond, replyWith(&lmcache.ErrorMsg{Error: "no"})))

	good := clearOf("good")
	good.EventID = "c1"
	f.wantDone(good, 1)
	f.wantDone(good, 1) // a retry
	f.wantFailure(clearOf("bad"), registry.EventFailed, CauseWorkerError, "")
	if _, err := f.do(clearOf("nobody")); !isA[*UnknownInstanceError](err) {
		t.Fatalf("got error %v, want an unknown instance", err)
	}
	f.log.SetFault(memlog.Refuse(cluster.ErrBusy))
	if _, err := f.do(clearOf("good")); err == nil {
		t.Fatal("got success although the log is busy, want an error")
	}
	f.log.SetFault(nil)

	s := f.exec.Stats()
	for kind := range eventIDPrefixes {
		want := uint64(0)
		if kind == registry.CommandClear {
			want = 2
		}
		if h, ok := s.Commands[kind]; !ok || h.Count != want {
			t.Errorf("%s: got %+v, want %d observations", kind, h, want)
		}
	}
	if h := s.Commands[registry.CommandClear]; h.Sum != 3.02 || h.Buckets[.01] != 0 || h.Buckets[.025] != 1 ||
		h.Buckets[2.5] != 1 || h.Buckets[5] != 2 {
		t.Errorf("got command durations %+v, want one 0.02 s and one 3 s", h)
	}
	h := s.ResponseTimes
	if h.Count != 2 || h.Sum != 3.02 || h.Buckets[.01] != 0 || h.Buckets[.025] != 1 || h.Buckets[5] != 2 {
		t.Errorf("got reply durations %+v, want one 0.02 s and one 3 s", h)
	}
}

// A command whose result could not be committed counts as unknown, and has no duration.
func TestStats_LostCommandIsNotTimed(t *testing.T) {
	f := newFixture(t, Options{})
	asked := make(chan struct{})
	f.startEngine("i", func(m lmcache.Message) []byte {
		f.log.SetFault(memlog.Refuse(cluster.ErrBusy))
		close(asked)
		return replyTokens(1)(m)
	})
	done := f.start(clearOf("i"))
	<-asked
	f.stepDown()
	if err := <-done; err == nil {
		t.Error("got success, want an error")
	}
	s := f.exec.Stats()
	if s.Commands[registry.CommandClear].Count != 0 || s.Finished[Outcome{registry.CommandClear, "unknown"}] != 1 {
		t.Errorf("got stats %+v, want one unknown outcome and no duration", s)
	}
}

// A scrape reads the stats while commands finish, so they must not share memory with the executor.
func TestStats_AreACopy(t *testing.T) {
	f := newFixture(t, Options{})
	f.startEngine("i", replyTokens(1))
	clearOnce := func() {
		if err := <-f.start(clearOf("i")); err != nil {
			t.Fatal(err)
		}
	}
	clearOnce()
	stats := f.exec.Stats()
	want := maps.Clone(stats.Finished)
	clearOnce()
	if !maps.Equal(stats.Finished, want) {
		t.Errorf("got the outcomes %v after another command, want %v as before", stats.Finished, want)
	}
}
