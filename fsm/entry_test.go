package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// reseal returns a modified copy of an entry, with a valid checksum.
func reseal(entry []byte, change func(body []byte) []byte) []byte {
	return seal(change(append([]byte(nil), entry[:len(entry)-trailerSize]...)))
}

// decodeError returns the error with which Decode rejects an entry, or nil. It checks that Check agrees.
func decodeError(t testing.TB, entry []byte) *RefusedError {
	t.Helper()
	_, err := Decode(entry)
	checkErr := Check(entry)
	if fmt.Sprint(err) != fmt.Sprint(checkErr) {
		t.Errorf("Check() = %v, want %v, as from Decode", checkErr, err)
	}
	var refused *RefusedError
	if err != nil && !errors.As(err, &refused) {
		t.Fatalf("got error %T (%v), want a *RefusedError", err, err)
	}
	return refused
}

// TestDecode_RejectsInvalidEntries tests that an invalid entry is rejected with a specific reason, and is marked
// Unknown if a newer build may have written it. Bytes 0 to 3 of an entry are its type, version, plane and key width;
// FORMATS.md describes the rest.
func TestDecode_RejectsInvalidEntries(t *testing.T) {
	setByte := func(at int, v byte) func([]byte) []byte {
		return func(b []byte) []byte { b[at] = v; return b }
	}
	truncate := func(n int) func([]byte) []byte {
		return func(b []byte) []byte { return b[:len(b)-n] }
	}
	term := EncodeTermBegin(registry.TermBegin{Term: 3, Node: "n1", At: 1})
	create := EncodeCreateEvent(registry.EventCreate{ID: "e", Kind: registry.CommandClear})
	run := EncodeRunEvent(registry.EventRun{ID: "e"})
	member := EncodeSetMember(registry.Member{NodeID: "n1"})
	// batch returns a worker batch with a valid header and the given body.
	batch := func(body ...byte) []byte {
		head := append(appendHeader(nil, TypeWorkerBatch), make([]byte, sessionSize)...)
		return seal(append(append(head, 1, 0), body...))
	}
	// record returns a batch with one name, one worker and one stream, and the given bytes as its only record.
	record := func(body ...byte) []byte {
		return batch(append([]byte{1, 1, 'a', 1, 0, 0, 1, 0, 0, 1}, body...)...)
	}
	for _, tt := range []struct {
		name    string
		entry   []byte
		unknown bool
		want    string
	}{
		{"empty", nil, false, "0 bytes"},
		{"too short", term[:7], false, "7 bytes"},
		{"zeros", make([]byte, 64), false, "checksum"},
		{"sealed zeros", seal(make([]byte, 64)), false, "type 0"},
		{"too large", seal(append(appendHeader(nil, TypeTermBegin), make([]byte, MaxEntry)...)), false, "limit 524288"},
		{"unknown type", reseal(term, setByte(0, 12)), true, "knows the types 1 to 11"},
		{"last type that is not ignorable", reseal(term, setByte(0, 127)), true, "does not know plane 0"},
		{"version 0", reseal(term, setByte(1, 0)), false, "version 0"},
		{"newer version", reseal(term, setByte(1, 2)), true, "term begin up to version 1"},
		{"version before the first release", reseal(member, setByte(1, 1)), false, "set member from version 2 on"},
		{"member flag of a newer build", reseal(member, func(b []byte) []byte { b[len(b)-1] = 2; return b }), true,
			"flags 00000010"},
		{"other plane", reseal(term, setByte(2, 1)), true, "plane 1"},
		{"other key width", reseal(term, setByte(3, 32)), true, "keys of 32 bytes"},
		{"truncated body", reseal(term, truncate(1)), false, "at byte 8: number cut off"},
		{"trailing byte", reseal(term, func(b []byte) []byte { return append(b, 0) }), false, "1 bytes left over"},
		{"name exceeds the entry", reseal(term, setByte(5, 100)), false, "100 bytes wanted, 3 left"},
		{"number not shortest", reseal(term, func(b []byte) []byte { return append(b[:len(b)-1], 0x82, 0x00) }), false,
			"shortest form"},
		{"number beyond 64 bits", reseal(run, func(b []byte) []byte {
			return append(b[:len(b)-1], 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f)
		}), false, "beyond 64 bits"},
		{"kind 0", reseal(create, setByte(6, 0)), false, "command kind 0"},
		{"kind of a newer build", reseal(create, setByte(6, 13)), true, "command kind 13, this build knows 1 to 12"},
		{"long name", EncodeRemoveMember(strings.Repeat("n", MaxName+1)), false, "node of 1025 bytes, limit 1024"},
		{"level of a newer build", EncodeRaiseLevel(registry.NewestLevel + 1), true,
			"format level 14, this build knows 1 to 13"},
		{"initial level", EncodeRaiseLevel(registry.Level1), false, "format level 1 is never written"},
		{"count exceeds the entry", reseal(run, setByte(7, 5)), false, "5 workers of at least 2 bytes do not fit"},
		{"many names claimed", batch(0xff, 0xff, 0xff, 0x7f, 0), false, "names of at least 1 bytes do not fit"},
		{"name index out of range", batch(0, 1, 0, 0, 0, 0), false, "instance name 0 of 0"},
		{"worker index out of range", batch(0, 0, 1, 0, 0, 0), false, "worker 0 of 0"},
		{"stream index out of range", batch(0, 0, 0, 1, recOps, 0, 0, 0), false, "stream 0 of 0"},
		{"record tag 0", record(0, 0, 0), true, "record tag 0x00"},
		{"record tag 10", record(10, 0, 0), true, "record tag 0x0a"},
		{"flag of a newer build", record(recDeregister|0x10, 0, 0), true, "record tag 0x13"},
		{"keys exceed the entry", record(recOps, 0, 0, 2, 1, 2, 3, 4, 5, 6, 7, 8, 9), false,
			"2 keys of at least 8 bytes do not fit in the 9"},
		{"bitmap missing", record(recOps|0x40, 0, 0, 1, 1, 2, 3, 4, 5, 6, 7, 8), false, "1 bytes wanted, 0 left"},
		{"bitmap empty", record(recOps|0x40, 0, 0, 1, 1, 2, 3, 4, 5, 6, 7, 8, 0), false, "bitmap is empty"},
		{"bitmap too wide", record(recOps|0x40, 0, 0, 1, 1, 2, 3, 4, 5, 6, 7, 8, 3), false, "beyond operation 1"},
		{"records missing", record(recDeregister, 0, 0)[:len(record(recDeregister, 0, 0))-5], false, "checksum"},
		{"invalid boolean",
			reseal(EncodeLivenessReport(registry.LivenessReport{
				Heard: []registry.Heard{{WorkerRef: workerA}},
			}), func(b []byte) []byte {
				b[len(b)-2] = 2
				return b
			}), false, "boolean 2"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := decodeError(t, tt.entry)
			if r == nil {
				t.Fatalf("got no error, want %q", tt.want)
			}
			if r.Unknown != tt.unknown || !strings.Contains(r.Error(), tt.want) {
				t.Errorf("got Unknown = %t and error %q, want %t and %q", r.Unknown, r, tt.unknown, tt.want)
			}
		})
	}
	if r := decodeError(t, record(recDeregister, 0, 0)); r != nil {
		t.Errorf("valid record: got %v, want no error", r)
	}
}

