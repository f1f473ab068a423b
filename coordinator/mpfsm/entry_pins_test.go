package mpfsm

import (
	"bytes"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// The pin tests write a prompt as a string with one letter per chunk, so "abc" and "abd" share two chunks.
const (
	pinChunkSize  = 2             // tokens
	pinChunkBytes = 200           // a key of 100 bytes on each of the two ranks of testScope
	pinEpoch      = 1_760_000_000 // Unix seconds
)

var testScope = directory.PinScope{Model: "m", Salt: "t", World: 2}

// pinFixture is a state machine with helpers that build pin entries as the API does.
type pinFixture struct {
	*replica
	t        *testing.T
	dir      *directory.Directory
	follower *replica // if set, applies the same entries and is never restored
	level5   bool     // requests are built as at format level 5
	requests uint64
	batches  int64
}

// newPinFixture returns a fixture with a chunk size, or without one if chunkSize is 0.
func newPinFixture(t *testing.T, chunkSize int64) *pinFixture {
	f := &pinFixture{replica: newReplica(), t: t}
	f.dir = f.plane.Directory
	if chunkSize != 0 {
		f.apply(EncodeBindChunkSize(chunkSize))
	}
	return f
}

func (f *pinFixture) apply(entry []byte) any {
	if f.follower != nil {
		f.follower.apply(entry)
	}
	return f.replica.apply(entry)
}

// promptOf returns a prompt with one chunk of pinChunkSize tokens per letter.
func promptOf(letters string) (ids []uint32) {
	for _, letter := range letters {
		ids = append(ids, slices.Repeat([]uint32{uint32(letter)}, pinChunkSize)...)
	}
	return ids
}

func hashesOf(letters string, chunkSize int) []byte {
	hasher, _ := tokens.New(tokens.Blake3, chunkSize)
	return hasher.Hashes(nil, promptOf(letters))
}

func keysOfPrompt(letters string, chunkSize int) (keys []chunks.Key) {
	for hash := range slices.Chunk(hashesOf(letters, chunkSize), 32) {
		keys = slices.AppendSeq(keys, testScope.Keys(hash))
	}
	return keys
}

func (f *pinFixture) nextRequest() uint64 {
	f.requests++
	return f.requests
}

// pinRequest builds a request from the current state. An empty id makes the pin anonymous, and an until of 0 gives it
// no TTL.
func (f *pinFixture) pinRequest(prompt, id string, until int64) directory.PinRequest {
	r := directory.PinRequest{
		Request: f.nextRequest(), Revision: f.dir.PinRevision(), ID: id, Until: until, LeaseShare: 0.5,
		Scope: testScope, Prompt: directory.DigestPrompt(promptOf(prompt)), ChunkSize: pinChunkSize, Width: 32,
		Payload: directory.PinPayload{Inline: hashesOf(prompt, pinChunkSize)}, Level5: f.level5,
	}
	if f.level5 {
		r.Skipped = f.dir.SkippablePinChunks(id, r.Scope, r.Payload.Inline, r.Width)
		r.Payload.Inline = r.Payload.Inline[int(r.Skipped)*r.Width:]
	}
	return r
}

func (f *pinFixture) pin(r directory.PinRequest, want directory.PinStatus) directory.PinResult {
	f.t.Helper()
	result, err := DecodePinResult(f.apply(EncodePin(r)))
	if err != nil || result.Status != want {
		f.t.Fatalf("pin %q: got %+v, %v; want status %d", r.ID, result, err, want)
	}
	return result
}

func (f *pinFixture) releaseByID(id string) directory.ReleaseRequest {
	return directory.ReleaseRequest{
		Request: f.nextRequest(), Revision: f.dir.PinRevision(), Mode: directory.ReleaseByID, ID: id, Level5: f.level5,
	}
}

func (f *pinFixture) releaseKeys(prompt string, mode directory.ReleaseMode) directory.ReleaseRequest {
	return directory.ReleaseRequest{
		Request: f.nextRequest(), Revision: f.dir.PinRevision(), Mode: mode, Level5: f.level5,
		Scope: testScope, Prompt: directory.DigestPrompt(promptOf(prompt)), ChunkSize: pinChunkSize, Width: 32,
		Payload: directory.PinPayload{Inline: hashesOf(prompt, pinChunkSize)},
	}
}

// releasePrompt builds the request that unpins a prompt without a pin ID.
func (f *pinFixture) releasePrompt(prompt string) directory.ReleaseRequest {
	r := f.releaseKeys(prompt, directory.ReleaseKeys)
	if id, _ := f.dir.FindReleaseTarget(r.Scope, r.Prompt); id != "" {
		r.Mode, r.ID = directory.ReleaseTarget, id
	}
	hasher, _ := tokens.New(tokens.Blake3, pinChunkSize)
	r.SharedChunks = f.dir.SharedLegacyChunks(r.Scope, r.Payload.Inline, r.Width, hasher.Next)
	return r
}

func (f *pinFixture) release(r directory.ReleaseRequest, want directory.PinStatus) {
	f.t.Helper()
	if got, err := DecodePinStatus(f.apply(EncodeRelease(r))); err != nil || got != want {
		f.t.Fatalf("release in mode %d of %q: got status %d, %v; want %d", r.Mode, r.ID, got, err, want)
	}
}

func (f *pinFixture) expire(now int64) { f.apply(EncodeExpire(nil, nil, registry.Micros(now*1e6))) }

// report applies a store or an access of a prompt's chunks in L2, with 100 bytes per key.
func (f *pinFixture) report(event directory.EventType, prompt string, at int64) {
	f.batches++
	b := directory.Batch{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs",
		Seq: f.batches, Type: event}
	keys := keysOfPrompt(prompt, pinChunkSize)
	b.Families, b.Runs = Runs(keys, slices.Repeat([]int64{100}, len(keys)))
	for i := range len(prompt) {
		b.Contents = append(b.Contents, directory.ChunkTokens{Hash: keys[i*testScope.World].Hash,
			Offset: int64(i * pinChunkSize), Tokens: promptOf(prompt[i : i+1])})
	}
	f.apply(encodeEvents(&events{batches: []directory.Batch{b}, at: at}))
}

// wantPinned checks the pin count of each chunk of a prompt, on all ranks. want has one count per chunk.
func (f *pinFixture) wantPinned(prompt string, want ...int64) {
	f.t.Helper()
	for i, key := range keysOfPrompt(prompt, int(f.dir.ChunkSize())) {
		if got := f.dir.Pinned(key); got != want[i/testScope.World] {
			f.t.Fatalf("prompt %q, key %d: got pin count %d, want %v for its chunks", prompt, i, got, want)
		}
	}
}

// wantUsage checks the total number of pinned keys.
func (f *pinFixture) wantUsage(wantKeys int) {
	f.t.Helper()
	keys, size := f.dir.PinUsage()
	if listed, _ := f.dir.Pins("", "", 0, 0); keys != wantKeys || listed != wantKeys || wantKeys == 0 && size != 0 {
		f.t.Fatalf("got %d pinned keys, %d listed and %d bytes; want %d keys", keys, listed, size, wantKeys)
	}
}

// restart replaces the state machine with one restored from its snapshot.
func (f *pinFixture) restart() {
	f.t.Helper()
	restored := newReplica()
	if err := restored.Restore(io.NopCloser(bytes.NewReader(f.snapshot(f.t)))); err != nil {
		f.t.Fatal(err)
	}
	if got, want := restored.digest(), f.digest(); got != want {
		f.t.Fatalf("digest after a restore: got %v, want %v", got, want)
	}
	restored.index = f.index
	f.replica, f.dir = restored, restored.plane.Directory
}

// pinSamples returns an entry of each type and mode for pin objects.
func pinSamples() []sample {
	scope := testScope
	scope.Tags = chunks.NewTags(map[string]string{"lora": "5b0c"})
	prompt, hashes := directory.DigestPrompt([]uint32{1, 2}), []byte("hash-001hash-002")
	pin := directory.PinRequest{
		Request: 0x1122334455667788, ID: "agent-1", Scope: scope, Prompt: prompt, ChunkSize: 1, Width: 8,
		Payload:   directory.PinPayload{Inline: directory.AppendPinTokens(hashes, []uint32{1, 2})},
		Algorithm: tokens.Blake3, TokenBytes: 8, Until: pinEpoch + 600, Renew: 600, LeaseShare: 0.5,
	}
	byID := directory.ReleaseRequest{Request: 2, Revision: 1, Mode: directory.ReleaseByID, ID: "agent-2"}
	byKeys := directory.ReleaseRequest{
		Request: 3, Revision: 1, Mode: directory.ReleaseKeys, Scope: scope, Prompt: prompt, ChunkSize: 1, Width: 8,
		Payload: directory.PinPayload{Upload: 7, Uploaded: 8, Inline: []byte("hash-002")}, SharedChunks: 1,
	}
	upload := &pinUpload{part: directory.PinUpload{ID: 7, Until: pinEpoch + 120, Data: []byte("hash-001")}}
	return []sample{
		{"pin", EncodePin(pin), (*pinRequest)(&pin)},
		{"pin-release-id", EncodeRelease(byID), (*releaseRequest)(&byID)},
		{"pin-release-keys", EncodeRelease(byKeys), (*releaseRequest)(&byKeys)},
		{"pin-upload", encode(TypePinUpload, version3, upload), upload},
	}
}

// pinSectionSample returns a snapshot section with every kind of pin block.
func pinSectionSample() []byte {
	r := newReplica()
	samples := pinSamples()
	for _, s := range samples {
		r.apply(s.entry)
	}
	counted := directory.PinRequest(*samples[0].want.(*pinRequest))
	counted.Request, counted.ID, counted.Until, counted.Renew = 4, "", 0, 0
	r.apply(EncodePin(counted))
	state := r.plane.Capture()
	defer state.Release()
	return slices.Concat(slices.Collect(cloned(state.Parts()))...)
}

func TestPinObjects_Golden(t *testing.T) {
	for _, s := range pinSamples() {
		golden(t, s.name+".v3", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: got %+v, %v; want %+v", s.name, got, err, s.want)
		}
	}
	golden(t, "section-pins.v3", pinSectionSample())
}

func TestPinObjects_NeedLevel4(t *testing.T) {
	r := &replica{FSM: fsm.New(fsm.Options{Planes: []fsm.Plane{Plane{&directory.Directory{}}}})}
	r.apply(fsm.EncodeRaiseLevel(registry.Level3))
	for _, s := range pinSamples() {
		if err := r.Check(s.entry); err == nil || !strings.Contains(err.Error(), "not before format level 4") {
			t.Errorf("%s at level 3: got %v, want an error that names level 4", s.name, err)
		}
		if err := r.Check(encode(fsm.Type(s.entry[0]), version2, s.want.(entry))); err == nil {
			t.Errorf("%s with version 2: got no error, want a rejection", s.name)
		}
	}
}

func TestPinObjects_RejectAnotherChunkSize(t *testing.T) {
	f := newPinFixture(t, 2*pinChunkSize)
	before := f.digest()
	f.pin(f.pinRequest("ab", "x", 0), directory.PinStale)
	f.release(f.releaseKeys("ab", directory.ReleaseKeys), directory.PinStale)
	if f.digest() != before {
		t.Error("a stale request changed the state")
	}
}

func TestPinObjects_MadeBeforeTheChunkSizeProtectAtAnySize(t *testing.T) {
	binds := map[string]func(size int64) []byte{
		"bind":     EncodeBindChunkSize,
		"change":   func(size int64) []byte { return EncodeChangeChunkSize(size, false) },
		"register": func(size int64) []byte { return EncodeRegister(sampleServer, size) },
	}
	for name, bind := range binds {
		for _, size := range []int64{1, pinChunkSize, 4, 16} {
			t.Run(fmt.Sprint(name, size), func(t *testing.T) {
				f := newPinFixture(t, 0)
				f.pin(f.pinRequest("abcd", "", 0), directory.PinStale) // it lacks the token IDs
				for _, r := range []directory.PinRequest{
					f.pinRequest("abcd", "", 0), f.pinRequest("abcd", "", 0), f.pinRequest("abcd", "x", pinEpoch),
				} {
					r.Algorithm = tokens.Blake3
					r.TokenBytes = int64(4 * len(promptOf("abcd")))
					r.Payload.Inline = directory.AppendPinTokens(r.Payload.Inline, promptOf("abcd"))
					f.pin(r, directory.PinOK)
				}
				f.restart()
				f.apply(bind(size))
				numChunks := 4 * pinChunkSize / int(size)
				f.wantPinned("abcd", slices.Repeat([]int64{3}, numChunks)...)
				f.wantUsage(numChunks * testScope.World)
				f.restart()
			})
		}
	}
}

func TestPinObjects_ChunkSizeChangeReleasesEverything(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		f := newPinFixture(t, pinChunkSize)
		f.dir.Level = func() int { return level }
		f.report(directory.Store, "abc", pinEpoch)
		f.apply(EncodePins(1, keysOfPrompt("a", pinChunkSize), +1))
		f.apply(EncodeLease(2, keysOfPrompt("ab", pinChunkSize), directory.Lease{Until: pinEpoch}, directory.NoQuota))
		if level == registry.Level3 {
			f.apply(EncodeChangeChunkSize(4, true))
			f.wantUsage(2 * testScope.World) // as on a replica of the previous release
			continue
		}
		f.pin(f.pinRequest("abc", "x", pinEpoch), directory.PinOK)
		f.pin(f.pinRequest("abc", "", 0), directory.PinOK)
		f.apply(EncodeChangeChunkSize(4, true))
		f.wantUsage(0)
		if leased := f.dir.LeasedBytesByTenant(); len(leased) != 0 || f.dir.HasExpiredLeases(pinEpoch) {
			t.Errorf("leased bytes after the change: got %v, want no lease", leased)
		}
		f.restart()
	}
}

