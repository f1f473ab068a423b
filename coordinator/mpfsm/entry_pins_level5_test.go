package mpfsm

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// From format level 5 on, a named pin can follow a conversation. A turn is a request that moves the pin to the
// conversation's next prompt. entry_pins_test.go has the fixture and explains the notation of prompts.

func TestPinsLevel5_Golden(t *testing.T) {
	// The turn extends the sample pin to three chunks, and omits the hash of the first one.
	old := pinSamples()[0]
	turn := directory.PinRequest(*old.want.(*pinRequest))
	turn.Request = 5
	turn.Revision = 1
	turn.Level5 = true
	turn.Replace = true
	turn.Skipped = 1
	turn.Prompt = directory.DigestPrompt([]uint32{1, 2, 3})
	turn.Algorithm = ""
	turn.TokenBytes = 0
	turn.Payload = directory.PinPayload{Inline: []byte("hash-002hash-003")}
	release := directory.ReleaseRequest{
		Request: 6, Revision: 2, Mode: directory.ReleaseByID, ID: "agent-2", Tenant: new("t"), Level5: true,
	}

	r := newReplica()
	r.apply(old.entry)
	r.apply(EncodeBindChunkSize(1))
	level4 := &replica{FSM: fsm.New(fsm.Options{Planes: []fsm.Plane{Plane{&directory.Directory{}}}})}
	level4.apply(fsm.EncodeRaiseLevel(registry.Level4))
	for _, s := range []sample{
		{"pin", EncodePin(turn), (*pinRequest)(&turn)},
		{"pin-release-id", EncodeRelease(release), (*releaseRequest)(&release)},
	} {
		golden(t, s.name+".v5", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: got %+v, %v; want %+v", s.name, got, err, s.want)
		}
		if err := level4.Check(s.entry); err == nil || !strings.Contains(err.Error(), "level 5") {
			t.Errorf("%s at level 4: got %v, want an error that names level 5", s.name, err)
		}
		r.apply(s.entry)
	}
	if pin, _ := r.plane.Directory.PinByID("agent-1"); pin.Chunks != 3 {
		t.Errorf("got %+v, want a pin of 3 chunks", pin)
	}
	state := r.plane.Capture()
	defer state.Release()
	golden(t, "section-pins.v5", slices.Concat(slices.Collect(cloned(state.Parts()))...))
}

func TestPinsLevel5_DelayedTurnCannotMoveThePinBack(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.level5 = true
	turn := func(prompt string) directory.PinRequest {
		r := f.pinRequest(prompt, "s", pinEpoch+60)
		r.Replace = true
		return r
	}
	f.pin(turn("ab"), directory.PinOK)
	delayed, delayedDelta := turn("x"), turn("abc")
	f.pin(turn("ad"), directory.PinOK)
	f.pin(delayed, directory.PinStale)
	f.pin(delayedDelta, directory.PinStale)
	f.wantPinned("ad", 1, 1)
	f.wantUsage(2 * testScope.World)

	afterExpiry := turn("ade") // It lacks the first hash, so it cannot recreate the lease.
	f.expire(pinEpoch + 60)
	f.pin(afterExpiry, directory.PinStale)
	f.wantUsage(0)
}

func TestPinsLevel5_ReleaseOfEarlierTurnLeavesOtherPins(t *testing.T) {
	for _, until := range []int64{0, pinEpoch + 60} {
		f := newPinFixture(t, pinChunkSize)
		f.level5 = true
		f.pin(f.pinRequest("a", "", 0), directory.PinOK) // an operator's system prompt
		for _, prompt := range []string{"ab", "abc", "ax"} {
			turn := f.pinRequest(prompt, "s", until)
			turn.Replace = prompt == "ax"
			f.pin(turn, directory.PinOK)
		}
		f.restart()
		f.release(f.releasePrompt("ab"), directory.PinNotFound)
		f.release(f.releasePrompt("abc"), directory.PinNotFound)
		f.wantPinned("ax", 2, 1)
		f.release(f.releasePrompt("ax"), directory.PinOK)
		f.wantPinned("ax", 1, 0)
	}
}

func TestPinsLevel5_RenewalAndLeaseShareFollowThePin(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.level5 = true
	f.report(directory.Store, "abcd", pinEpoch)
	f.apply(EncodeQuota(testScope.Salt, 6*pinChunkBytes)) // Half of the quota, three chunks, may be leased.
	turn := func(prompt string, want directory.PinStatus) {
		t.Helper()
		r := f.pinRequest(prompt, "s", pinEpoch+60)
		r.Renew, r.Replace = 60, true
		f.pin(r, want)
	}
	turn("ab", directory.PinOK)
	turn("abc", directory.PinOK)
	turn("abcd", directory.PinOverShare)
	f.wantPinned("abcd", 1, 1, 1, 0)
	for _, read := range []struct {
		prompt        string
		at, wantUntil int64
	}{
		{prompt: "ab", at: pinEpoch + 10, wantUntil: pinEpoch + 60}, // Only a read of the last chunk renews.
		{prompt: "abc", at: pinEpoch + 20, wantUntil: pinEpoch + 80},
	} {
		f.report(directory.Access, read.prompt, read.at)
		if pin, _ := f.dir.PinByID("s"); pin.Until != read.wantUntil {
			t.Errorf("read of %q: got expiry %d, want %d", read.prompt, pin.Until, read.wantUntil)
		}
	}
	turn("xyz", directory.PinOK) // The chunks that the pin leaves make room for the new ones.
}

