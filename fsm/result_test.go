package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

type resultSample struct {
	name   string
	result any
}

// resultSamples are shown in fsm/FORMATS.md and kept under testdata/results.
func resultSamples() []resultSample {
	full := "64 locations are the most"
	return []resultSample{
		{"batch", BatchResult{Records: []RecordResult{
			{Register: registry.RegisterResult{Known: true}},
			{},
			{Ops: registry.OpsResult{Gap: true}},
			{Ops: registry.OpsResult{Late: 300}},
			{Ops: registry.OpsResult{Rejected: full}},
			{SyncStart: registry.SyncStartResult{Accepted: true}},
			{SyncStart: registry.SyncStartResult{Reason: full}},
			{Sync: registry.SyncResult{Complete: true}},
			{Deregistered: true},
		}}},
		{"refused",
			&RejectedError{Index: 300, Type: 9, Version: 1, Unknown: true, Reason: "not known", advice: "upgrade"}},
	}
}

// TestResult_Golden tests that the encoding of results does not change without a new version.
func TestResult_Golden(t *testing.T) {
	for _, s := range resultSamples() {
		file := filepath.Join("testdata", "results", fmt.Sprintf("%s.v%d.golden", s.name, ResultVersion))
		got, err := AppendResult(nil, s.result)
		if err != nil {
			t.Fatal(err)
		}
		if *update {
			if err := os.WriteFile(file, []byte(hexLines(got)), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if want := readHex(t, file); !bytes.Equal(got, want) {
			t.Errorf("%s: got\n%swant\n%s", s.name, hexLines(got), hexLines(want))
		}
	}
}

// roundTripResult appends a result to a nonempty buffer, and decodes it again.
func roundTripResult(t testing.TB, result any) any {
	t.Helper()
	b, err := AppendResult([]byte("before"), result)
	if err != nil {
		t.Fatal(err)
	}
	got, err := DecodeResult(bytes.TrimPrefix(b, []byte("before")))
	if err != nil {
		t.Fatal(err)
	}
	return got
}

// TestResult_EveryField tests that every field of a BatchResult survives a round trip.
func TestResult_EveryField(t *testing.T) {
	for _, want := range []BatchResult{
		{Records: filled[BatchResult]().Records},
		{Duplicate: true},
		{Records: []RecordResult{}},
		resultSamples()[0].result.(BatchResult),
	} {
		if got := roundTripResult(t, want); !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v\nwant %+v", got, want)
		}
	}
}

// TestResult_EveryFieldAlone tests that each field of a RecordResult survives a round trip on its own, so that no two
// can share a bit.
func TestResult_EveryFieldAlone(t *testing.T) {
	var walk func(v reflect.Value, path string, root *RecordResult)
	walk = func(v reflect.Value, path string, root *RecordResult) {
		switch v.Kind() {
		case reflect.Struct:
			for i := range v.NumField() {
				walk(v.Field(i), path+"."+v.Type().Field(i).Name, root)
			}
			return
		case reflect.Bool:
			v.SetBool(true)
		case reflect.String:
			v.SetString(path)
		case reflect.Int:
			v.SetInt(7)
		default:
			t.Fatalf("%s has the unsupported kind %s", path, v.Kind())
		}
		want := BatchResult{Records: []RecordResult{{}, *root}}
		if got := roundTripResult(t, want); !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v, want %+v", path, got, want)
		}
		v.SetZero()
	}
	var r RecordResult
	walk(reflect.ValueOf(&r).Elem(), "", &r)
}

// TestResult_Errors tests that an error keeps its text, up to MaxText, and any RejectedError that it wraps. Results
// other than batches and errors cannot be encoded.
func TestResult_Errors(t *testing.T) {
	refused := resultSamples()[1].result.(*RejectedError)
	for _, err := range []error{
		errors.New("no such event"),
		errors.New(""),
		refused,
		fmt.Errorf("apply: %w", refused),
	} {
		got, ok := roundTripResult(t, err).(*RemoteError)
		if !ok || got.Error() != err.Error() {
			t.Errorf("round trip = %v, want %v", got, err)
		}
		var want, decoded *RejectedError
		if errors.As(err, &want) != errors.As(got, &decoded) || !reflect.DeepEqual(decoded, want) {
			t.Errorf("%v: wrapped error = %+v, want %+v", err, decoded, want)
		}
	}
	long := strings.Repeat("x", MaxText-1) + "é and more"
	if got := roundTripResult(t, errors.New(long)).(*RemoteError).Words; got != long[:MaxText-1] {
		t.Errorf("got a text of %d bytes, want %d", len(got), MaxText-1)
	}
	for _, result := range []any{nil, []string{"e1"}, registry.EventCreateResult{}} {
		if b, err := AppendResult([]byte("x"), result); err == nil || string(b) != "x" {
			t.Errorf("AppendResult(%T) = %q, %v, want an unchanged buffer and an error", result, b, err)
		}
	}
}

