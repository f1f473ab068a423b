package mpfsm

import (
	"bytes"
	"io"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// replicaAtLevel returns an empty replica whose directory, like one that replays a log offline, is not
// told the format level.
func replicaAtLevel(level int) *replica {
	p := Plane{Directory: &directory.Directory{}}
	r := &replica{FSM: fsm.New(fsm.Options{Planes: []fsm.Plane{p}, Registry: registry.Options{Shards: 1}}), plane: p}
	r.apply(fsm.EncodeRaiseLevel(level))
	return r
}

// restoredReplica returns a replica that was restored with the MP servers a and b, and one worker.
func restoredReplica(level int) *replica {
	r := replicaAtLevel(level)
	r.apply(EncodeRegister(directory.Registration{ID: "a", IP: "a", HTTPPort: 1, RegistrationID: 1}, 0))
	r.apply(EncodeRegister(directory.Registration{ID: "b", IP: "b", HTTPPort: 1, RegistrationID: 2}, 0))
	batch := fsm.NewBatch(registry.SessionID{1})
	batch.Register(registry.Registration{Instance: "engine", IP: "e", Port: 1, At: 1})
	r.apply(batch.Encode(1, 1))
	r.apply(fsm.EncodeReplace(fsm.Replace{Step: fsm.ReplaceDoubt, At: 2}))
	return r
}

// restartFromSnapshot returns a new replica with the state of a snapshot, and checks its digest.
func restartFromSnapshot(t *testing.T, r *replica) *replica {
	t.Helper()
	next := replicaAtLevel(registry.Level2)
	if err := next.Restore(io.NopCloser(bytes.NewReader(r.snapshot(t)))); err != nil {
		t.Fatal(err)
	}
	next.index = r.index
	if got, want := next.digest(), r.digest(); got != want {
		t.Errorf("got digest %v after the snapshot, want %v", got, want)
	}
	return next
}

func TestRestore_MarksSurviveSnapshotsUntilEachServerRegisters(t *testing.T) {
	r := restartFromSnapshot(t, restoredReplica(registry.Level4))
	check := func(when string, wantA, wantAwaiting bool) {
		t.Helper()
		d := r.plane.Directory
		if d.Unverified("a") != wantA || !d.Unverified("b") || d.AwaitingContact() != wantAwaiting {
			t.Errorf("%s: got unverified a %t, b %t, awaiting contact %t; want %t, true, %t",
				when, d.Unverified("a"), d.Unverified("b"), d.AwaitingContact(), wantA, wantAwaiting)
		}
		if !r.Registry().Workers("engine")[0].Unverified {
			t.Errorf("%s: got a verified worker, want an unverified one", when)
		}
	}
	check("after the restore", true, true)
	r.apply(EncodeRegister(directory.Registration{ID: "a", IP: "moved", HTTPPort: 1, RegistrationID: 3}, 0))
	check("after a has registered", false, false)
	r = restartFromSnapshot(t, r)
	check("after another snapshot", false, false)
}

// Below level 4, a replica of an older build must reach the same digest, so the marks stay in memory.
func TestRestore_MarksAreNotReplicatedBelowLevel4(t *testing.T) {
	for _, level := range []int{registry.Level2, registry.Level3} {
		r := restoredReplica(level)
		d := r.plane.Directory
		if pending := d.RestoredBelowLevel4(); !d.Unverified("a") || len(pending) != 2 {
			t.Errorf("level %d: got unverified %t, pending %v; want true, both", level, d.Unverified("a"), pending)
		}
		if restartFromSnapshot(t, r).plane.Directory.Unverified("a") {
			t.Errorf("level %d: the snapshot contains a mark, want none", level)
		}
	}
}

func TestRestore_DropsDrainMarks(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		r := replicaAtLevel(level)
		d := r.plane.Directory
		r.apply(EncodeRegister(directory.Registration{ID: "a", IP: "a", HTTPPort: 1, RegistrationID: 1}, 0))
		r.apply(EncodeCopyMark("a", 1, "", directory.CopyMark{Event: "drain", Drain: true, Ended: true}))
		if !d.Draining("a") {
			t.Fatalf("level %d: got no drain before the restore, want one", level)
		}
		r.apply(fsm.EncodeReplace(fsm.Replace{Step: fsm.ReplaceDoubt, At: 2}))
		if d.Draining("a") {
			t.Errorf("level %d: got a drain after the restore, want none", level)
		}
		r.apply(EncodeRegister(directory.Registration{ID: "a", IP: "a", HTTPPort: 1, RegistrationID: 2}, 0))
		if d.Draining("a") {
			t.Errorf("level %d: got a drain after the registration, want none", level)
		}
	}
}