// TestDecode_IgnorableType tests that an unknown entry of an ignorable type (128 and above) is accepted, provided that
// its checksum is valid.
func TestDecode_IgnorableType(t *testing.T) {
	entry := seal([]byte{200, 9, 1, 32, 'x', 'y'})
	dec, err := Decode(entry)
	if err != nil || dec.Type != 200 || dec.Version != 9 || dec.Value != nil {
		t.Errorf("Decode() = %+v, %v, want type 200, version 9 and no value", dec, err)
	}
	entry[4] ^= 1
	if r := decodeError(t, entry); r == nil || r.Unknown {
		t.Errorf("corrupt entry: got %v, want an error that is not marked Unknown", r)
	}
}

// TestDecode_EveryBitFlip tests that an entry is rejected if any bit is flipped, or if it is truncated.
func TestDecode_EveryBitFlip(t *testing.T) {
	for _, s := range samples() {
		entry := s.entry()
		for bit := range 8 * len(entry) {
			entry[bit/8] ^= 1 << (bit % 8)
			if Check(entry) == nil {
				t.Errorf("%s with bit %d of byte %d flipped: Check() = nil, want an error", s.name, bit%8, bit/8)
			}
			entry[bit/8] ^= 1 << (bit % 8)
		}
		for n := range entry {
			if Check(entry[:n]) == nil {
				t.Errorf("%s truncated to %d of %d bytes: Check() = nil, want an error", s.name, n, len(entry))
			}
		}
	}
}

