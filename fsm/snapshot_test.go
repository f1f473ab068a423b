package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// TestSnapshot_RoundTrip tests that a restore reproduces the state, index and term of a populated FSM and of an empty
// one.
func TestSnapshot_RoundTrip(t *testing.T) {
	f := newPopulatedFSM(t, 1, 600)
	b := persist(t, f)
	restored, _ := newFSM(t)
	if err := restore(restored, b); err != nil {
		t.Fatal(err)
	}
	checkSameState(t, restored, f)
	if restored.index != f.index || restored.term != f.term || restored.Stats().Restores != 1 {
		t.Errorf("got index %d, term %d, want %d, %d", restored.index, restored.term, f.index, f.term)
	}
	if err := restored.WaitApplied(t.Context(), f.Applied()); err != nil {
		t.Error(err)
	}
	empty, _ := newFSM(t)
	h, _ := newFSM(t)
	if err := restore(h, persist(t, empty)); err != nil {
		t.Fatal(err)
	}
	checkSameState(t, h, empty)
}

// TestRestore_SkipsOlderSnapshot tests that a snapshot that is older than the state does not roll it back, and that the
// entries that Raft then replays are not applied twice.
func TestRestore_SkipsOlderSnapshot(t *testing.T) {
	log := generateLog(1, 400)
	f, _ := newFSM(t)
	f.ApplyBatch(log[:200])
	older := persist(t, f)
	f.ApplyBatch(log[200:300])
	want, _ := newFSM(t)
	want.ApplyBatch(log[:300])
	if err := restore(f, older); err != nil {
		t.Errorf("restoring an older snapshot: got %v, want nil", err)
	}
	checkSameState(t, f, want)
	if n := f.Stats(); n.Restores != 0 {
		t.Errorf("Stats() = %+v, want no restores", n)
	}
	for i, result := range f.ApplyBatch(log[200:350])[:100] {
		if result != nil {
			t.Errorf("replayed entry %d: result = %v, want nil", log[200+i].Index, result)
		}
	}
	f.ApplyBatch(log[350:])
	want.ApplyBatch(log[300:])
	checkSameState(t, f, want)
	if a, b := f.Stats(), want.Stats(); a.Entries != b.Entries || a.Duplicates != b.Duplicates {
		t.Errorf("got %+v, want %+v", a, b)
	}
	if err := restore(f, persist(t, f)); err != nil || f.Stats().Restores != 1 {
		t.Errorf("restoring at the same index: got %v and %+v, want nil and 1 restore", err, f.Stats())
	}
	checkSameState(t, f, want)
}

// TestSnapshot_ExcludesLaterEntries tests that entries that are applied between Snapshot and Persist are not in the
// snapshot.
func TestSnapshot_ExcludesLaterEntries(t *testing.T) {
	log := generateLogWithMarks(2, 500)
	f, _ := newFSM(t)
	f.ApplyBatch(log[:250])
	atSnapshot, _ := newFSM(t)
	atSnapshot.ApplyBatch(log[:250])
	snap, err := f.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	f.ApplyBatch(log[250:])
	var s sink
	if err := snap.Persist(&s); err != nil {
		t.Fatal(err)
	}
	snap.Release()
	restored, _ := newFSM(t)
	if err := restore(restored, s.Bytes()); err != nil {
		t.Fatal(err)
	}
	checkSameState(t, restored, atSnapshot)
	restored.ApplyBatch(log[250:])
	checkSameState(t, restored, f)
}

// TestFSM_Determinism tests that a log yields the same results and state, regardless of batching, shard counts and
// intervening restores.
func TestFSM_Determinism(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		log := generateLogWithMarks(rapid.Uint64().Draw(rt, "seed"), 200)
		sequential, _ := newFSM(t)
		var results, batchedResults []any
		for _, l := range log {
			results = append(results, sequential.Apply(l))
		}
		batched, _ := newFSM(t)
		for rest := log; len(rest) > 0; {
			n := rapid.IntRange(1, len(rest)).Draw(rt, "batch")
			batchedResults = append(batchedResults, batched.ApplyBatch(rest[:n])...)
			rest = rest[n:]
			if rapid.IntRange(0, 2).Draw(rt, "restart") == 0 {
				b := persist(t, batched)
				batched = New(Options{Registry: registry.Options{Shards: 1 << rapid.IntRange(0, 5).Draw(rt, "shards")}})
				if err := restore(batched, b); err != nil {
					rt.Fatal(err)
				}
			}
		}
		if !reflect.DeepEqual(results, batchedResults) {
			for i := range results {
				if !reflect.DeepEqual(results[i], batchedResults[i]) {
					rt.Fatalf("entry %d: batched result = %+v, want %+v", i+1, batchedResults[i], results[i])
				}
			}
		}
		if sequential.Registry().Digest() != batched.Registry().Digest() || sequential.Applied() != batched.Applied() {
			rt.Fatalf("batched: got digest %x at index %d, want %x at %d",
				batched.Registry().Digest(), batched.Applied(), sequential.Registry().Digest(), sequential.Applied())
		}
	})
}