// TestResult_TextsAreBounded tests that a result fits in MaxResult, however many different reasons its records were
// rejected for.
func TestResult_TextsAreBounded(t *testing.T) {
	var r BatchResult
	name := strings.Repeat("n", MaxText)
	for i := range 1000 {
		r.Records = append(r.Records, RecordResult{Ops: registry.OpsResult{Rejected: fmt.Sprintf("%04d %s", i, name)}})
	}
	got := roundTripResult(t, r).(BatchResult)
	for i := range got.Records {
		want := r.Records[i].Ops.Rejected[:MaxText]
		if i >= maxTexts-1 {
			want = overflowText
		}
		if got.Records[i].Ops.Rejected != want {
			t.Fatalf("record %d: got %.40q, want %.40q", i, got.Records[i].Ops.Rejected, want)
		}
	}

	// A record takes at least 3 bytes, so no entry has more than this many.
	for len(r.Records) < MaxEntry/3 {
		r.Records = append(r.Records, r.Records[:min(1000, MaxEntry/3-len(r.Records))]...)
	}
	if b, err := AppendResult(nil, r); err != nil || len(b) > MaxResult {
		t.Errorf("got %d bytes and error %v, want at most %d and nil", len(b), err, MaxResult)
	}
}

// TestResult_Size tests that the result of a successful record takes one byte.
func TestResult_Size(t *testing.T) {
	b, err := AppendResult(nil, BatchResult{Records: make([]RecordResult, 100)})
	if err != nil || len(b) != 105 { // The version, the kind, the flags and the lengths of two lists take five bytes.
		t.Errorf("got %d bytes and error %v, want 105 and nil", len(b), err)
	}
}

// varints encodes numbers as a result does. One below 128 takes a single byte.
func varints(numbers ...uint64) (b []byte) {
	for _, n := range numbers {
		b = codec.AppendUint(b, n)
	}
	return b
}

// rawBatchResult returns a batch result with the given flags, followed by its lists of texts and of records. Each list
// begins with its length, each text with its size, and each record with the bitmap of its fields (FORMATS.md).
func rawBatchResult(flags byte, lists ...[]byte) []byte {
	return append([]byte{ResultVersion, resultBatch, flags}, slices.Concat(lists...)...)
}

// TestDecodeResult_RejectsInvalidResults tests that a malformed or truncated result is rejected with a specific reason.
func TestDecodeResult_RejectsInvalidResults(t *testing.T) {
	const noFlags, duplicate, unknownFlag = 0b00, 0b01, 0b10
	const ( // bitmaps of a record's fields
		noFields     = 0
		opsRefused   = 1 << 2  // The index of a text follows.
		late         = 1 << 10 // The number of late operations follows.
		unknownField = 1 << 13
	)
	textX := []byte{1, 'x'}
	oneText := append(varints(1), textX...)
	// withRecord returns a result without texts that has one record.
	withRecord := func(record []byte) []byte { return rawBatchResult(noFlags, emptyList, varints(1), record) }
	for _, tt := range []struct {
		name string
		b    []byte
		want string // a part of the error; "|" separates alternatives
	}{
		{"empty", nil, "1 bytes wanted, 0 left"},
		{"version 0", []byte{0, resultBatch}, "version 0, this build reads version 1"},
		{"newer version", []byte{2, resultBatch, noFlags, 0, 0}, "version 2, this build reads version 1"},
		{"kind 0", []byte{ResultVersion, 0}, "kind 0"},
		{"kind 5", []byte{ResultVersion, 5}, "kind 5"},
		{"no kind", []byte{ResultVersion}, "1 bytes wanted, 0 left"},
		{"flag", rawBatchResult(unknownFlag, emptyList, emptyList), "flags 00000010"},
		{"records exceed the input", rawBatchResult(noFlags, emptyList, varints(2, noFields)),
			"2 records of at least 1 bytes do not fit in the 1"},
		{"many records claimed", rawBatchResult(noFlags, emptyList, varints(1<<28-1)), "do not fit"},
		{"texts exceed the input", rawBatchResult(noFlags, varints(3), textX, make([]byte, 2)),
			"3 texts of at least 2 bytes do not fit"},
		{"too many texts", rawBatchResult(noFlags, varints(257), bytes.Repeat(textX, 257)), "more than 256 texts"},
		{"empty text", rawBatchResult(noFlags, varints(1, 0), emptyList), "text is empty"},
		{"text too long", slices.Concat([]byte{ResultVersion, resultError}, varints(1025), make([]byte, 1025)),
			"error of 1025 bytes, limit 1024"},
		{"text index missing", withRecord(varints(opsRefused)), "1 bytes wanted|text 0 of 0|number cut off"},
		{"text index out of range", rawBatchResult(noFlags, oneText, varints(1, opsRefused, 1)), "text 1 of 1"},
		{"unknown bit", withRecord(varints(unknownField)), "result bits 2000"},
		{"late count of zero", withRecord(varints(late, 0)), "late operations 0, want 1 to 65536"},
		{"late count too large", withRecord(varints(late, 65537)), "late operations 65537"},
		{"bits not shortest", withRecord([]byte{0x81, 0}), "shortest form"},
		{"duplicate with records", rawBatchResult(duplicate, emptyList, varints(1, noFields)),
			"a duplicate has 0 texts and 1 records"},
		{"left over", rawBatchResult(duplicate, emptyList, emptyList, []byte{0}), "1 bytes left over"},
		{"too large", make([]byte, MaxResult+1), "limit 1048576"},
	} {
		got, err := DecodeResult(tt.b)
		if err == nil {
			t.Errorf("%s: DecodeResult() = %+v, want an error", tt.name, got)
			continue
		}
		ok := false
		for w := range strings.SplitSeq(tt.want, "|") {
			ok = ok || strings.Contains(err.Error(), w)
		}
		if !ok || got != nil || !strings.HasPrefix(err.Error(), "result") {
			t.Errorf("%s: got %v, %v\nwant %s", tt.name, got, err, tt.want)
		}
	}
	for _, s := range resultSamples() {
		b, _ := AppendResult(nil, s.result)
		for n := range b {
			if got, err := DecodeResult(b[:n]); err == nil {
				t.Errorf("%s truncated to %d of %d bytes: got %+v, want an error", s.name, n, len(b), got)
			}
		}
	}
}