func TestPinObjects_LeaseShareUsesTheReplicatedQuota(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.report(directory.Store, "abc", pinEpoch)
	f.report(directory.Store, "abd", pinEpoch)
	proposedEarlier := f.pinRequest("abd", "y", pinEpoch)
	f.apply(EncodeQuota("t", 1200)) // the share is three chunks of 200 bytes
	f.pin(f.pinRequest("abc", "x", pinEpoch), directory.PinOK)
	f.pin(f.pinRequest("ab", "", pinEpoch), directory.PinOK) // shared chunks count once
	if got := f.pin(proposedEarlier, directory.PinOverShare); got.LeasedBytes != 800 || got.LimitBytes != 600 {
		t.Errorf("got %+v, want 800 leased bytes and a limit of 600", got)
	}
	f.wantPinned("abd", 1, 1, 0)

	f.restart()
	f.release(f.releaseByID("x"), directory.PinOK)
	if got := f.dir.LeasedBytesByTenant()["t"]; got != 400 {
		t.Errorf("leased bytes after a release: got %d, want 400", got)
	}
	f.pin(proposedEarlier, directory.PinOverShare) // a late copy of a rejected request stays rejected
	f.pin(f.pinRequest("abd", "y", pinEpoch), directory.PinOK)
}

func TestPinObjects_KeyLimitIsAllOrNothing(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	// With 1,000 ranks, 1,000 chunks reach the limit of one million keys.
	wide := func(prompt string) directory.PinRequest {
		r := f.pinRequest(prompt, "", 0)
		r.Scope.World = 1000
		return r
	}
	f.pin(wide(strings.Repeat("a", 998)), directory.PinOK)
	f.pin(wide("bbb"), directory.PinFull)
	f.wantUsage(998_000)
	f.pin(wide("aaabb"), directory.PinOK) // two new chunks
	if err := DecodePins(f.apply(EncodePins(1, samplePins, +1))); err != ErrFull {
		t.Errorf("legacy pin at the limit: got %v, want ErrFull", err)
	}
}