// TestPersist_ReturnsErrors tests that Persist reports a failed write, a failed close and a panic, and cancels the sink
// after a failed write.
func TestPersist_ReturnsErrors(t *testing.T) {
	f := newPopulatedFSM(t, 4, 100)
	complete := persist(t, f)
	for limit := 1; limit < len(complete); limit += 97 {
		snap, err := f.Snapshot()
		if err != nil {
			t.Fatal(err)
		}
		s := sink{limit: limit}
		if err := snap.Persist(&s); !errors.Is(err, errDiskFull) || !s.cancelled || s.closed {
			t.Errorf("disk full after %d bytes: got %v, cancelled = %t, closed = %t, want errDiskFull, true and false",
				limit, err, s.cancelled, s.closed)
		}
		snap.Release()
	}
	snap, _ := f.Snapshot()
	defer snap.Release()
	if err := snap.Persist(&sink{closeErr: errDiskFull}); !errors.Is(err, errDiskFull) {
		t.Errorf("failed close: Persist() = %v, want errDiskFull", err)
	}
	if err := (&snapshot{}).Persist(&sink{}); err == nil || !strings.Contains(err.Error(), "bug: panic") {
		t.Errorf("panic: Persist() = %v, want an error that reports it", err)
	}
}

// smallSnapshot returns a snapshot that is small enough to test every bit flip.
func smallSnapshot(t testing.TB) []byte {
	t.Helper()
	f, _ := newFSM(t)
	f.ApplyBatch(generateLog(5, 24))
	return persist(t, f)
}

// TestRestore_RejectsCorruption tests that a snapshot with any flipped bit, truncation or trailing byte is rejected,
// and leaves the state unchanged.
func TestRestore_RejectsCorruption(t *testing.T) {
	b := smallSnapshot(t)
	f := newPopulatedFSM(t, 6, 50)
	reg, digest, index := f.Registry(), f.Registry().Digest(), f.Applied()
	checkRejected := func(b []byte, what string, n int) {
		t.Helper()
		var se *SnapshotError
		if err := restore(f, b); !errors.As(err, &se) {
			t.Errorf("%s %d: got %v, want a SnapshotError", what, n, err)
		}
		if f.Registry() != reg || f.Applied() != index {
			t.Fatalf("%s %d: the state was replaced, want it kept", what, n)
		}
	}
	for bit := range 8 * len(b) {
		b[bit/8] ^= 1 << (bit % 8)
		checkRejected(b, "flipped bit", bit)
		b[bit/8] ^= 1 << (bit % 8)
	}
	for n := range b {
		checkRejected(b[:n], "truncated to", n)
	}
	checkRejected(append(slices.Clone(b), 0), "longer by", 1)
	if reg.Digest() != digest {
		t.Errorf("digest = %v, want %v (unchanged)", reg.Digest(), digest)
	}
	restored, _ := newFSM(t)
	if err := restore(restored, b); err != nil {
		t.Errorf("intact snapshot: got %v, want nil", err)
	}
}

// splitSections splits a snapshot into its header and its sections, including their own headers.
func splitSections(b []byte) [][]byte {
	out := [][]byte{b[:snapshotHeaderSize]}
	for b = b[snapshotHeaderSize:]; len(b) >= sectionHeaderSize; {
		n := sectionHeaderSize + int(binary.LittleEndian.Uint32(b[1:]))
		if n > len(b) {
			break
		}
		out = append(out, b[:n])
		b = b[n:]
	}
	return out
}

func encodeSection(t sectionType, payload []byte) []byte {
	var w bytes.Buffer
	s := newSectionWriter(&w)
	s.buf = append(s.buf, payload...)
	s.flush(t)
	return w.Bytes()
}

