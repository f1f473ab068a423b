package directory

import (
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// These tests cover clockRule, which decides between a server's processes below format level 4.

// batchTimes holds the times of one batch in Unix seconds.
type batchTimes struct {
	sent     int64 // by the server's clock
	proposed int64 // by the proposer's clock
}

// applyAt applies a batch of the server "i1" with the given times.
func applyAt(d *Directory, incarnation, seq int64, times batchTimes) Verdict {
	return d.ApplyAt(process(incarnation).batch(seq, sentAt(registry.Micros(times.sent)*second)), times.proposed)
}

// A server restarts with a clock that was set back, and registers. Delayed batches of its earlier processes arrive only
// then, for example from a relay's disk.
func TestApply_DelayedBatchesDoNotBlockAProcessWithALowerIncarnation(t *testing.T) {
	d := &Directory{}
	register := func(registrationID uint64, at registry.Micros) {
		r := newRegistration("i1", registrationID)
		r.At = at
		d.Register(r, noChunkSize)
	}
	register(1, 100)
	expectEqual(t, "batch of process 1", d.Apply(process(100).batch(1, sentAt(110))), Applied)
	register(2, 200)
	register(3, 300)
	expectEqual(t, "delayed batch of process 1", d.Apply(process(100).batch(2, sentAt(120), inL2)), Applied)
	expectEqual(t, "delayed first batch of process 2", d.Apply(process(200).batch(1, sentAt(220), inL2)), Applied)
	expectEqual(t, "batch of process 3, whose clock was set back", d.Apply(process(50).batch(1, sentAt(60))), Applied)
	expectEqual(t, "placements", placements(d), "1 l1 i1, 1 l2 i1, 2 l2 i1")
	expectEqual(t, "batch of the ended process 2", d.Apply(process(200).batch(2, sentAt(230))), Stale)

	register(4, 400)
	expectEqual(t, "batch of process 3 after it registers again", d.Apply(process(50).batch(2, sentAt(410))), Applied)
	expectEqual(t, "batch of an unseen older process", d.Apply(process(40).batch(1, sentAt(45))), Stale)
}

// A delayed first batch of an ended process looks like a restart, and takes the stream from the running process.
func TestApplyAt_RunningProcessRegainsItsStreamWithARecentBatch(t *testing.T) {
	const ended, running = 900, 1000 // incarnations, which are start times
	d := &Directory{}
	registerAt(d, 1000)
	expectEqual(t, "first batch", applyAt(d, running, 1, batchTimes{sent: 1001, proposed: 1001}), Applied)
	registerAt(d, 1010)

	for _, step := range []struct {
		name             string
		incarnation, seq int64
		times            batchTimes
		want             Verdict
	}{
		{
			name:        "delayed batch of the ended process",
			incarnation: ended, seq: 1, times: batchTimes{sent: ended + 1, proposed: 1011}, want: Applied,
		},
		{
			name:        "entry without a time, as below level 3",
			incarnation: running, seq: 2, times: batchTimes{sent: 1012}, want: Stale,
		},
		{
			name:        "batch that is no longer recent",
			incarnation: running, seq: 2, times: batchTimes{sent: 1012, proposed: 1043}, want: Stale,
		},
		{
			name:        "recent batch of the running process",
			incarnation: running, seq: 3, times: batchTimes{sent: 1044, proposed: 1044}, want: Applied,
		},
		{
			name:        "next batch of the ended process",
			incarnation: ended, seq: 2, times: batchTimes{sent: ended + 2, proposed: 1045}, want: Stale,
		},
		{
			name:        "next batch of the running process",
			incarnation: running, seq: 4, times: batchTimes{sent: 1046, proposed: 1046}, want: Applied,
		},
	} {
		expectEqual(t, step.name, applyAt(d, step.incarnation, step.seq, step.times), step.want)
	}
	expectEqual(t, "placements", placements(d), "3 l1 i1, 4 l1 i1")
	expectEqual(t, "gap for the dropped placements", d.Streams()[0].Gap, true)
}

func TestApplyAt_ProcessThatReportedSinceTheRegistrationKeepsItsStream(t *testing.T) {
	for name, test := range map[string]struct{ oldProcess, newProcess, delayed batchTimes }{
		"the server's clock is a minute ahead": {
			oldProcess: batchTimes{sent: 1050, proposed: 990},
			newProcess: batchTimes{sent: 1070, proposed: 1010},
			delayed:    batchTimes{sent: 1060, proposed: 1035},
		},
		"the server's clock is 8 s ahead, and the entry was delayed": {
			oldProcess: batchTimes{sent: 998, proposed: 990},
			newProcess: batchTimes{sent: 1048, proposed: 1040},
			delayed:    batchTimes{sent: 1008, proposed: 1000},
		},
		"both processes run, and the new one is idle": {
			oldProcess: batchTimes{sent: 990, proposed: 990},
			newProcess: batchTimes{sent: 1006, proposed: 1006},
			delayed:    batchTimes{sent: 1040, proposed: 1040},
		},
	} {
		d := &Directory{}
		registerAt(d, 900)
		applyAt(d, 100, 1, test.oldProcess)
		registerAt(d, 1005)
		expectEqual(t, name+": batch of the new process", applyAt(d, 200, 1, test.newProcess), Applied)
		expectEqual(t, name+": batch of the old process", applyAt(d, 100, 2, test.delayed), Stale)
		expectEqual(t, name+": placements", placements(d), "1 l1 i1")
	}
}

func TestApplyAt_RecentBatchDoesNotReviveAnEndedProcess(t *testing.T) {
	for name, test := range map[string]struct{ oldSent, newSent, registered int64 }{
		"sent just before the restart":           {oldSent: 995, newSent: 1001, registered: 1000},
		"the new process has a slow clock":       {oldSent: 995, newSent: 500, registered: 1000},
		"the new process sends no timestamps":    {oldSent: 1002, newSent: 0, registered: 1000},
		"both processes run":                     {oldSent: 1002, newSent: 1001, registered: 1000},
		"the new process has not registered yet": {oldSent: 995, newSent: 1001, registered: 100},
	} {
		d := &Directory{}
		registerAt(d, test.registered)
		applyAt(d, 100, 1, batchTimes{sent: 990, proposed: 990})
		expectEqual(t, name+": batch of the new process",
			applyAt(d, 200, 1, batchTimes{sent: test.newSent, proposed: 1001}), Applied)
		expectEqual(t, name+": batch of the old process",
			applyAt(d, 100, 2, batchTimes{sent: test.oldSent, proposed: 1002}), Stale)
	}
}
