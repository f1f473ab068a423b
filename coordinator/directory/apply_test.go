package directory

import (
	"fmt"
	"testing"
)

// The batches follow the scenario "gate" that was recorded from LMCache's coordinator.
func TestApply_DeduplicatesBatchesAndDetectsGapsAndRestarts(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", 1), noChunkSize)
	for _, step := range []struct {
		name  string
		batch *Batch
		want  Verdict
	}{
		{name: "stream starts at batch 5", batch: process(100).batch(5, withDropped(3)), want: Applied},
		{name: "next batch", batch: process(100).batch(6, withDropped(3)), want: Applied},
		{name: "repeated batch", batch: process(100).batch(6, withDropped(3)), want: Duplicate},
		{name: "batch from before the stream's start", batch: process(100).batch(2), want: Late},
		{name: "batch after two missing batches", batch: process(100).batch(9, withDropped(3)), want: Applied},
		{name: "missing batch arrives", batch: process(100).batch(7), want: Late},
		{name: "missing batch arrives again", batch: process(100).batch(7), want: Late},
		{name: "batch reports 4 more lost events", batch: process(100).batch(10, withDropped(7)), want: Applied},
		{name: "count of lost events decreases", batch: process(100).batch(11), want: Applied},
		{name: "L2 batch", batch: process(100).batch(12, inL2), want: Applied},
		{name: "batch of an older process", batch: process(99).batch(50), want: Stale},
		{name: "batch of another server", batch: process(1).batch(1, fromServer("i2")), want: Applied},
	} {
		expectEqual(t, step.name, d.Apply(step.batch), step.want)
	}
	expectEqual(t, "streams", d.Streams(), []Stream{
		{Instance: "i1", Incarnation: 100, Seq: 12, Gap: true, Missing: 2, Dropped: 4},
		{Instance: "i2", Incarnation: 1, Seq: 1},
	})

	expectEqual(t, "first batch after a restart", d.Apply(process(200).batch(1)), Applied)
	expectEqual(t, "placements after the restart", placements(d), "1 l1 i1, 1 l1 i2, 12 l2 i1")
	expectEqual(t, "batch of the previous process", d.Apply(process(100).batch(14)), Stale)
	expectEqual(t, "new process that starts at batch 3", d.Apply(process(300).batch(3, withDropped(2))), Applied)
	expectEqual(t, "stream of that process", d.Streams()[0],
		Stream{Instance: "i1", Incarnation: 300, Seq: 3, Gap: true, Missing: 2, Dropped: 2})
	expectEqual(t, "batch statistics", d.BatchStats(),
		BatchStats{Applied: 9, Duplicate: 1, Late: 3, Stale: 2, Missing: 4, Dropped: 6})

	expectEqual(t, "lower incarnation without a registration", d.Apply(process(250).batch(1)), Stale)
	d.Register(newRegistration("i1", 2), noChunkSize)
	expectEqual(t, "lower incarnation after a registration", d.Apply(process(250).batch(1)), Applied)
	expectEqual(t, "batch of the process that ended last", d.Apply(process(300).batch(4)), Stale)
	expectEqual(t, "batch of the process that ended first", d.Apply(process(100).batch(15)), Stale)
	expectEqual(t, "final placements", placements(d), "1 l1 i1, 1 l1 i2, 12 l2 i1")
}

func TestApply_DeduplicatesPartsAndDetectsMissingParts(t *testing.T) {
	const moreParts, lastPart = true, false
	d := &Directory{}
	expectEqual(t, "first part", d.Apply(process(1).batch(1, asPart(0, moreParts))), Applied)
	expectEqual(t, "repeated first part", d.Apply(process(1).batch(1, asPart(0, moreParts))), Duplicate)
	expectEqual(t, "last part", d.Apply(process(1).batch(1, asPart(1, lastPart))), Applied)
	expectEqual(t, "repeated last part", d.Apply(process(1).batch(1, asPart(1, lastPart))), Duplicate)
	expectEqual(t, "first part of batch 2", d.Apply(process(1).batch(2, asPart(0, moreParts))), Applied)
	expectEqual(t, "stream without a gap", d.Streams()[0], Stream{Instance: "i1", Incarnation: 1, Seq: 2})

	expectEqual(t, "part after a missing part", d.Apply(process(1).batch(2, asPart(2, lastPart))), Applied)
	expectEqual(t, "stream with a gap", d.Streams()[0],
		Stream{Instance: "i1", Incarnation: 1, Seq: 2, Gap: true, Missing: 1})
	expectEqual(t, "missing part arrives", d.Apply(process(1).batch(2, asPart(1, moreParts))), Late)

	expectEqual(t, "first part of batch 3", d.Apply(process(1).batch(3, asPart(0, moreParts))), Applied)
	expectEqual(t, "batch 4 without the end of batch 3", d.Apply(process(1).batch(4)), Applied)
	expectEqual(t, "missing batches", d.Streams()[0].Missing, int64(2))
}

