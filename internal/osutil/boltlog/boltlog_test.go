package boltlog

import (
	"bytes"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"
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
		n := 1 + rand.IntN(12)
		if err := s.DeleteRange(have[0].Index, have[n-1].Index); err != nil {
			t.Fatal(err)
		}
		have = have[n:]
		mustHave(t, s, have)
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

// TestStore_OfOneTerm replaces an entry with another leader's while it is read.
func TestStore_OfOneTerm(t *testing.T) {
	s, err := Open(filepath.Join(t.TempDir(), "log.db"), false)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	store := func(term uint64) {
		t.Helper()
		if err := s.StoreLog(&raft.Log{Index: 7, Term: term, Data: make([]byte, 3*PieceBytes)}); err != nil {
			t.Fatal(err)
		}
	}
	store(3)
	var first raft.Log
	if err := s.BoltStore.GetLog(7<<indexBits, &first); err != nil {
		t.Fatal(err)
	}
	store(4)
	if err := s.BoltStore.StoreLog(&first); err != nil { // as the reader has it
		t.Fatal(err)
	}
	if err := s.GetLog(7, new(raft.Log)); err != raft.ErrLogNotFound {
		t.Errorf("an entry of two terms' pieces is read: %v", err)
	}
	if err := s.BoltStore.DeleteRange(7<<indexBits|1, 8<<indexBits); err != nil {
		t.Fatal(err)
	}
	if err := s.GetLog(7, new(raft.Log)); err != raft.ErrLogNotFound {
		t.Errorf("an entry whose end is deleted is read: %v", err)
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
	if err := s.StoreLogs([]*raft.Log{{Index: 2, Term: 1}, {Index: 3, Term: 1, Data: make([]byte, MaxEntry+1)}}); err ==
		nil {
		t.Error("a larger one is taken")
	}
	mustHave(t, s, largest)
}
