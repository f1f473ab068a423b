package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"runtime/metrics"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// allocatedBytes returns the total that this process has allocated so far.
func allocatedBytes() uint64 {
	s := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(s)
	return s[0].Value.Uint64()
}

// FuzzDecodeEntry applies arbitrary bytes to a populated FSM. It also tries them with a valid checksum, which the
// fuzzer would never find.
func FuzzDecodeEntry(f *testing.F) {
	for _, s := range samples() {
		f.Add(s.entry())
	}
	for _, log := range generateLog(1, 40) {
		f.Add(log.Data)
	}
	f.Fuzz(func(t *testing.T, entry []byte) {
		checkApply(t, entry)
		if len(entry) >= trailerSize {
			checkApply(t, reseal(entry, func(b []byte) []byte { return b }))
		}
	})
}

// checkApply checks that Decode, Check and Apply agree on an entry, with bounded memory and without a panic. An
// accepted batch must survive a round trip, and a rejected entry must not change the state.
func checkApply(t *testing.T, entry []byte) {
	before := allocatedBytes()
	dec, err := Decode(entry)
	checkErr := Check(entry)
	// A 2-byte dictionary item decodes to 48 bytes, and growing a slice multiplies that.
	if got, bound := allocatedBytes()-before, uint64(2<<20+400*len(entry)); got > bound {
		t.Errorf("got %d bytes allocated for an entry of %d, want at most %d", got, len(entry), bound)
	}
	if (err == nil) != (checkErr == nil) {
		t.Fatalf("Check() = %v, want %v, as from Decode", checkErr, err)
	}
	fsm := New(Options{Registry: registry.Options{Shards: 1, MaxEvents: 4, MaxWorkers: 8}})
	fsm.ApplyBatch(fuzzBase)
	digest := fsm.Registry().Digest()
	result := fsm.Apply(&raft.Log{Index: 1000, Type: raft.LogCommand, Data: entry})
	if fsm.failure != nil && fsm.failure.Reason[:3] == "bug" {
		t.Fatal(fsm.failure)
	}
	if err == nil {
		if fsm.failure != nil || fsm.Applied() != 1000 {
			t.Fatalf("applying a valid entry: got failure %v, want it applied", fsm.failure)
		}
		if w, ok := dec.Value.(WorkerBatch); ok {
			again, err := Decode(encodeBatch(w))
			if err != nil || len(again.Value.(WorkerBatch).Records) != len(w.Records) {
				t.Fatalf("round trip = %+v, %v, want %d records", again, err, len(w.Records))
			}
			for i, r := range again.Value.(WorkerBatch).Records {
				if !sameRecord(r, w.Records[i]) {
					t.Fatalf("record %d after a round trip = %+v, want %+v", i, r, w.Records[i])
				}
			}
		}
		return
	}
	var refused *RejectedError
	if !errors.As(err, &refused) || fsm.failure == nil || result != any(fsm.failure) {
		t.Fatalf("Apply() = %v, want it to stop with %v", result, err)
	}
	if fsm.Registry().Digest() != digest || fsm.Applied() != fuzzBase[len(fuzzBase)-1].Index {
		t.Fatal("the state changed, want no effect from a rejected entry")
	}
}

// fuzzBase is the log that populates the FSM before each input.
var fuzzBase = generateLog(9, 30)

// FuzzRestore restores arbitrary bytes into a populated FSM, both as they are and with valid checksums.
func FuzzRestore(f *testing.F) {
	empty, _ := newFSM(f)
	f.Add(persist(f, empty))
	f.Add(smallSnapshot(f))
	f.Add(persist(f, newPopulatedFSM(f, 10, 150)))
	f.Fuzz(func(t *testing.T, b []byte) {
		checkRestore(t, b)
		checkRestore(t, resealSnapshot(b))
	})
}

// checkRestore checks that Restore uses bounded memory, and either yields a usable state or returns a SnapshotError and
// keeps the old one.
func checkRestore(t *testing.T, b []byte) {
	fsm := New(Options{Registry: registry.Options{Shards: 1}})
	fsm.ApplyBatch(fuzzBase)
	reg, digest, index := fsm.Registry(), fsm.Registry().Digest(), fsm.Applied()
	before := allocatedBytes()
	err := restore(fsm, b)
	if err == nil && fsm.Registry() == reg {
		// The snapshot is valid, but was skipped because it is older than the state. Use an empty FSM instead.
		fsm = New(Options{Registry: registry.Options{Shards: 1}})
		reg, digest, index = fsm.Registry(), fsm.Registry().Digest(), fsm.Applied()
		before = allocatedBytes()
		err = restore(fsm, b)
	}
	// An 11-byte worker decodes to a kilobyte, and may declare 128 holders.
	if got, bound := allocatedBytes()-before, uint64(8<<20+4000*len(b)); got > bound {
		t.Errorf("got %d bytes allocated for a snapshot of %d, want at most %d", got, len(b), bound)
	}
	if err == nil {
		for _, log := range fuzzBase { // The restored state must accept further entries.
			next := *log
			next.Index = fsm.index + 1
			fsm.Apply(&next)
		}
		if fsm.failure != nil {
			t.Fatal(fsm.failure)
		}
		persist(t, fsm)
		return
	}
	if _, ok := errors.AsType[*SnapshotError](err); !ok {
		t.Fatalf("got error %T (%v), want a *SnapshotError", err, err)
	}
	if bytes.Contains([]byte(err.Error()), []byte("bug:")) {
		t.Fatal(err)
	}
	if fsm.Registry() != reg || reg.Digest() != digest || fsm.Applied() != index {
		t.Fatal("the state changed, want no effect from a rejected snapshot")
	}
}

// resealSnapshot corrects a snapshot's checksums, section count and digest.
func resealSnapshot(b []byte) []byte {
	if len(b) < snapshotHeaderSize {
		return b
	}
	parts := splitSections(b)
	parts[headerPart] = reseal(parts[headerPart], func(b []byte) []byte { return b })
	level := int(parts[headerPart][headerLevelOffset])
	sections := parts[headerPart+1:]
	for i, p := range sections {
		p = bytes.Clone(p)
		if sectionType(p[0]) == sectionEnd {
			c := codec.Reader{Data: p[sectionHeaderSize:]}
			if e := readEnd(&c); c.Err == nil {
				e.sections = uint64(i)
				e.Digest = digestOf(level, sections[:i])
				p = encodeSection(sectionEnd, appendEnd(nil, e))
			}
		}
		const checksumOffset = 5 // after the section's type and length
		checksum := sectionChecksum(p[:checksumOffset], p[sectionHeaderSize:])
		binary.LittleEndian.PutUint32(p[checksumOffset:], checksum)
		sections[i] = p
	}
	return bytes.Join(parts, nil)
}

// digestOf returns the digest of the state in the given sections, or zero if it cannot be decoded.
func digestOf(level int, parts [][]byte) registry.Digest {
	var b []byte
	for _, p := range parts {
		if sectionType(p[0]) == sectionState {
			b = append(b, p[sectionHeaderSize:]...)
		}
	}
	c := codec.Reader{Data: b}
	if st := readState(&c, level); c.Err == nil {
		return st.Digest()
	}
	return registry.Digest{}
}
