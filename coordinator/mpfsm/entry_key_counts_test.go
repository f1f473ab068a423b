package mpfsm

import (
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// keyCounts returns the entry that pins or releases the last chunk of each prompt.
func (f *pinFixture) keyCounts(release bool, prompts ...string) []byte {
	named := directory.NamedChunks{Scope: testScope, Width: 32}
	for _, prompt := range prompts {
		hashes := hashesOf(prompt, pinChunkSize)
		named.Hashes = append(named.Hashes, hashes[len(hashes)-32:]...)
	}
	return EncodeKeyCounts([]directory.NamedChunks{named}, release, f.dir.PinRevision(), time.Time{})[0]
}

func (f *pinFixture) wantStatus(entry []byte, want directory.PinStatus) {
	f.t.Helper()
	if got, err := DecodePinStatus(f.apply(entry)); err != nil || got != want {
		f.t.Fatalf("got status %d, %v; want %d", got, err, want)
	}
}

func TestLevel14_Golden(t *testing.T) {
	pin := directory.PinRequest(*pinSamples()[0].want.(*pinRequest))
	pin.Level5, pin.At = true, pinEpoch*1e6
	var payload codec.Fields
	namedChunksFields(&payload, &[]directory.NamedChunks{
		{Scope: pin.Scope, Width: 8, Hashes: []byte("hash-001hash-002")},
		{Scope: directory.PinScope{Model: "m"}, Width: 8, Hashes: []byte("hash-003"), OtherRanks: []int64{7}},
	})
	counts := &keyCounts{request: 9, revision: 1, release: true, payload: directory.PinPayload{Inline: payload.Out}}

	level13, r := newReplicaAt(registry.Level13), newReplica()
	for _, s := range []sample{
		{"pin", EncodePin(pin), (*pinRequest)(&pin)},
		{"key-counts", encode(typeKeyCounts, version8, counts), counts},
	} {
		golden(t, s.name+".v8", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: got %+v, %v; want %+v", s.name, got, err, s.want)
		}
		if err := level13.Check(s.entry); err == nil || !strings.Contains(err.Error(), "level 14") {
			t.Errorf("%s at level 13: got %v, want an error that names level 14", s.name, err)
		}
		if err := r.Check(encode(fsm.Type(s.entry[0]), version7, s.want.(entry))); err == nil {
			t.Errorf("%s with version 7: got no error, want a rejection", s.name)
		}
		r.apply(s.entry)
	}
	state := r.plane.Capture()
	defer state.Release()
	golden(t, "section-pins.v8", slices.Concat(slices.Collect(cloned(state.Parts()))...))
}

func TestKeyCounts_NeedTheirWholeUpload(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	named := directory.NamedChunks{Scope: testScope, Width: 64}
	for i := range 7000 {
		named.Hashes = append(named.Hashes, append(make([]byte, 62), byte(i), byte(i>>8))...)
	}
	entries := EncodeKeyCounts([]directory.NamedChunks{named}, false, 0, time.Unix(pinEpoch, 0))
	if len(entries) != 2 {
		t.Fatalf("got %d entries, want an upload and the request", len(entries))
	}
	f.wantStatus(entries[1], directory.PinStale)
	f.wantStatus(entries[0], directory.PinOK)
	f.wantUsage(0)
	for range 2 { // The duplicate finds no upload.
		f.wantStatus(entries[1], directory.PinOK)
	}
	f.wantUsage(2 * 7000)
}

func TestKeyCounts_PinBeyondTheLimitChangesNothing(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	named := directory.NamedChunks{Scope: directory.PinScope{Model: "m", World: 255}, Width: 2}
	for i := range directory.MaxPins/255 + 1 {
		named.Hashes = append(named.Hashes, byte(i), byte(i>>8))
	}
	f.wantStatus(EncodeKeyCounts([]directory.NamedChunks{named}, false, 0, time.Time{})[0], directory.PinFull)
	f.wantUsage(0)
}

// A key can have both a count and a lease from before level 4.
func TestKeyCounts_SpareLegacyLeases(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.apply(EncodeLease(1, keysOfPrompt("a", pinChunkSize), directory.Lease{Until: pinEpoch}, directory.NoQuota))
	f.wantStatus(f.keyCounts(false, "a"), directory.PinOK)
	f.wantStatus(f.keyCounts(true, "a"), directory.PinOK)
	f.wantStatus(f.keyCounts(true, "a"), directory.PinNotFound)
	f.wantPinned("a", 1)
}

// While a release of "sa" is on its way, another client pins "sb", and the count of "s" changes hands.
func TestPinObjects_ReleaseOfANewerCountIsRetried(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.pin(f.pinRequest("sa", "", 0), directory.PinOK)
	delayed := f.releasePrompt("sa")
	f.wantStatus(f.keyCounts(true, "s"), directory.PinOK)
	f.pin(f.pinRequest("sb", "", 0), directory.PinOK)
	f.release(delayed, directory.PinStale)
	f.wantPinned("sa", 1, 1)
	f.release(f.releasePrompt("sa"), directory.PinOK)
	f.wantPinned("sa", 0, 0)
}

// A replica of 0.17 must reach the same state, so the release of a prompt reaches other suffixes only from level 14.
func TestPinObjects_ReleaseReachesSuffixesFromLevel14(t *testing.T) {
	for level, want := range map[int]directory.PinStatus{
		registry.Level13: directory.PinNotFound, registry.Level14: directory.PinOK,
	} {
		f := newPinFixture(t, pinChunkSize)
		keys := keysOfPrompt("ab", pinChunkSize)
		for i := range keys {
			keys[i].Tags = chunks.Tags("").WithSuffix("~kv0123456789abcdef")
		}
		f.apply(EncodePins(1, keys, +1))
		f.restart()
		f.dir.Level = func() int { return level }
		f.release(f.releasePrompt("ab"), want)
	}
}

// fastestRelease returns the shortest time in which a release is applied among some pins with one system prompt. The
// shortest of many does not depend on the load of the machine.
func fastestRelease(t *testing.T, numPins int, release func(f *pinFixture, prompt string) []byte) time.Duration {
	f := newPinFixture(t, pinChunkSize)
	chat := func(i int) string {
		return "s" + string(rune('a'+i%26)) + string(rune('a'+i/26%26)) + string(rune('A'+i/676))
	}
	for i := range numPins {
		f.pin(f.pinRequest(chat(i), "", 0), directory.PinOK)
	}
	fastest := time.Duration(math.MaxInt64)
	for i := range 50 {
		entry := release(f, chat(i))
		began := time.Now()
		f.wantStatus(entry, directory.PinOK)
		fastest = min(fastest, time.Since(began))
	}
	return fastest
}

//test:tier gate
//test:race never
func TestRelease_DoesNotVisitOtherPins(t *testing.T) {
	for name, release := range map[string]func(*pinFixture, string) []byte{
		"by keys": func(f *pinFixture, p string) []byte { return f.keyCounts(true, p[:1], p[:2], p[:3], p) },
		"by a prompt without a pin": func(f *pinFixture, p string) []byte {
			return EncodeRelease(f.releasePrompt(p + "z"))
		},
	} {
		few, many := fastestRelease(t, 100, release), fastestRelease(t, 10_000, release)
		t.Logf("%s: %v among 100 pins, and %v among 10,000", name, few, many)
		if many > 5*few { // A scan takes over twenty times as long.
			t.Errorf("%s: got %v among 10,000 pins, want about the %v among 100", name, many, few)
		}
	}
}