// Offsets in a snapshot's header.
const (
	headerLevelOffset    = 8
	headerPlaneOffset    = 9
	headerKeyWidthOffset = 10
)

// Positions in the result of splitSections. Further sections of keys may follow, and the end section is last.
const (
	headerPart = iota
	statePart
	keysPart
)

// snapshotParts is a snapshot that has been split by splitSections. Its methods return modified copies with valid
// checksums.
type snapshotParts [][]byte

func (p snapshotParts) join() []byte { return bytes.Join(p, nil) }

// payload returns a copy of a section's payload.
func (p snapshotParts) payload(i int) []byte { return slices.Clone(p[i][sectionHeaderSize:]) }

func (p snapshotParts) replace(i int, part []byte) snapshotParts {
	return slices.Replace(slices.Clone(p), i, i+1, part)
}

func (p snapshotParts) insert(i int, part []byte) snapshotParts {
	return slices.Insert(slices.Clone(p), i, part)
}

func (p snapshotParts) without(i int) snapshotParts { return slices.Delete(slices.Clone(p), i, i+1) }

func (p snapshotParts) withHeaderByte(offset int, value byte) snapshotParts {
	return p.replace(headerPart, withByte(p[headerPart], offset, value))
}

func (p snapshotParts) withState(payload []byte) snapshotParts {
	return p.replace(statePart, encodeSection(sectionState, payload))
}

func (p snapshotParts) withKeys(payload []byte) snapshotParts {
	return p.replace(keysPart, encodeSection(sectionKeys, payload))
}

func (p snapshotParts) withEnd(change func(*snapshotEnd)) snapshotParts {
	last := len(p) - 1
	e := readEnd(&codec.Reader{Data: p.payload(last)})
	change(&e)
	return p.replace(last, encodeSection(sectionEnd, appendEnd(nil, e)))
}

// TestRestore_RejectsInconsistentSections tests that a snapshot with valid checksums is rejected if its sections are
// unknown or contradict each other. An ignorable section is skipped.
func TestRestore_RejectsInconsistentSections(t *testing.T) {
	valid := snapshotParts(splitSections(persist(t, newPopulatedFSM(t, 7, 120)))) // of format level 1
	stateWithoutVersion := valid.payload(statePart)[1:]                           // as from level 2 on
	otherKeys := valid.payload(keysPart)
	otherKeys[0] ^= 1
	for _, tt := range []struct {
		name, want string
		snapshot   snapshotParts
	}{
		{"empty", "header: cut off after 0 of 32", nil},
		{"other file", "not a kvctrl snapshot", snapshotParts{make([]byte, 100)}},
		{"no level", "format level 0 is not valid", valid.withHeaderByte(headerLevelOffset, 0)},
		{"other level", "digest", valid.withHeaderByte(headerLevelOffset, 2).withState(stateWithoutVersion)},
		{"newer level", "format level 15, this build knows 1 to 14: a newer build wrote it",
			valid.withHeaderByte(headerLevelOffset, registry.NewestLevel+1)},
		{"other plane", "plane 1", valid.withHeaderByte(headerPlaneOffset, 1)},
		{"other key width", "keys of 32 bytes", valid.withHeaderByte(headerKeyWidthOffset, 32)},
		{"newer section", "type 9 section: this build does not know type 9",
			valid.insert(keysPart, encodeSection(9, []byte("x")))},
		{"newer state", "state version 4", valid.withState([]byte{4})},
		{"no state", "state before it", valid.without(statePart)},
		{"keys missing", "sections, want", valid.without(keysPart)},
		{"keys twice", "twice", valid.insert(keysPart, valid[keysPart])},
		{"state again", "state after keys", valid.insert(keysPart+1, valid[statePart])},
		{"key count", "keys, want", valid.withEnd(func(e *snapshotEnd) { e.Keys++ })},
		{"section count", "sections, want", valid.withEnd(func(e *snapshotEnd) { e.sections++ })},
		{"digest", "digest", valid.withEnd(func(e *snapshotEnd) { e.Digest[3] ^= 1 })},
		{"key without holder", "keys, want", valid.withKeys(appendKey(nil, 1, nil))},
		{"key of unknown holder", "holder 999 of", valid.withKeys(appendKey(nil, 1, []uint32{999}))},
		{"other key", "digest", valid.withKeys(otherKeys)},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f, _ := newFSM(t)
			digest := f.Registry().Digest()
			err := restore(f, tt.snapshot.join())
			var se *SnapshotError
			if !errors.As(err, &se) || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("got %v\nwant a SnapshotError with %q", err, tt.want)
			}
			if f.Registry().Digest() != digest || f.Applied() != 0 {
				t.Errorf("got digest %v at index %d, want %v at 0", f.Registry().Digest(), f.Applied(), digest)
			}
		})
	}
	f, _ := newFSM(t)
	ignorable := valid.insert(keysPart, encodeSection(sectionIgnorable, []byte("newer")))
	ignorable = ignorable.withEnd(func(e *snapshotEnd) { e.sections++ })
	if err := restore(f, ignorable.join()); err != nil {
		t.Errorf("ignorable section: got %v, want nil", err)
	}
}