func TestApply_NewerRevisionReplacesCapacities(t *testing.T) {
	d := &Directory{}
	seq := int64(0)
	type declaration struct {
		by       process
		revision int64
		backend  string
		bytes    int64
	}
	declare := func(c declaration) Verdict {
		seq++
		return d.Apply(c.by.batch(seq, declaresCapacity(c.bytes, c.revision), withBackend(c.backend)))
	}
	capacities := func() (described []string) {
		for _, c := range d.Capacities() {
			described = append(described, fmt.Sprintf("%s=%d", c.Backend, c.Bytes))
		}
		return described
	}

	declare(declaration{by: process(1), revision: 3, backend: "a", bytes: 1})
	declare(declaration{by: process(1), revision: 3, backend: "b", bytes: 2})
	expectEqual(t, "capacities of one revision", capacities(), []string{"a=1", "b=2"})
	declare(declaration{by: process(1), revision: 2, backend: "c", bytes: 3})
	expectEqual(t, "capacities after an older revision", capacities(), []string{"a=1", "b=2"})
	declare(declaration{by: process(1), revision: 4, backend: "b", bytes: 5})
	expectEqual(t, "capacities after a newer revision", capacities(), []string{"b=5"})
	d.Apply(process(2).batch(1))
	expectEqual(t, "capacities before a new process declares any", capacities(), []string{"b=5"})
	declare(declaration{by: process(2), revision: 1, backend: "c", bytes: 6})
	expectEqual(t, "capacities that the new process declares", capacities(), []string{"c=6"})

	for i := range MaxCapacities - 1 {
		declare(declaration{by: process(2), revision: 1, backend: fmt.Sprint(i), bytes: 6})
	}
	expectEqual(t, "capacity beyond MaxCapacities",
		declare(declaration{by: process(2), revision: 1, backend: "x", bytes: 6}), Rejected)
	expectEqual(t, "the same capacity in a newer revision",
		declare(declaration{by: process(2), revision: 2, backend: "x", bytes: 6}), Applied)
}

var chunk9 = textChunk{hash: 9, offset: 0, tokens: []uint32{10, 11}}

func TestApply_KeepsTheTokenIDsOfIgnoredBatches(t *testing.T) {
	for _, c := range []struct {
		name    string
		prepare func(d *Directory)
		verdict Verdict
	}{
		{"deregistered server", func(d *Directory) {
			d.Register(newRegistration("i1", 1), noChunkSize)
			d.Deregister("i1", 1, timeZero)
		}, Stale},
		{"former process", func(d *Directory) {
			d.Apply(process(1).batch(1))
			d.Apply(process(2).batch(1))
		}, Stale},
		{"repeated batch", func(d *Directory) { d.Apply(process(1).batch(1)) }, Duplicate},
		{"overtaken batch", func(d *Directory) { d.Apply(process(1).batch(2)) }, Late},
		{"too many servers", func(d *Directory) {
			for i := range MaxStreams {
				d.Apply(process(1).batch(1, fromServer(fmt.Sprint(i)), accesses(1)))
			}
		}, Rejected},
	} {
		d := &Directory{}
		c.prepare(d)
		expectEqual(t, c.name+": result", d.Apply(process(1).batch(1, withTokens(chunk9))), c.verdict)
		tokenIDs, _ := d.Prefixes().AppendTokens(nil, []byte{9})
		expectEqual(t, c.name+": token IDs", tokenIDs, []uint32{10, 11})
		expectEqual(t, c.name+": in the replicated state", d.InCurrentGeneration([]byte{9}), false)

		for range 3 {
			d.Prefixes().Collect(t.Context(), d.ChunksInUse())
		}
		expectEqual(t, c.name+": chunks after collection", d.Prefixes().Stats().Chunks, 0)
	}
}

func TestImportCheckpoint_KeepsTheTokenIDsOfAnL1ThatIsGone(t *testing.T) {
	d := &Directory{}
	d.Apply(process(2).batch(1))
	inL1, onDisk := process(1).batch(9, withTokens(chunk9)), process(1).batch(9, inL2)
	d.ImportCheckpoint(&CheckpointImport{Source: ImportSourcePrefix, Last: true, Batches: []Batch{*inL1, *onDisk}})
	expectEqual(t, "placements", placements(d), "1 l1 i1, 9 l2 i1")
	tokenIDs, _ := d.Prefixes().AppendTokens(nil, []byte{9})
	expectEqual(t, "token IDs", tokenIDs, []uint32{10, 11})
}

func TestApply_AtMaxStreamsEvictsOnlyAbsentServers(t *testing.T) {
	d := &Directory{}
	for i := range MaxStreams - 1 {
		d.Apply(process(1).batch(1, fromServer(fmt.Sprint(i)), accesses(1)))
	}
	d.Apply(process(1).batch(1, fromServer("absent")))
	expectEqual(t, "new server at the limit", d.Apply(process(1).batch(1, fromServer("new"))), Rejected)
	expectEqual(t, "known server at the limit", d.Apply(process(1).batch(2, fromServer("7"))), Applied)

	for _, reporter := range d.ActiveReporters() {
		if reporter.Instance == "absent" {
			d.Expire(nil, []Reporter{reporter}, hour)
		}
	}
	expectEqual(t, "new server after another has expired", d.Apply(process(1).batch(1, fromServer("new"))), Applied)
	expectEqual(t, "server whose stream was evicted", d.Apply(process(1).batch(1, fromServer("absent"))), Rejected)
}