func TestPinsLevel5_RepeatWeighsChunksThatWereNotStoredYet(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	f.level5 = true
	f.pin(f.pinRequest("ab", "s", pinEpoch+60), directory.PinOK)
	f.report(directory.Store, "ab", pinEpoch)
	f.pin(f.pinRequest("ab", "s", pinEpoch+60), directory.PinOK)
	f.restart()
	if got := f.dir.LeasedBytesByTenant()["t"]; got != 2*pinChunkBytes {
		t.Errorf("got %d leased bytes, want %d", got, 2*pinChunkBytes)
	}
}

// The size of an agent's session: 140,000 tokens on 8 ranks.
const (
	sessionChunks = 140_000 / 256
	sessionWorld  = 8
)

// sessionRequest returns the request for a session's first numChunks chunks. Sessions share no chunks.
func sessionRequest(d *directory.Directory, session, numChunks int) directory.PinRequest {
	hashes := make([]byte, 32*numChunks)
	for i := range numChunks {
		binary.LittleEndian.PutUint64(hashes[32*i:], uint64(session)<<32|uint64(i))
	}
	space := chunks.Namespace{Model: "m", Salt: fmt.Sprint(session % 100)}
	r := directory.PinRequest{
		Request: rand.Uint64(), Revision: d.PinRevision(), Level5: true, ID: fmt.Sprint("session-", session),
		Scope:  directory.PinScope{Namespace: space, World: sessionWorld},
		Prompt: directory.DigestPrompt([]int64{int64(session), int64(numChunks)}), ChunkSize: 256, Width: 32,
		Until: pinEpoch + 600, LeaseShare: 0.5,
	}
	r.Skipped = d.SkippablePinChunks(r.ID, r.Scope, hashes, r.Width)
	r.Payload.Inline = hashes[32*r.Skipped:]
	return r
}

func applyPin(tb testing.TB, r *replica, entry []byte) {
	if result, err := DecodePinResult(r.apply(entry)); err != nil || result.Status != directory.PinOK {
		tb.Fatalf("got %+v, %v; want a lease", result, err)
	}
}

// withSessions returns a replica with the leases of n sessions, and the heap bytes that they take.
func withSessions(tb testing.TB, n int) (r *replica, heapBytes float64) {
	r = newReplica()
	r.apply(EncodeBindChunkSize(256))
	before := testutil.LiveHeap()
	for session := range n {
		applyPin(tb, r, EncodePin(sessionRequest(r.plane.Directory, session, sessionChunks)))
	}
	return r, float64(testutil.LiveHeap() - before)
}

// Usage is linear in the sessions, so 250 show whether 10,000 fit. BenchmarkLeases creates them all.
func TestPinsLevel5_TenThousandSessionsFit(t *testing.T) {
	const sample, sessions = 250, 10_000
	r, _ := withSessions(t, sample)
	for _, usage := range r.plane.Directory.LimitUsage() {
		usage.Used *= sessions / sample
		if usage.IsHigh() {
			t.Errorf("%d sessions use %d of the limit %s, which is %d", sessions, usage.Used, usage.Name, usage.Max)
		}
	}
	if size := len(r.snapshot(t)); size > sample*sessionChunks*34 {
		t.Errorf("got a snapshot of %d bytes, want at most 34 per chunk", size)
	}
	if turn := EncodePin(sessionRequest(r.plane.Directory, 0, sessionChunks+2)); len(turn) > 200 {
		t.Errorf("got an entry of %d bytes for a turn of two chunks, want at most 200", len(turn))
	}
}

// BenchmarkLeases measures a turn of two chunks in one of 10,000 sessions, and reports the size of their leases.
func BenchmarkLeases(b *testing.B) {
	const sessions = 10_000
	r, heapBytes := withSessions(b, sessions)
	snapshotBytes := len(r.snapshot(b))
	var entry []byte
	for turn := 0; b.Loop(); turn++ {
		b.StopTimer()
		session, round := turn%sessions, turn/sessions
		entry = EncodePin(sessionRequest(r.plane.Directory, session, sessionChunks+2*(round+1)))
		b.StartTimer()
		applyPin(b, r, entry)
	}
	b.ReportMetric(heapBytes/(1<<20), "heap-MiB")
	b.ReportMetric(float64(snapshotBytes)/(1<<20), "snapshot-MiB")
	b.ReportMetric(float64(len(entry)), "entry-B")
}
