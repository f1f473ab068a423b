package fsm

import (
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/registry"
)

// steps returns the entries that send a backup in pieces of the given size.
func steps(id byte, backup []byte, piece int) (all [][]byte) {
	step := func(s ReplaceStep, offset int, data []byte) {
		all = append(all,
			EncodeReplace(Replace{ID: [16]byte{id}, Step: s, At: sampleAt + 1000, Offset: uint64(offset), Data: data}))
	}
	step(ReplaceBegin, 0, nil)
	for at := 0; at < len(backup); at += piece {
		step(ReplaceData, at, backup[at:min(at+piece, len(backup))])
	}
	step(ReplaceFinish, len(backup), nil)
	return all
}

// commit applies entries behind everything else at replicas, and returns the results of the first.
func commit(t *testing.T, entries [][]byte, replicas ...*FSM) (results []any) {
	t.Helper()
	for _, e := range entries {
		var logs []*raft.Log
		logs = append(logs, command(replicas[0].index+1, e))
		for i, f := range replicas {
			r := f.ApplyBatch(logs)[0]
			if i == 0 {
				results = append(results, r)
			}
		}
	}
	return results
}

func sameDigest(t *testing.T, replicas ...*FSM) {
	t.Helper()
	index, want := replicas[0].Digest()
	for _, f := range replicas[1:] {
		if i, d := f.Digest(); i != index || d != want {
			t.Errorf("digest %v at %d, another replica has %v at %d", d, i, want, index)
		}
	}
}

// A backup replaces the state at every replica alike, whatever the pieces, also if steps arrive
// twice. What is about the replicas themselves stays.
func TestReplace(t *testing.T) {
	source, _ := newFSM(t)
	source.ApplyBatch(writeScript(13, 60))
	backup := persist(t, source)
	for _, piece := range []int{1, 7, 100, 4096} {
		a, _ := newFSM(t)
		b, _ := newFSM(t)
		member := registry.Member{NodeID: "new-1", PeerAddr: "10.1.1.1:9400", Voter: true}
		commit(t,
			[][]byte{EncodeRaiseLevel(registry.Level2), EncodeTermBegin(registry.TermBegin{Term: 9, Node: "new-1",
				At: sampleAt + 900}), EncodeSetMember(member)}, a, b)
		var twice [][]byte
		for _, e := range steps(1, backup, piece) {
			twice = append(twice, e, e)
		}
		for i, r := range commit(t, twice, a, b) {
			if err, bad := r.(error); bad {
				t.Fatalf("pieces of %d, step %d: %v", piece, i, err)
			}
		}
		sameDigest(t, a, b)
		got, want := a.Registry().State(), source.Registry().State()
		if len(got.Workers) != len(want.Workers) || len(got.Workers) == 0 || got.Term != 9 || got.Leader != "new-1" ||
			len(got.Members) != 1 || got.Members[0] != member {
			t.Errorf("state %+v", got)
		}
		for i, w := range got.Workers {
			if w.Wanted == "" {
				t.Errorf("%v owes no full sync", w.WorkerRef)
			}
			for j, s := range w.Streams {
				was := want.Workers[i].Streams[j]
				if !s.Lossy || s.Holder.Count != was.Holder.Count || s.Holder.Sum != was.Holder.Sum {
					t.Errorf("%v: %+v, was %+v", w.WorkerRef, s, was)
				}
			}
		}
		for _, e := range got.Events {
			if !e.Event.State.Final() {
				t.Errorf("event %q is %s", e.Event.ID, e.Event.State)
			}
		}
		// What follows has the same effect at a replica that begins with a snapshot.
		c, _ := newFSM(t)
		if err := restore(c, persist(t, a)); err != nil {
			t.Fatal(err)
		}
		commit(t,
			[][]byte{encodeBatch(WorkerBatch{Session: sampleSession, Number: 1 << 40, At: sampleAt + 2000,
				Records: sampleRecords()})}, a, b, c)
		sameDigest(t, a, b, c)
	}
}

// What is no backup, or not all of one, changes nothing.
func TestReplace_Refused(t *testing.T) {
	source, _ := newFSM(t)
	source.ApplyBatch(writeScript(13, 60))
	backup := persist(t, source)
	f, _ := newFSM(t)
	commit(t, append([][]byte{EncodeRaiseLevel(registry.Level2)},
		encodeBatch(WorkerBatch{Session: sampleSession, Number: 1, At: sampleAt, Records: sampleRecords()})), f)
	_, before := f.Digest()
	try := func(what string, entries [][]byte) {
		t.Helper()
		var last error
		for _, r := range commit(t, entries, f) {
			if err, bad := r.(error); bad && last == nil {
				last = err
			}
		}
		if _, _, on := f.Replacing(); last == nil || on {
			t.Errorf("%s: error %v, goes on: %v", what, last, on)
		}
		if _, now := f.Digest(); now != before {
			t.Fatalf("%s: the state has changed", what)
		}
	}
	for at := 0; at < len(backup); at += 1 + len(backup)/200 {
		damaged := append([]byte(nil), backup...)
		damaged[at] ^= 0x10
		try("damaged", steps(2, damaged, 512))
		try("cut off", steps(2, backup[:at], 512))
	}
	try("longer", steps(2, append(append([]byte(nil), backup...), 0), 512))
	all := steps(2, backup, 512)
	try("a piece is missing", append(append([][]byte(nil), all[:2]...), all[3:]...))
	try("not begun", all[1:])

	// One at a time, and no snapshot meanwhile.
	commit(t, all[:3], f)
	if _, err := f.Snapshot(); err != ErrReplacing {
		t.Errorf("snapshot: %v", err)
	}
	if r := commit(t, steps(3, backup, 512)[:1], f); !strings.Contains(r[0].(error).Error(), "another backup") {
		t.Errorf("a second one: %v", r[0])
	}
	commit(t, [][]byte{EncodeReplace(Replace{ID: [16]byte{2}, Step: ReplaceAbort})}, f)
	if _, now := f.Digest(); now != before {
		t.Error("the state has changed")
	}
	if _, err := f.Snapshot(); err != nil {
		t.Error(err)
	}
}