// TestResult_RoundTrip tests that random batch results survive a round trip, apart from the truncation of long texts.
func TestResult_RoundTrip(t *testing.T) {
	text := rapid.SampledFrom([]string{"", "", "no", "full", strings.Repeat("é", 600)})
	anyBool := rapid.Bool()
	record := rapid.Custom(func(t *rapid.T) RecordResult {
		return RecordResult{
			Register: registry.RegisterResult{Known: anyBool.Draw(t, "known"), Rejected: text.Draw(t, "refused")},
			Ops: registry.OpsResult{Unknown: anyBool.Draw(t, "unknown"), Gap: anyBool.Draw(t, "gap"),
				Late: rapid.IntRange(0, 300).Draw(t, "late"), Rejected: text.Draw(t, "refused")},
			SyncStart: registry.SyncStartResult{Accepted: anyBool.Draw(t, "accepted"),
				Reason: text.Draw(t, "reason")},
			Sync: registry.SyncResult{Ignored: anyBool.Draw(t, "ignored"),
				Complete: anyBool.Draw(t, "complete")},
			Deregistered: anyBool.Draw(t, "deregistered"),
		}
	})
	rapid.Check(t, func(t *rapid.T) {
		r := BatchResult{Records: rapid.SliceOf(record).Draw(t, "records")}
		want := BatchResult{Records: append([]RecordResult{}, r.Records...)}
		for i := range want.Records {
			record := &want.Records[i]
			for _, text := range []*string{&record.Ops.Rejected, &record.Register.Rejected, &record.SyncStart.Reason} {
				*text = codec.CutText(*text)
			}
		}
		b, err := AppendResult(nil, r)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := DecodeResult(b); err != nil || !reflect.DeepEqual(got, want) {
			t.Fatalf("DecodeResult() = %+v, %v, want %+v", got, err, want)
		}
	})
}

// FuzzDecodeResult checks that decoding uses bounded memory, and that every accepted result survives a round trip.
func FuzzDecodeResult(f *testing.F) {
	for _, s := range resultSamples() {
		b, _ := AppendResult(nil, s.result)
		f.Add(b)
	}
	b, _ := AppendResult(nil, errors.New("no"))
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		before := allocatedBytes()
		got, err := DecodeResult(b)
		// A one-byte record decodes to about a hundred bytes.
		if n, bound := allocatedBytes()-before, uint64(1<<20+200*len(b)); n > bound {
			t.Errorf("got %d bytes allocated for a result of %d, want at most %d", n, len(b), bound)
		}
		if err != nil {
			if got != nil {
				t.Fatalf("DecodeResult() = %v, %v, want no value with an error", got, err)
			}
			return
		}
		again := got
		if e, ok := got.(*RemoteError); ok && e.rejected == nil {
			again = errors.New(e.Words)
		}
		b2, err := AppendResult(nil, again)
		if err != nil {
			t.Fatal(err)
		}
		decoded, err := DecodeResult(b2)
		if err != nil || !reflect.DeepEqual(decoded, got) {
			t.Fatalf("round trip = %+v, %v, want %+v", decoded, err, got)
		}
	})
}