func TestPinObjects_SnapshotStoresEachScopeOnce(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	tags := chunks.NewTags(map[string]string{"a": strings.Repeat("x", 8000)})
	for i := range 50 {
		r := f.pinRequest("abcd", fmt.Sprint(i), 0)
		r.Scope.Tags, r.Scope.World = tags, 255
		f.pin(r, directory.PinOK)
	}
	if got := len(f.snapshot(t)); got > 2*len(tags)+50*250 {
		t.Errorf("got a snapshot of %d bytes, want one copy of the tags and about 200 bytes per pin", got)
	}
	if _, got := f.dir.PinUsage(); got < int64(len(tags)) {
		t.Errorf("got %d bytes in use, want the tags to count", got)
	}
}

func TestPinObjects_CoverEveryRankOfAnyWorldSize(t *testing.T) {
	for _, world := range []int{1, 16, 17, 255, 256, 257, 259, 700, directory.MaxPinWorld} {
		f := newPinFixture(t, pinChunkSize)
		r := f.pinRequest("a", "", 0)
		r.Scope.World = world
		f.pin(r, directory.PinOK)
		for key := range r.Scope.Keys(r.Payload.Inline) {
			key.Group = 3
			if got := f.dir.Pinned(key); got != 1 {
				t.Fatalf("world size %d, kv_rank %#x: got pin count %d, want 1", world, key.Rank, got)
			}
		}
		f.wantPinned("a", 0) // of world size 2
	}
}

