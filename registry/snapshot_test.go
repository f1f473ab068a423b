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

// richRegistry has something in every field of its State.
func richRegistry(t *testing.T) *Registry {
	t.Helper()
	p := newPlayer(Options{})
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
		if line = strings.TrimSpace(line); line != "" {
			p.play(t, line)
		}
	}
	return p.reg
}

func contents(reg *Registry) (State, map[Key][]uint32) {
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

// TestState_SetsOfSyncsInOrder: the sets of running syncs, which are sorted without the
// lock, must be sorted both in a snapshot and in what is hashed.
func TestState_SetsOfSyncsInOrder(t *testing.T) {
	reg := New(Options{})
	ref := WorkerRef{"a", 0}
	cpu := StreamRef{ref, CPULocation}
	reg.Register(Registration{WorkerRef: ref})
	reg.SyncStart(SyncStart{Stream: cpu, SyncID: "s", BatchCount: 10_000})
	for id := int64(9_999); id > 0; id -= 100 { // one or two to a word: in the order of a map
		reg.SyncBatch(SyncBatch{Stream: cpu, SyncID: "s", BatchID: id})
	}
	reg.ApplyOps(Ops{Stream: cpu, Keys: keyRange(1, 100), Evict: bytes.Repeat([]byte{0xff}, 13)})
	var digests []Digest
	for range 2 {
		st, _ := contents(reg)
		y := st.Workers[0].Streams[0].Sync
		if !slices.IsSorted(y.Received) || len(y.Received) != 100 {
			t.Errorf("%d batches received: %v, want 100 ascending", len(y.Received), y.Received)
		}
		if !slices.Equal(y.Evicted, keyRange(1, 100)) {
			t.Errorf("evicted %v, want 1 to 100", y.Evicted)
		}
		fresh := reg.State()
		digests = append(digests, st.Digest(), fresh.Digest(), reg.Digest())
	}
	if len(slices.Compact(digests)) != 1 {
		t.Errorf("digests of one state: %v", digests)
	}
}

// leaves calls visit for every number, string and flag in v.
func leaves(v reflect.Value, path string, visit func(path string, leaf reflect.Value)) {
	switch v.Kind() {
	case reflect.Pointer:
		if !v.IsNil() {
			leaves(v.Elem(), path, visit)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			leaves(v.Field(i), path+"."+v.Type().Field(i).Name, visit)
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			leaves(v.Index(i), fmt.Sprintf("%s[%d]", path, i), visit)
		}
	default:
		visit(path, v)
	}
}

// changed sets a leaf to another value and returns what puts it back.
func changed(leaf reflect.Value) (undo func()) {
	old := reflect.New(leaf.Type()).Elem()
	old.Set(leaf)
	switch leaf.Kind() {
	case reflect.Bool:
		leaf.SetBool(!leaf.Bool())
	case reflect.String:
		leaf.SetString(leaf.String() + "x")
	case reflect.Int, reflect.Int64:
		leaf.SetInt(leaf.Int() + 5) // nobody else has it
	case reflect.Uint8, reflect.Uint32, reflect.Uint64:
		leaf.SetUint(leaf.Uint() + 1)
	default:
		panic("leaf of kind " + leaf.Kind().String())
	}
	return func() { leaf.Set(old) }
}

// TestDigest_CoversEveryField changes each value of a State on its own: each must change the
// digest. What a load then makes of it is a registry in which the value is as changed, or it is
// noticed: by an error, or because the registry has another digest.
func TestDigest_CoversEveryField(t *testing.T) {
	rich := richRegistry(t)
	rich.RaiseLevel(NewestLevel)
	st, keys := contents(rich)
	want := st.Digest()
	if reg, err := load(st, keys); err != nil || reg.Digest() != want {
		t.Fatalf("loaded unchanged: %v, or another digest", err)
	}
	count := 0
	leaves(reflect.ValueOf(&st), "State", func(path string, leaf reflect.Value) {
		count++
		undo := changed(leaf)
		defer undo()
		digest := st.Digest()
		if digest == want {
			t.Errorf("%s does not change the digest", path)
		}
		reg, err := load(st, keys)
		// These follow from the rest: the number of a holder, and which keys it has.
		follows := strings.Contains(path, "Holder") || strings.Contains(path, "Shadow")
		order := strings.HasSuffix(path, "].Number") // it may be another's now
		switch {
		case err != nil && !errors.Is(err, ErrDamaged):
			t.Errorf("%s: %v, want %v", path, err, ErrDamaged)
		case err == nil && reg.Digest() != digest && !follows && !order:
			t.Errorf("%s was lost in loading", path)
		case err == nil && reg.Digest() == digest && follows:
			t.Errorf("%s was believed", path)
		}
	})
	if count < 150 {
		t.Errorf("visited %d values, want at least 150", count)
	}
	if st.Digest() != want {
		t.Fatal("the walk did not put everything back")
	}
}

// TestLoader_Damage: whatever else a snapshot has wrong, it is refused, or the registry has
// another digest than its state.
func TestLoader_Damage(t *testing.T) {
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
		st, keys := contents(richRegistry(t))
		damage(&st, keys)
		reg, err := load(st, keys)
		if err != nil && !errors.Is(err, ErrDamaged) || err == nil && reg.Digest() == st.Digest() {
			t.Errorf("%s: %v, and the digest fits", name, err)
		}
	}
}
