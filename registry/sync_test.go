package registry

import "testing"

// TestSyncAwaitsEnd tests that SyncAwaitsEnd returns a sync's end message only if all announced batches have arrived
// and the end has not.
func TestSyncAwaitsEnd(t *testing.T) {
	r := New(Options{})
	w := WorkerRef{"i", 1}
	stream := StreamRef{w, CPULocation}
	r.Register(Registration{WorkerRef: w, At: 1})
	check := func(when string, want bool) {
		t.Helper()
		end, got := r.SyncAwaitsEnd(w, "s")
		isRightEnd := end.Stream == stream && end.SyncID == "s" && end.TotalKeys == 3
		isWrongEnd := got && !isRightEnd
		if got != want || isWrongEnd {
			t.Errorf("%s: got %+v, %v, want %v", when, end, got, want)
		}
	}
	check("before the start", false)
	r.SyncStart(SyncStart{Stream: stream, SyncID: "s", TotalKeys: 3, BatchCount: 2, At: 2})
	check("after the start", false)
	r.SyncBatch(SyncBatch{Stream: stream, SyncID: "s", BatchID: 1, Keys: []Key{1}, At: 3})
	r.SyncBatch(SyncBatch{Stream: stream, SyncID: "s", BatchID: 7, Keys: []Key{2}, At: 3})
	check("with one of two batches", false)
	r.SyncBatch(SyncBatch{Stream: stream, SyncID: "s", BatchID: 0, Keys: []Key{3}, At: 3})
	check("with both", true)
	if _, got := r.SyncAwaitsEnd(w, "other"); got {
		t.Error("SyncAwaitsEnd() = true for another sync ID, want false")
	}
	if _, got := r.SyncAwaitsEnd(WorkerRef{"j", 1}, "s"); got {
		t.Error("SyncAwaitsEnd() = true for an unknown worker, want false")
	}
	if end, _ := r.SyncAwaitsEnd(w, "s"); !r.SyncEnd(end).Complete {
		t.Error("SyncEnd(returned message).Complete = false, want true")
	}
	check("after the end", false)
	r.SyncStart(SyncStart{Stream: stream, SyncID: "t", BatchCount: 0, At: 4})
	check("during the next sync", false)
	if _, got := r.SyncAwaitsEnd(w, "t"); got {
		t.Error("SyncAwaitsEnd() = true for a sync without batches, want false")
	}
}

// TestSyncCounts tests that each sync is counted once when it starts, and once by its outcome.
func TestSyncCounts(t *testing.T) {
	r := New(Options{MaxSyncEvicts: 1})
	w := WorkerRef{"i", 1}
	stream := StreamRef{w, CPULocation}
	register := func() { r.Register(Registration{WorkerRef: w, At: 1}) }
	at := Micros(2)
	start := func(id string) { r.SyncStart(SyncStart{Stream: stream, SyncID: id, At: at}) }
	end := func(id string) { r.SyncEnd(SyncEnd{Stream: stream, SyncID: id, At: 3}) }
	register()
	end("never started")
	start("replaced")
	start("complete")
	end("complete")
	end("complete") // a duplicate
	start("times out")
	start("times out") // a duplicate
	at = 1000 * second
	r.ApplyLivenessReport(LivenessReport{At: at})
	start("too many evicts")
	r.ApplyOps(Ops{Stream: stream, Keys: []Key{1, 2, 3}, Evict: Bitmap{7}, At: at})
	start("too many evicts") // already aborted
	start("worker restarts")
	register()
	start("worker deregisters")
	r.Deregister(w, at)
	want := SyncStats{Started: 6, Completed: 1, Failed: 2, Replaced: 1, Dropped: 2}
	if got := r.SyncStats(); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// TestFullSync_TracksMissingBatches tests that a sync records received batches in a sparse bitmap, ignores IDs that are
// out of range or repeated, and lists the lowest missing ones.
func TestFullSync_TracksMissingBatches(t *testing.T) {
	announced := func(n int64) *fullSync { return &fullSync{BatchCount: n} }
	large := announced(MaxSyncBatches)
	for _, id := range []int64{-1, MaxSyncBatches, 1 << 62, -1 << 63} {
		large.markReceived(id)
	}
	if large.missing() != MaxSyncBatches {
		t.Fatalf("missing() = %d, want %d", large.missing(), MaxSyncBatches)
	}
	for _, id := range []int64{0, 63, 64, 64, MaxSyncBatches - 1} {
		large.markReceived(id)
	}
	if large.missing() != MaxSyncBatches-4 || len(large.Received.words) != 3 {
		t.Errorf("got %d missing and %d bitmap words, want %d and 3",
			large.missing(), len(large.Received.words), MaxSyncBatches-4)
	}
	list := large.firstMissing(MaxMissingListed)
	if len(list) != MaxMissingListed || list[0] != 1 || list[61] != 62 || list[62] != 65 {
		t.Errorf("got %d IDs starting with %v, want %d without 0, 63 and 64", len(list), list[:64], MaxMissingListed)
	}
	small := announced(3)
	small.markReceived(1)
	if got := small.firstMissing(10); len(got) != 2 || got[0] != 0 || got[1] != 2 {
		t.Errorf("got missing %v, want [0 2]", got)
	}
	small.markReceived(0)
	small.markReceived(2)
	if got := small.firstMissing(10); len(got) != 0 {
		t.Errorf("got missing %v, want none", got)
	}
}