func TestPinObjects_LargeRequestTakesEffectWithItsLastEntry(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	const numChunks = 30_000
	r := f.pinRequest(strings.Repeat("a", numChunks), "x", 0)
	hashes := r.Payload.Inline
	upload := func() (entries [][]byte) {
		entries, r.Payload = SplitPinPayload(hashes, time.Unix(pinEpoch, 0))
		return entries
	}

	f.apply(upload()[0])
	f.pin(r, directory.PinStale) // the second part is missing
	f.apply(upload()[0])
	f.wantUsage(0)
	abandoned := pinEpoch + int64(uploadTTL.Seconds())
	if !f.dir.HasExpiredLeases(abandoned) {
		t.Error("the leader would not expire an abandoned upload")
	}
	f.expire(abandoned)
	if f.dir.HasExpiredLeases(abandoned) {
		t.Error("an abandoned upload is still there after its expiry")
	}

	for _, entry := range upload() {
		f.apply(entry)
		f.apply(entry)
		f.restart()
	}
	f.wantUsage(0)
	f.pin(r, directory.PinOK)
	f.pin(r, directory.PinOK)
	f.wantUsage(numChunks * testScope.World)
}

func TestPinObjects_UploadsAreBounded(t *testing.T) {
	d := &directory.Directory{}
	for id := range uint64(directory.MaxPinUploads + 1) {
		want := directory.PinOK
		if id == directory.MaxPinUploads {
			want = directory.PinFull
		}
		if got := d.UploadPinData(directory.PinUpload{ID: id, Data: []byte{1}}, 0); got != want {
			t.Fatalf("upload %d: got status %d, want %d", id, got, want)
		}
	}
}

