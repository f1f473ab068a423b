package diagnose

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// watch is like run. It returns what the status would show of ranks and hit rates, in order of first appearance.
func (f *reportingFleet) watch(tracker *problem.Tracker, d time.Duration, traffic func()) (shown []problem.Finding) {
	for range d / (10 * time.Second) {
		found := f.run(10*time.Second, traffic)
		engines := f.reg.Load().Instances()
		ReportMissingRanks(f.collector, engines, time.Now(), func(p problem.Finding) { found = append(found, p) })
		if drop := f.collector.Drop(engines); drop != nil {
			found = append(found, replica.DescribeDrop(*drop, replica.Engines, nil))
		}
		for _, p := range tracker.Lasting(found, time.Now()) {
			isSame := func(q problem.Finding) bool { return q.Code == p.Code && q.Name == p.Name }
			if !slices.ContainsFunc(shown, isSame) {
				shown = append(shown, p)
			}
		}
	}
	return shown
}

func (f *reportingFleet) startRank(name string, rank int64, ranks ...int64) *reportingWorker {
	w := f.start(name, rank, "builtin@0", 256)
	w.ranks = ranks
	return w
}

func TestReportMissingRanks(t *testing.T) {
	withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
		var tracker problem.Tracker
		f.startRank("chosen-ranks", 2, 2)
		f.startRank("old-plugin", 1)
		head := f.startRank("head", 0, 0, 1)
		f.startRank("second-pod", 1, 0, 1)
		head.sent = 4
		f.deliver(head)
		wantUnseen(t, "at first", f.watch(&tracker, time.Minute, noTraffic))
		wantUnseen(t, "while one serves", f.watch(&tracker, time.Minute, noTraffic), "head engine_lacks_ranks problem")
		wantUnseen(t, "after minutes", f.watch(&tracker, 2*time.Minute, noTraffic),
			"head engine_lacks_ranks problem", "second-pod engine_lacks_ranks problem")
		f.startRank("head", 1, 0, 1)
		f.reg.Load().Deregister(registry.WorkerRef{Instance: "second-pod", Worker: 1}, virtualMicros())
		delete(f.workers, registry.WorkerRef{Instance: "second-pod", Worker: 1})
		wantUnseen(t, "with one ID", f.watch(&tracker, time.Minute, noTraffic))
	})
}

func TestReportMissingRanks_WaitsAsLongAfterARankHasAdoptedItsDisk(t *testing.T) {
	withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
		var tracker problem.Tracker
		first := f.startRank("a", 0, 0, 1)
		first.sent, first.disk = 4, &pluginwire.Disk{Persistent: true, RecoveredChunks: 4}
		f.deliver(first)
		wantUnseen(t, "while the other starts", f.watch(&tracker, rankStartTime, noTraffic))
		wantUnseen(t, "after minutes", f.watch(&tracker, 2*time.Minute, noTraffic), "a engine_lacks_ranks problem")
	})
}

// Six engines serve chats, and two are idle. Each is replaced in turn: its first rank deregisters while the other is
// killed, and the ranks of its successor start 90 s apart. Its chats continue elsewhere, and return to the successor.
func TestStatus_ShowsNothingInAnHourWithARollout(t *testing.T) {
	withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
		const slots, busySlots = 8, 6
		rng := rand.New(rand.NewPCG(1, 0))
		serving := map[int]*reportingWorker{}
		startEngine := func(slot int, name string) {
			serving[slot] = f.startRank(name, 0, 0, 1)
			serving[slot].usage = &pluginwire.Usage{}
		}
		for slot := range slots {
			startEngine(slot, fmt.Sprint("old-", slot))
			f.startRank(serving[slot].ref.Instance, 1, 0, 1)
		}
		f.startRank("chosen-ranks", 1, 1)

		chats, lastKey := make([][]registry.Key, 60), registry.Key(1)
		traffic := func() {
			for range 20 {
				i := rng.IntN(len(chats))
				if len(chats[i]) == 0 || len(chats[i]) > 8 {
					chats[i] = []registry.Key{1} // the system prompt
				}
				lastKey++
				chats[i] = append(chats[i], lastKey)
				w := serving[i%busySlots]
				if w == nil {
					w = serving[(i+1)%busySlots]
				}
				f.serve(w, chats[i])
			}
		}
		var tracker problem.Tracker
		check := func(d time.Duration) {
			t.Helper()
			for _, p := range f.watch(&tracker, d, traffic) {
				t.Errorf("got %s: %s %s", p.Code, p.Name, p.Detail)
			}
		}
		check(15 * time.Minute)
		for _, slot := range slices.Sorted(maps.Keys(serving)) {
			first := serving[slot].ref
			second, name := registry.WorkerRef{Instance: first.Instance, Worker: 1}, fmt.Sprint("new-", slot)
			f.reg.Load().Deregister(first, virtualMicros())
			delete(serving, slot)
			delete(f.workers, first)
			delete(f.workers, second)
			f.startRank(name, 1, 0, 1)
			check(90 * time.Second)
			startEngine(slot, name)
			check(90 * time.Second)
			f.reg.Load().Deregister(second, virtualMicros())
		}
		check(21 * time.Minute)
		if got := f.collector.Fleet(nil); got.Total.Recomputed == 0 || *got.Served < 0.5 {
			t.Errorf("got %+v, want hits, and some recomputed tokens from the rollout", got.Total)
		}
	})
}

// serve counts a request as the plugin does, and stores its chunks.
func (f *reportingFleet) serve(w *reportingWorker, keys []registry.Key) {
	stream := registry.StreamRef{WorkerRef: w.ref, Location: registry.CPULocation}
	w.usage.Requests++
	for _, key := range keys {
		if f.reg.Load().Holds(stream, key) {
			w.usage.LMCache += 256
			continue
		}
		w.usage.Computed += 256
		f.collector.ReceiveSample(w.ref.Instance, []pluginwire.SampledChunk{{Key: uint64(key), Tokens: 256}})
		f.reg.Load().ApplyOps(
			registry.Ops{Stream: stream, Keys: []registry.Key{key}, First: w.sent, Numbered: true, At: virtualMicros()})
		w.sent++
		w.delivered++
	}
}
