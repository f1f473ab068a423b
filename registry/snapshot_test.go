package registry

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// populatedRegistry returns a registry with a value in every field of its State.
func populatedRegistry(t *testing.T) *Registry {
	t.Helper()
	in := newInterpreter(Options{})
	for line := range strings.Lines(`
		at 100
		member n1 peer=h:1 url=http://h voter
		batch one 7
		term 3 node=n1
		register a/0 peer=h:1
		heartbeat b/0 ip=10.0.0.9
		register b/1
		ops a/0 cpu seq=0 +1..5
		ops a/0 disk seq=0 +1..2
		ops b/0 cpu seq=4 +3..9
		ops b/1 cpu seq=0 +3
		at 90
		sync-start b/1 disk id=s3 batches=1 keys=1
		at 100
		ops a/0 cpu seq=9 by=A +7
		ops b/0 cpu seq=20 by=A +10
		ops b/0 cpu seq=30 by=B +11
		ops b/0 cpu seq=13 by=C +12
		sync-start a/0 cpu id=s1 batches=1 keys=1
		sync-batch a/0 cpu id=s1 batch=0 1..6
		sync-end a/0 cpu id=s1
		sync-start a/0 cpu id=s2 batches=80 keys=9
		sync-batch a/0 cpu id=s2 batch=3 1..4
		sync-batch a/0 cpu id=s2 batch=70 9
		ops a/0 cpu seq=10 -1 -9 +1
		ops a/0 cpu seq=12 -4
		event-create e1 clear term=3 fingerprint=5
		event-run e1 term=3 workers=a/0,b/0
		event-create e2 pin term=3
		event-finish e2 done term=3 tokens=5 workers=a/0
		event-create e3 move term=3 dest=b/cpu
		after 61
		event-finish e3 done term=3 tokens=5 confirm=99 ranks=0,1
		lease heard=a/0 sync-timeout=65`) {
		line = strings.TrimSpace(line)
		if line != "" {
			in.run(t, line)
		}
	}
	return in.reg
}

func snapshotContents(reg *Registry) (State, map[Key][]uint32) {
	s := reg.Snapshot()
	defer s.Release()
	keys := make(map[Key][]uint32)
	for i := range s.Shards() {
		s.Shard(i, func(k Key, holders []uint32) { keys[k] = slices.Clone(holders) })
	}
	return s.State(), keys
}

func load(st State, keys map[Key][]uint32) (*Registry, error) {
	l, err := NewLoader(st, Options{})
	if err != nil {
		return nil, err
	}
	for k, holders := range keys {
		if err := l.Add(k, holders); err != nil {
			return nil, err
		}
	}
	return l.Finish()
}

// TestState_SyncSetsAreSorted tests that a running sync's received batches and evicted keys are sorted in snapshots and
// digests, although the registry keeps them in maps.
func TestState_SyncSetsAreSorted(t *testing.T) {
	reg := New(Options{})
	ref := WorkerRef{"a", 0}
	cpu := StreamRef{ref, CPULocation}
	reg.Register(Registration{WorkerRef: ref})
	reg.SyncStart(SyncStart{Stream: cpu, SyncID: "s", BatchCount: 10_000})
	for id := int64(9_999); id > 0; id -= 100 { // far enough apart to use separate map entries
		reg.SyncBatch(SyncBatch{Stream: cpu, SyncID: "s", BatchID: id})
	}
	reg.ApplyOps(Ops{Stream: cpu, Keys: keyRange(1, 100), Evict: bytes.Repeat([]byte{0xff}, 13)})
	var digests []Digest
	for range 2 {
		st, _ := snapshotContents(reg)
		running := st.Workers[0].Streams[0].Sync
		if !slices.IsSorted(running.Received) || len(running.Received) != 100 {
			t.Errorf("%d batches received: got %v, want 100 ascending", len(running.Received), running.Received)
		}
		if !slices.Equal(running.Evicted, keyRange(1, 100)) {
			t.Errorf("got evicted %v, want 1 to 100", running.Evicted)
		}
		fresh := reg.State()
		digests = append(digests, st.Digest(), fresh.Digest(), reg.Digest())
	}
	if len(slices.Compact(digests)) != 1 {
		t.Errorf("digests = %v, want all equal", digests)
	}
}

// walkLeaves calls visit for every number, string and flag in v.
func walkLeaves(v reflect.Value, path string, visit func(path string, leaf reflect.Value)) {
	switch v.Kind() {
	case reflect.Pointer:
		if !v.IsNil() {
			walkLeaves(v.Elem(), path, visit)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			walkLeaves(v.Field(i), path+"."+v.Type().Field(i).Name, visit)
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			walkLeaves(v.Index(i), fmt.Sprintf("%s[%d]", path, i), visit)
		}
	default:
		visit(path, v)
	}
}

// mutate changes a value, and returns a function that restores it.
func mutate(leaf reflect.Value) (undo func()) {
	old := reflect.New(leaf.Type()).Elem()
	old.Set(leaf)
	switch leaf.Kind() {
	case reflect.Bool:
		leaf.SetBool(!leaf.Bool())
	case reflect.String:
		leaf.SetString(leaf.String() + "x")
	case reflect.Int, reflect.Int64:
		leaf.SetInt(leaf.Int() + 5) // avoids colliding with a neighbor's value
	case reflect.Uint8, reflect.Uint32, reflect.Uint64:
		leaf.SetUint(leaf.Uint() + 1)
	default:
		panic("leaf of kind " + leaf.Kind().String())
	}
	return func() { leaf.Set(old) }
}