func TestPinObjects_DelayedEntriesHaveNoEffect(t *testing.T) {
	for _, id := range []string{"named", ""} {
		f := newPinFixture(t, pinChunkSize)
		delayedPin := f.pinRequest("ab", id, pinEpoch)
		f.pin(f.pinRequest("ab", id, pinEpoch), directory.PinOK)
		delayedRelease := f.releasePrompt("ab")
		f.release(f.releasePrompt("ab"), directory.PinOK)
		f.pin(delayedPin, directory.PinStale)
		f.wantPinned("ab", 0, 0)

		f.pin(f.pinRequest("ab", id, pinEpoch), directory.PinOK)
		f.release(delayedRelease, directory.PinStale)
		f.wantPinned("ab", 1, 1)
	}

	f := newPinFixture(t, pinChunkSize)
	delayedPin := f.pinRequest("ab", "x", 0)
	f.release(f.releaseByID("x"), directory.PinNotFound) // the client cleans up after a timeout
	f.pin(delayedPin, directory.PinStale)

	delayed := []directory.ReleaseRequest{f.releasePrompt("ab"), f.releaseKeys("ab", directory.ReleaseForced)}
	f.pin(f.pinRequest("ab", "", 0), directory.PinOK)
	f.pin(f.pinRequest("ab", "x", 0), directory.PinOK)
	delayed = append(delayed, f.releaseByID("x"))
	f.pin(f.pinRequest("ab", "x", 0), directory.PinOK) // acknowledged after the release was proposed
	for _, r := range delayed {
		f.apply(EncodeRelease(r))
		f.wantPinned("ab", 2, 2)
	}
}

func TestPinObjects_DuplicateOlderThanTheHistoryIsStale(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	first := f.pinRequest("a", "", 0)
	f.pin(first, directory.PinOK)
	for range directory.MaxPinHistory / 2 { // two records each
		r := f.releaseByID("unknown")
		f.dir.ApplyRelease(&r)
	}
	f.restart()
	f.pin(first, directory.PinStale)
	f.wantPinned("a", 1)
}

func TestPinObjects_OnlyAReadOfTheLastChunkRenews(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	for _, prompt := range []string{"sa", "sb"} {
		r := f.pinRequest(prompt, prompt, pinEpoch+60)
		r.Renew = 60
		f.pin(r, directory.PinOK)
	}
	f.pin(f.pinRequest("s", "fixed", pinEpoch+60), directory.PinOK)
	f.report(directory.Access, "sb", pinEpoch+50)
	f.expire(pinEpoch + 109)
	f.wantPinned("sa", 1, 0)
	f.wantPinned("sb", 1, 1)
	f.expire(pinEpoch + 110)
	f.wantUsage(0)
}

