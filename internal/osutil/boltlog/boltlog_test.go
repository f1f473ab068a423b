package boltlog

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

// entries returns entries with sizes around those of one and two pieces.
func entries(from uint64) (logs []*raft.Log) {
	for i, size := range []int{0, 1, 100, PieceBytes - 1, PieceBytes, PieceBytes + 1, 2 * PieceBytes, 100, 512 << 10} {
		data := bytes.Repeat([]byte{byte(i + 1)}, size)
		logs = append(logs, &raft.Log{Index: from + uint64(i), Term: 3, Type: raft.LogCommand, Data: data,
			AppendedAt: time.Unix(1_800_000_000, 5).UTC()})
	}
	return logs
}

func mustHave(t *testing.T, s raft.LogStore, want []*raft.Log) {
	t.Helper()
	first, err := s.FirstIndex()
	if err != nil {
		t.Fatal(err)
	}
	last, err := s.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	if first != want[0].Index || last != want[len(want)-1].Index {
		t.Fatalf("entries %d to %d, want %d to %d", first, last, want[0].Index, want[len(want)-1].Index)
	}
	for _, w := range want {
		var got raft.Log
		if err := s.GetLog(w.Index, &got); err != nil {
			t.Fatalf("entry %d: %v", w.Index, err)
		}
		if got.Index != w.Index || got.Term != w.Term || got.Type != w.Type || !got.AppendedAt.Equal(w.AppendedAt) ||
			!bytes.Equal(got.Data, w.Data) {
			t.Fatalf("entry %d of %d bytes is %d of term %d, type %v, at %v, of %d bytes", w.Index, len(w.Data),
				got.Index, got.Term, got.Type, got.AppendedAt, len(got.Data))
		}
	}
	if err := s.GetLog(last+1, new(raft.Log)); err != raft.ErrLogNotFound {
		t.Fatalf("an entry behind the last: %v", err)
	}
}

// TestStore_EndsAreCutOff deletes entries of one and of many pieces at both ends, and
// stores others in place of the last ones.
func TestStore_EndsAreCutOff(t *testing.T) {
	s, err := Open(filepath.Join(t.TempDir(), "log.db"), false)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	var have []*raft.Log
	for next := uint64(1); len(have) < 90; next = have[len(have)-1].Index + 1 {
		logs := entries(next)
		if err := s.StoreLogs(logs); err != nil {
			t.Fatal(err)
		}
		have = append(have, logs...)
	}
	for len(have) > 20 {
		// Delete the oldest entries, as after a snapshot.
		n := 1 + rand.IntN(12)
		if err := s.DeleteRange(have[0].Index, have[n-1].Index); err != nil {
			t.Fatal(err)
		}
		have = have[n:]
		mustHave(t, s, have)

		// Replace the newest ones with a single entry, as a new leader does.
		n = len(have) - 1 - rand.IntN(8)
		if err := s.DeleteRange(have[n].Index, have[len(have)-1].Index); err != nil {
			t.Fatal(err)
		}
		l := *have[n]
		l.Term, l.Data = 4, []byte("of the next leader")
		if err := s.StoreLog(&l); err != nil {
			t.Fatal(err)
		}
		have = append(have[:n:n], &l)
		mustHave(t, s, have)
	}
	if err := s.DeleteRange(have[0].Index, have[len(have)-1].Index); err != nil {
		t.Fatal(err)
	}
	if last, err := s.LastIndex(); err != nil || last != 0 {
		t.Errorf("after all is deleted the last index is %d, %v", last, err)
	}
}

// The layout of the pieces is part of the on-disk format, which upgrades and rollbacks rely on.
func TestStore_PieceLayout(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log.db")
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	// The entry has two pieces: a full one with all its fields, and a shorter one with only its term.
	data := bytes.Repeat([]byte("0123456"), PieceBytes/4)
	entry := raft.Log{Index: 7, Term: 3, Type: raft.LogBarrier, Data: data, Extensions: []byte("x"),
		AppendedAt: time.Unix(1_700_000_000, 5)}
	head := entry
	head.Index, head.Data = 7<<indexBits, data[:PieceBytes]
	pieces := []*raft.Log{&head, {Index: 7<<indexBits | 1, Term: 3, Data: data[PieceBytes:]}}

	// raft-boltdb reads what the store has written.
	s, err := Open(path, false)
	must(err)
	must(errors.Join(s.StoreLog(&entry), s.SetUint64([]byte("term"), 3), s.Close()))
	raw, err := raftboltdb.New(raftboltdb.Options{Path: path, MsgpackUseNewTimeFormat: true})
	must(err)
	for _, want := range pieces {
		var got raft.Log
		must(raw.GetLog(want.Index, &got))
		if diff := cmp.Diff(*want, got); diff != "" {
			t.Errorf("raft-boltdb reads another piece (-want +got):\n%s", diff)
		}
	}
	if term, err := raw.GetUint64([]byte("term")); term != 3 {
		t.Errorf("raft-boltdb reads term %d, %v, want 3", term, err)
	}

	// The store reads what raft-boltdb has written.
	must(raw.StoreLogs(append(pieces,
		// Entry 8 has pieces of two terms.
		&raft.Log{Index: 8 << indexBits, Term: 3, Data: head.Data},
		&raft.Log{Index: 8<<indexBits | 1, Term: 4},
		// Entry 9 lacks its last piece.
		&raft.Log{Index: 9 << indexBits, Term: 4, Data: head.Data},
		// Entry 10 fits into one piece.
		&raft.Log{Index: 10 << indexBits, Term: 4, Data: data[:5000]},
	)))
	must(raw.SetUint64([]byte("term"), 4))
	must(raw.Close())

	s, err = Open(path, true)
	must(err)
	var large, small raft.Log
	must(errors.Join(s.GetLog(7, &large), s.GetLog(10, &small)))
	for _, index := range []uint64{8, 9} {
		if err := s.GetLog(index, new(raft.Log)); err != raft.ErrLogNotFound {
			t.Errorf("incomplete entry %d: got %v, want %v", index, err, raft.ErrLogNotFound)
		}
	}
	if term, err := s.GetUint64([]byte("term")); term != 4 {
		t.Errorf("got term %d, %v, want 4", term, err)
	}
	if _, err := s.Get([]byte("vote")); err == nil || err.Error() != raftboltdb.ErrKeyNotFound.Error() {
		t.Errorf("missing key: got %v, want %v", err, raftboltdb.ErrKeyNotFound)
	}
	must(s.Close()) // The entries must not refer to the file's memory map.
	if diff := cmp.Diff(entry, large); diff != "" || !bytes.Equal(small.Data, data[:5000]) {
		t.Errorf("the entries differ from those that raft-boltdb has written (-want +got):\n%s", diff)
	}
}

// TestStore_LargestEntry checks that a larger entry is refused, together with all entries
// of the same call.
func TestStore_LargestEntry(t *testing.T) {
	s, err := Open(filepath.Join(t.TempDir(), "log.db"), false)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	largest := []*raft.Log{{Index: 1, Term: 1, Data: bytes.Repeat([]byte{7}, MaxEntry)}}
	if err := s.StoreLogs(largest); err != nil {
		t.Fatal(err)
	}
	oversized := []*raft.Log{{Index: 2, Term: 1}, {Index: 3, Term: 1, Data: make([]byte, MaxEntry+1)}}
	if err := s.StoreLogs(oversized); err == nil {
		t.Error("got no error for an entry above MaxEntry")
	}
	mustHave(t, s, largest)
}