// TestDigest_CoversEveryField tests that changing any single value of a State changes its digest, and that loading the
// changed State preserves the value or fails with ErrDamaged. Values that derive from the keys must be recomputed
// instead.
func TestDigest_CoversEveryField(t *testing.T) {
	populated := populatedRegistry(t)
	populated.RaiseLevel(NewestLevel)
	st, keys := snapshotContents(populated)
	want := st.Digest()
	if reg, err := load(st, keys); err != nil || reg.Digest() != want {
		t.Fatalf("unchanged state: got error %v or a different digest, want neither", err)
	}
	count := 0
	walkLeaves(reflect.ValueOf(&st), "State", func(path string, leaf reflect.Value) {
		count++
		undo := mutate(leaf)
		defer undo()
		digest := st.Digest()
		if digest == want {
			t.Errorf("%s: the digest is unchanged, want it to cover this field", path)
		}
		reg, err := load(st, keys)
		// A holder's ID, key count and checksum derive from the rest of the snapshot.
		derived := strings.Contains(path, "Holder") || strings.Contains(path, "Shadow")
		isOrdinal := strings.HasSuffix(path, "].Number") // A changed ordinal may reorder the state.
		switch {
		case err != nil && !errors.Is(err, ErrDamaged):
			t.Errorf("%s: got %v, want %v", path, err, ErrDamaged)
		case err == nil && reg.Digest() != digest && !derived && !isOrdinal:
			t.Errorf("%s: loaded digest = %v, want %v", path, reg.Digest(), digest)
		case err == nil && reg.Digest() == digest && derived:
			t.Errorf("%s: the loader kept the changed value, want it recomputed", path)
		}
	})
	if count < 150 {
		t.Errorf("got %d values, want at least 150", count)
	}
	if st.Digest() != want {
		t.Fatalf("digest after undoing all changes = %v, want %v", st.Digest(), want)
	}
}

// TestLoader_DetectsInconsistentSnapshots tests that an inconsistent snapshot either fails with ErrDamaged or loads
// with a different digest.
func TestLoader_DetectsInconsistentSnapshots(t *testing.T) {
	for name, damage := range map[string]func(*State, map[Key][]uint32){
		"key lost":       func(_ *State, k map[Key][]uint32) { delete(k, 5) },
		"key changed":    func(_ *State, k map[Key][]uint32) { k[77] = k[5]; delete(k, 5) },
		"holder unknown": func(_ *State, k map[Key][]uint32) { k[5] = []uint32{99} },
		"holder twice":   func(_ *State, k map[Key][]uint32) { k[5] = []uint32{0, 0} },
		"holder none":    func(_ *State, k map[Key][]uint32) { k[5] = nil },
		"worker twice": func(s *State, _ map[Key][]uint32) {
			s.Workers[1].WorkerRef = s.Workers[2].WorkerRef
		},
		"worker without instance": func(s *State, _ map[Key][]uint32) { s.Workers[1].Instance = "z" },
		"workers swapped":         func(s *State, _ map[Key][]uint32) { slices.Reverse(s.Workers) },
		"too many holders":        func(s *State, _ map[Key][]uint32) { s.Holders = 1 << 30 },
		"holders swapped": func(s *State, _ map[Key][]uint32) {
			a, b := &s.Workers[0].Streams[0].Holder, &s.Workers[0].Streams[1].Holder
			a.Holder, b.Holder = b.Holder, a.Holder
		},
		"batch beyond the count": func(s *State, _ map[Key][]uint32) { s.Workers[0].Streams[0].Sync.Received[1] = 80 },
		"evicted twice": func(s *State, _ map[Key][]uint32) {
			e := s.Workers[0].Streams[0].Sync.Evicted
			e[1] = e[0]
		},
		"number twice":           func(s *State, _ map[Key][]uint32) { s.Workers[1].Number = s.Workers[0].Number },
		"number beyond the last": func(s *State, _ map[Key][]uint32) { s.LastNumber = s.Workers[0].Number - 1 },
		"instance twice":         func(s *State, _ map[Key][]uint32) { s.Instances[1].ID = s.Instances[0].ID },
		"event twice":            func(s *State, _ map[Key][]uint32) { s.Events[1].ID = s.Events[0].ID },
		"finished twice":         func(s *State, _ map[Key][]uint32) { s.Finished = append(s.Finished, s.Finished[0]) },
		"finished lost":          func(s *State, _ map[Key][]uint32) { s.Finished = s.Finished[1:] },
		"finished and open":      func(s *State, _ map[Key][]uint32) { s.Events[len(s.Events)-1].State = EventRunning },
		"finished, unknown":      func(s *State, _ map[Key][]uint32) { s.Finished[0] = 999 },
		"member twice":           func(s *State, _ map[Key][]uint32) { s.Members = append(s.Members, s.Members[0]) },
		"session twice":          func(s *State, _ map[Key][]uint32) { s.Sessions = append(s.Sessions, s.Sessions[0]) },
	} {
		st, keys := snapshotContents(populatedRegistry(t))
		damage(&st, keys)
		reg, err := load(st, keys)
		isUnnoticed := err == nil && reg.Digest() == st.Digest()
		isOtherError := err != nil && !errors.Is(err, ErrDamaged)
		if isOtherError || isUnnoticed {
			t.Errorf("%s: got error %v, want ErrDamaged or a digest mismatch", name, err)
		}
	}
}