// TestRestore_ReturnsReadError tests that a read error is not mistaken for the end of the snapshot.
func TestRestore_ReturnsReadError(t *testing.T) {
	b := smallSnapshot(t)
	f, _ := newFSM(t)
	for _, n := range []int{0, 10, 40, len(b)} {
		src := io.MultiReader(bytes.NewReader(b[:n]), failingReader{})
		if err := f.Restore(io.NopCloser(src)); !errors.Is(err, errDiskFull) {
			t.Errorf("read error after %d bytes: Restore() = %v, want errDiskFull", n, err)
		}
	}
}

type failingReader struct{}

func (failingReader) Read([]byte) (int, error) { return 0, errDiskFull }

// TestSnapshot_SplitsLargeSections tests that a large state and its keys are split into sections of about
// targetSectionSize.
func TestSnapshot_SplitsLargeSections(t *testing.T) {
	f := New(Options{Registry: registry.Options{Shards: 1}})
	b := NewBatch(sampleSession)
	b.Register(registry.Registration{WorkerRef: workerA, At: sampleAt})
	b.Ops(registry.Ops{Stream: streamA, Keys: randomKeys(1, 28_000), At: sampleAt})
	f.Apply(command(1, b.Encode(1, sampleAt)))
	for i := range 300 {
		f.Apply(command(uint64(i)+2, EncodeCreateEvent(registry.EventCreate{
			ID: strings.Repeat("e", 1000) + string(rune('a'+i)), Kind: registry.CommandClear, At: sampleAt,
		})))
	}
	snapshot := persist(t, f)
	states, keys := 0, 0
	for _, s := range splitSections(snapshot)[1:] {
		if len(s) > sectionHeaderSize+targetSectionSize+1000 {
			t.Errorf("got a section of %d bytes, want about %d at most", len(s), targetSectionSize)
		}
		switch sectionType(s[0]) {
		case sectionState:
			states++
		case sectionKeys:
			keys++
		}
	}
	if states != 2 || keys != 2 {
		t.Errorf("got %d sections of state, %d of keys, want 2 and 2", states, keys)
	}
	restored, _ := newFSM(t)
	if err := restore(restored, snapshot); err != nil {
		t.Fatal(err)
	}
	checkSameState(t, restored, f)
}

// TestSnapshot_RaftFileStore tests that a snapshot survives a round trip through Raft's file store.
func TestSnapshot_RaftFileStore(t *testing.T) {
	store, err := raft.NewFileSnapshotStore(t.TempDir(), 1, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	f := newPopulatedFSM(t, 8, 200)
	snap, err := f.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	_, transport := raft.NewInmemTransport("")
	s, err := store.Create(raft.SnapshotVersionMax, f.index, f.term, raft.Configuration{}, 0, transport)
	if err != nil {
		t.Fatal(err)
	}
	if err := snap.Persist(s); err != nil {
		t.Fatal(err)
	}
	snap.Release()
	_, source, err := store.Open(s.ID())
	if err != nil {
		t.Fatal(err)
	}
	defer source.Close()
	restored, _ := newFSM(t)
	if err := restored.Restore(source); err != nil {
		t.Fatal(err)
	}
	checkSameState(t, restored, f)
}

// snapshotEnd is the payload of a snapshot's last section.
type snapshotEnd struct {
	Contents
	sections uint64
}

func readEnd(r *codec.Reader) (e snapshotEnd) {
	e.codeEndSection(&codec.Fields{In: r}, &e.sections)
	r.End()
	return e
}

func appendEnd(dst []byte, e snapshotEnd) []byte {
	f := codec.Fields{Out: dst}
	e.codeEndSection(&f, &e.sections)
	return f.Out
}
