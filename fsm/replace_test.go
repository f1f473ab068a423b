package fsm

import (
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/registry"
)

// replaceEntries returns the entries that replace the state with a backup, which they carry in pieces.
func replaceEntries(id byte, backup []byte, pieceSize int) (all [][]byte) {
	step := func(s ReplaceStep, offset int, data []byte) {
		all = append(all,
			EncodeReplace(Replace{ID: [16]byte{id}, Step: s, At: sampleAt + 1000, Offset: uint64(offset), Data: data}))
	}
	step(ReplaceBegin, 0, nil)
	for at := 0; at < len(backup); at += pieceSize {
		step(ReplaceData, at, backup[at:min(at+pieceSize, len(backup))])
	}
	step(ReplaceFinish, len(backup), nil)
	return all
}

// applyToAll applies entries to each replica, and returns the first replica's results.
func applyToAll(t *testing.T, entries [][]byte, replicas ...*FSM) (results []any) {
	t.Helper()
	for _, e := range entries {
		logs := []*raft.Log{command(replicas[0].index+1, e)}
		for i, f := range replicas {
			r := f.ApplyBatch(logs)[0]
			if i == 0 {
				results = append(results, r)
			}
		}
	}
	return results
}

func checkSameDigest(t *testing.T, replicas ...*FSM) {
	t.Helper()
	index, want := replicas[0].Digest()
	for _, f := range replicas[1:] {
		if i, d := f.Digest(); i != index || d != want {
			t.Errorf("got digest %v at index %d, want %v at %d", d, i, want, index)
		}
	}
}

// TestReplace tests that restoring a backup through the log gives all replicas the same state, with any piece size and
// with duplicate entries. The cluster keeps its term and members, all workers need a sync, and no command stays open.
func TestReplace(t *testing.T) {
	source, _ := newFSM(t)
	source.ApplyBatch(generateLog(13, 60))
	backup := persist(t, source)
	for _, pieceSize := range []int{1, 7, 100, 4096} {
		a, _ := newFSM(t)
		b, _ := newFSM(t)
		member := registry.Member{NodeID: "new-1", PeerAddr: "10.1.1.1:9400", Voter: true}
		applyToAll(t, [][]byte{
			EncodeRaiseLevel(registry.Level2),
			EncodeTermBegin(registry.TermBegin{Term: 9, Node: "new-1", At: sampleAt + 900}),
			EncodeSetMember(member),
		}, a, b)
		var duplicated [][]byte
		for _, e := range replaceEntries(1, backup, pieceSize) {
			duplicated = append(duplicated, e, e)
		}
		for i, r := range applyToAll(t, duplicated, a, b) {
			if err, isErr := r.(error); isErr {
				t.Fatalf("piece size %d, entry %d: got %v, want no error", pieceSize, i, err)
			}
		}
		checkSameDigest(t, a, b)
		got, want := a.Registry().State(), source.Registry().State()
		if len(got.Workers) != len(want.Workers) || len(got.Workers) == 0 || got.Term != 9 || got.Leader != "new-1" ||
			len(got.Members) != 1 || got.Members[0] != member {
			t.Errorf("state = %+v, want the backup's workers, term 9, and new-1 as the leader and only member", got)
		}
		for i, w := range got.Workers {
			if w.Wanted == "" {
				t.Errorf("%v: Wanted is empty, want a reason for a full sync", w.WorkerRef)
			}
			for j, s := range w.Streams {
				original := want.Workers[i].Streams[j]
				if !s.Lossy || s.Holder.Count != original.Holder.Count || s.Holder.Sum != original.Holder.Sum {
					t.Errorf("%v: stream = %+v, want lossy with the keys of %+v", w.WorkerRef, s, original)
				}
			}
		}
		for _, e := range got.Events {
			if !e.Event.State.Final() {
				t.Errorf("event %q: state = %s, want a final one", e.Event.ID, e.Event.State)
			}
		}

		// A replica that starts from a snapshot of the new state stays in step.
		c, _ := newFSM(t)
		if err := restore(c, persist(t, a)); err != nil {
			t.Fatal(err)
		}
		applyToAll(t,
			[][]byte{encodeBatch(WorkerBatch{Session: sampleSession, Number: 1 << 40, At: sampleAt + 2000,
				Records: sampleRecords()})}, a, b, c)
		checkSameDigest(t, a, b, c)
	}
}

// TestReplace_RejectsInvalidBackup tests that a corrupt, incomplete or aborted restore leaves the state unchanged.
func TestReplace_RejectsInvalidBackup(t *testing.T) {
	source, _ := newFSM(t)
	source.ApplyBatch(generateLog(13, 60))
	backup := persist(t, source)
	f, _ := newFSM(t)
	applyToAll(t, append([][]byte{EncodeRaiseLevel(registry.Level2)},
		encodeBatch(WorkerBatch{Session: sampleSession, Number: 1, At: sampleAt, Records: sampleRecords()})), f)
	_, before := f.Digest()
	checkRejected := func(what string, entries [][]byte) {
		t.Helper()
		var firstErr error
		for _, r := range applyToAll(t, entries, f) {
			if err, isErr := r.(error); isErr && firstErr == nil {
				firstErr = err
			}
		}
		if _, _, inProgress := f.Replacing(); firstErr == nil || inProgress {
			t.Errorf("%s: got error %v, in progress = %t, want an error and false", what, firstErr, inProgress)
		}
		if _, got := f.Digest(); got != before {
			t.Fatalf("%s: digest = %v, want %v (unchanged)", what, got, before)
		}
	}
	for at := 0; at < len(backup); at += 1 + len(backup)/200 {
		damaged := append([]byte(nil), backup...)
		damaged[at] ^= 0x10
		checkRejected("damaged", replaceEntries(2, damaged, 512))
		checkRejected("truncated", replaceEntries(2, backup[:at], 512))
	}
	checkRejected("trailing byte", replaceEntries(2, append(slices.Clone(backup), 0), 512))
	all := replaceEntries(2, backup, 512)
	checkRejected("missing piece", slices.Concat(all[:2], all[3:]))
	checkRejected("missing begin", all[1:])

	// A restore in progress blocks snapshots and other restores, until it is aborted.
	applyToAll(t, all[:3], f)
	if _, err := f.Snapshot(); err != ErrReplacing {
		t.Errorf("Snapshot() = %v, want ErrReplacing", err)
	}
	result := applyToAll(t, replaceEntries(3, backup, 512)[:1], f)[0]
	if !strings.Contains(result.(error).Error(), "another backup") {
		t.Errorf("second restore: got %v, want an error about another backup", result)
	}
	applyToAll(t, [][]byte{EncodeReplace(Replace{ID: [16]byte{2}, Step: ReplaceAbort})}, f)
	if _, got := f.Digest(); got != before {
		t.Errorf("digest after the abort = %v, want %v (unchanged)", got, before)
	}
	if _, err := f.Snapshot(); err != nil {
		t.Errorf("Snapshot() after the abort = %v, want nil", err)
	}
}