func TestPinObjects_ReleaseAfterExpirySparesOtherPrompts(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.pin(f.pinRequest("s", "", 0), directory.PinOK)
	f.pin(f.pinRequest("sa", "", pinEpoch), directory.PinOK)
	f.expire(pinEpoch)
	f.release(f.releasePrompt("sa"), directory.PinNotFound)
	f.wantPinned("s", 1)
	f.release(f.releasePrompt("sa"), directory.PinOK) // counted per key, as in LMCache
	f.wantUsage(0)
}

func TestLegacyPins_ReleaseOfALeaseSparesOtherPrompts(t *testing.T) {
	for _, test := range []struct {
		name        string
		otherExpiry int64
		stored      bool
	}{
		{"the other lease expires later", pinEpoch + 1, false},
		{"the other lease expires earlier, and its token IDs are known", pinEpoch - 1, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			f := newPinFixture(t, pinChunkSize)
			for prompt, until := range map[string]int64{"sta": pinEpoch, "stb": test.otherExpiry, "uvw": pinEpoch} {
				if test.stored {
					f.report(directory.Store, prompt, pinEpoch)
				}
				keys := keysOfPrompt(prompt, pinChunkSize)
				f.apply(EncodeLease(f.nextRequest(), keys, directory.Lease{Until: until}, directory.NoQuota))
			}
			f.release(f.releasePrompt("sta"), directory.PinOK)
			f.wantPinned("sta", 1, 1, 0)
			f.wantPinned("stb", 1, 1, 1)
			f.release(f.releasePrompt("uvw"), directory.PinOK)
			f.wantPinned("uvw", 0, 0, 0)
		})
	}
}

func TestLegacyPins_StayListableAndReleasable(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.apply(EncodePins(1, keysOfPrompt("ab", pinChunkSize), +1))
	f.apply(EncodePins(2, samplePins, +1))
	f.pin(f.pinRequest("abc", "", 0), directory.PinOK)
	f.restart()
	total, keys := f.dir.Pins("", "t", 0, 10)
	var counts []int64
	for _, key := range keys {
		counts = append(counts, key.Count)
	}
	if want := []int64{2, 2, 2, 2, 1, 1}; total != len(want) || !slices.Equal(counts, want) {
		t.Errorf("got %d keys with counts %v, want %v", total, counts, want)
	}

	f.release(f.releasePrompt("abc"), directory.PinOK)
	f.wantPinned("abc", 1, 1, 0)
	f.release(f.releasePrompt("ab"), directory.PinOK)
	_, groups := f.dir.PinObjects("", "", 0, 10)
	if len(groups) != 1 || groups[0].Kind != directory.PinLegacy || groups[0].Scope.Salt != "tenant-a" {
		t.Fatalf("got %+v, want the legacy group of tenant-a", groups)
	}
	f.release(f.releaseByID(groups[0].ID), directory.PinOK)
	f.wantUsage(0)
}

func TestPinObjects_RepeatAfterAChangeOfTheHashAlgorithmProtectsTheNewHashes(t *testing.T) {
	for id, want := range map[string]int64{"x": 1, "": 2} {
		f := newPinFixture(t, pinChunkSize)
		old := f.pinRequest("ab", id, 0)
		old.Width, old.Payload.Inline = 8, []byte("hash-001hash-002")
		f.pin(old, directory.PinOK)
		f.pin(f.pinRequest("ab", id, 0), directory.PinOK)
		f.wantPinned("ab", want, want)
		f.wantUsage(2 * testScope.World)
		f.restart()
	}
}

func TestPinObjects_SecondReadInTheSameSecondRenewsANewLease(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	for _, id := range []string{"x", "y"} {
		r := f.pinRequest("ab", id, pinEpoch+1)
		r.Renew = 60
		f.pin(r, directory.PinOK)
		f.report(directory.Access, "ab", pinEpoch)
		if got, _ := f.dir.PinByID(id); got.Until != pinEpoch+60 {
			t.Errorf("lease %s: got expiry %d, want %d", id, got.Until, pinEpoch+60)
		}
	}
}