// TestEncode_EveryField tests that every field of the entries and records survives a round trip.
func TestEncode_EveryField(t *testing.T) {
	record := func(rec any) func() []byte {
		return func() []byte { return encodeBatch(WorkerBatch{Session: sampleSession, Records: []any{rec}}) }
	}
	ops, sync := filled[registry.Ops](), filled[registry.SyncBatch]()
	ops.Session = registry.SessionID{} // encoded once per batch, not per record
	for _, tt := range []struct {
		want  any
		entry func() []byte
	}{
		{filled[registry.TermBegin](), func() []byte { return EncodeTermBegin(filled[registry.TermBegin]()) }},
		{filled[registry.LivenessReport](),
			func() []byte { return EncodeLivenessReport(filled[registry.LivenessReport]()) }},
		{filled[registry.EventCreate](), func() []byte { return EncodeCreateEvent(filled[registry.EventCreate]()) }},
		{filled[registry.EventRun](), func() []byte { return EncodeRunEvent(filled[registry.EventRun]()) }},
		{filled[registry.EventFinish](), func() []byte { return EncodeFinishEvent(filled[registry.EventFinish]()) }},
		{filled[registry.Member](), func() []byte { return EncodeSetMember(filled[registry.Member]()) }},
		{ops, record(ops)},
		{sync, record(sync)},
		{filled[registry.Registration](), record(filled[registry.Registration]())},
		{filled[registry.SyncStart](), record(filled[registry.SyncStart]())},
		{filled[registry.SyncEnd](), record(filled[registry.SyncEnd]())},
		{filled[Deregistration](), record(filled[Deregistration]())},
	} {
		dec, err := Decode(tt.entry())
		if err != nil {
			t.Errorf("%T: %v", tt.want, err)
			continue
		}
		got := dec.Value
		if b, ok := got.(WorkerBatch); ok {
			got = b.Records[0]
		}
		if !reflect.DeepEqual(got, tt.want) {
			t.Errorf("%T: got %+v\nwant %+v", tt.want, got, tt.want)
		}
	}
}

// TestEncodeFinishEvent_TruncatesText tests that long texts are truncated to MaxText at a rune boundary.
func TestEncodeFinishEvent_TruncatesText(t *testing.T) {
	long := strings.Repeat("x", MaxText-1) + "é and more"
	dec, err := Decode(EncodeFinishEvent(registry.EventFinish{
		ID: "e", State: registry.EventFailed, Detail: long,
		Workers: []registry.WorkerOutcome{{State: registry.EventFailed, Error: long}},
	}))
	if err != nil {
		t.Fatal(err)
	}
	e, want := dec.Value.(registry.EventFinish), strings.Repeat("x", MaxText-1)
	if e.Detail != want || e.Workers[0].Error != want {
		t.Errorf("got texts of %d and %d bytes, want %d", len(e.Detail), len(e.Workers[0].Error), len(want))
	}
}

// TestEncode_EmptyAndExtreme tests that a liveness report with zero or extreme values survives a round trip.
func TestEncode_EmptyAndExtreme(t *testing.T) {
	for _, l := range []registry.LivenessReport{
		{},
		{At: -1 << 63, Heard: []registry.Heard{{Any: 1<<63 - 1, Heartbeat: -1 << 63}}, SyncTimeout: -1 << 63},
	} {
		dec, err := Decode(EncodeLivenessReport(l))
		if err != nil || !reflect.DeepEqual(dec.Value, l) {
			t.Errorf("Decode() = %+v, %v, want %+v", dec.Value, err, l)
		}
	}
}

// TestVarint_RoundTrip tests that integers survive a round trip, and use the varint format of encoding/binary.
func TestVarint_RoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		u := rapid.Uint64().Draw(t, "u") >> rapid.IntRange(0, 63).Draw(t, "shift")
		i := rapid.Int64().Draw(t, "i") >> rapid.IntRange(0, 63).Draw(t, "shift")
		b := codec.AppendUint(nil, u)
		b = codec.AppendInt(b, i)
		r := codec.Reader{Data: b}
		gotU, gotI := r.Uint(), r.Int()
		r.End()
		if r.Err != nil || gotU != u || gotI != i {
			t.Fatalf("got %d, %d and error %v, want %d, %d", gotU, gotI, r.Err, u, i)
		}
		if n, _ := binary.Uvarint(b); n != u {
			t.Fatalf("binary.Uvarint() = %d, want %d", n, u)
		}
	})
}
