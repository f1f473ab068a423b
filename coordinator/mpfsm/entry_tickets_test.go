package mpfsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

func ticketSamples() []sample {
	const id = 0x1122334455667788
	return []sample{
		{"issue-ticket", EncodeIssueTicket(id), &issueTicket{id}},
		{"ticketed", WithTicket(id, 300, EncodeQuota("tenant-a", 1<<30)),
			&ticketed{id, 300, TypeQuota, version1, &quota{"tenant-a", 1 << 30}}},
	}
}

// randomTickets mixes ticket entries into a random log.
type randomTickets struct{ issued uint64 }

// next returns an entry that issues a ticket, or else the given entry with one of the recent tickets.
func (r *randomTickets) next(rnd *rand.Rand, entry []byte) []byte {
	if !NeedsTicket(entry) || r.issued == 0 {
		r.issued++
		return EncodeIssueTicket(r.issued - 1)
	}
	number := r.issued - 1 - rnd.Uint64N(min(r.issued, 4))
	return WithTicket(number, number, entry)
}

// begin issues a ticket and returns the ticketed entry without applying it.
func (r *replica) begin(t *testing.T, entry []byte) []byte {
	t.Helper()
	id := r.index
	number, err := DecodeTicketNumber(r.apply(EncodeIssueTicket(id)))
	if err != nil {
		t.Fatal(err)
	}
	return WithTicket(id, number, entry)
}

// finish applies a ticketed entry that must succeed, and returns the inner result.
func (r *replica) finish(t *testing.T, entry []byte) any {
	t.Helper()
	inner, err := UnwrapTicketed(r.apply(entry))
	if err != nil {
		t.Fatal(err)
	}
	return inner
}

func TestTicket_Golden(t *testing.T) {
	level3 := fsm.New(fsm.Options{Planes: []fsm.Plane{Plane{&directory.Directory{}}}})
	(&replica{FSM: level3}).apply(fsm.EncodeRaiseLevel(registry.Level3))
	for _, s := range ticketSamples() {
		golden(t, s.name+".v3", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: decoded as %+v, %v, want %+v", s.name, got, err, s.want)
		}
		if level3.Check(s.entry) == nil {
			t.Errorf("%s is accepted at format level 3", s.name)
		}
	}
	r := newReplica()
	r.finish(t, r.begin(t, EncodeQuota("tenant-a", 1<<30)))
	r.begin(t, EncodeDefaultQuota(1))
	state := r.plane.Capture()
	defer state.Release()
	golden(t, "tickets.v3", slices.Concat(slices.Collect(cloned(state.Parts()))...))
}

// The older write is delayed, so its first attempt reaches the log after the newer write, or before it.
func TestTicket_NewerWriteWinsInEitherOrder(t *testing.T) {
	const server = "mp-node-1"
	onDisk := sampleBatches()[1]
	onDisk.Tier, onDisk.Backend = chunks.L2, "fs"
	visible := func(r *replica) string {
		d := r.plane.Directory
		s, _ := d.Server(server)
		return fmt.Sprintf("quota %d, chunk size %d, server address %q", d.EffectiveQuota("a"), d.ChunkSize(), s.IP)
	}
	for name, c := range map[string]struct{ older, newer []byte }{
		"quota":                        {EncodeQuota("a", 0), EncodeQuota("a", 100)},
		"quota after a removal":        {EncodeQuota("a", 0), EncodeQuota("a", directory.NoQuota)},
		"removal after a quota":        {EncodeQuota("a", directory.NoQuota), EncodeQuota("a", 100)},
		"default quota":                {EncodeDefaultQuota(0), EncodeDefaultQuota(100)},
		"default quota after no limit": {EncodeDefaultQuota(0), EncodeDefaultQuota(directory.NoQuota)},
		"chunk size":                   {EncodeChangeChunkSize(512, true), EncodeChangeChunkSize(128, true)},
		"chunk size after a revert":    {EncodeChangeChunkSize(512, true), EncodeChangeChunkSize(256, true)},
		// The older write has the later time, as if its replica's clock were ahead.
		"registration":                     {registerAt(2, 900), registerAt(3, 20)},
		"registration after a removal":     {registerAt(2, 900), EncodeDeregister(server, 0, 20)},
		"deregistration after registering": {EncodeDeregister(server, 0, 900), registerAt(3, 20)},
		"forget after registering":         {EncodeForget(server, 900), registerAt(3, 20)},
	} {
		setUp := func() *replica {
			r := newReplica()
			r.apply(EncodeBindChunkSize(256))
			r.apply(registerAt(1, 10))
			r.apply(oldEvents(0, []directory.Batch{onDisk}))
			return r
		}
		want := setUp()
		want.apply(c.newer)
		for _, order := range [][]int{{1, 0}, {0, 1}, {0, 1, 0}, {1, 0, 1, 0}} {
			r := setUp()
			entries := [][]byte{r.begin(t, c.older), r.begin(t, c.newer)}
			for _, i := range order {
				r.finish(t, entries[i])
			}
			if got := visible(r); got != visible(want) {
				t.Errorf("%s, order %v: got %s, want %s", name, order, got, visible(want))
			}
			got, wantKeys := r.plane.Directory.Chunks().Keys(), want.plane.Directory.Chunks().Keys()
			if order[0] == 1 && got != wantKeys {
				t.Errorf("%s, order %v: got %d keys, want %d", name, order, got, wantKeys)
			}
		}
	}
}

func TestTicket_UnrelatedAndRejectedWritesSupersedeNothing(t *testing.T) {
	r := newReplica()
	d := r.plane.Directory
	r.apply(EncodeBindChunkSize(256))
	r.apply(registerAt(1, 10))
	older := [][]byte{
		r.begin(t, EncodeQuota("", 7)), r.begin(t, EncodeChangeChunkSize(512, true)), r.begin(t, registerAt(2, 20)),
	}
	for _, newer := range [][]byte{
		EncodeQuota("other", 1), EncodeDefaultQuota(1),
		EncodeChangeChunkSize(128, false), EncodeChangeChunkSize(256, false),
		EncodeRegister(directory.Registration{ID: "mp-node-1", RegistrationID: 3}, 64),
		EncodeDeregister("mp-node-1", 99, 30),
	} {
		r.finish(t, r.begin(t, newer))
	}
	for _, entry := range older {
		r.finish(t, entry)
	}
	if s, _ := d.Server("mp-node-1"); d.EffectiveQuota("") != 7 || d.ChunkSize() != 512 || s.RegistrationID != 2 {
		t.Errorf("got quota %d, chunk size %d, registration %d, want 7, 512, 2",
			d.EffectiveQuota(""), d.ChunkSize(), s.RegistrationID)
	}
}

func TestTicket_DuplicateReturnsFirstResultAfterSnapshot(t *testing.T) {
	r := newReplica()
	r.apply(EncodeQuota("a", 1))
	removal := r.begin(t, EncodeQuota("a", directory.NoQuota))
	r.finish(t, removal)
	restored := newReplica()
	if err := restored.Restore(io.NopCloser(bytes.NewReader(r.snapshot(t)))); err != nil {
		t.Fatal(err)
	}
	restored.index = r.index
	if existed, err := DecodeQuota(restored.finish(t, removal)); !existed || err != nil {
		t.Errorf("duplicate of a removal: got existed %t, %v, want true", existed, err)
	}
}

func TestTicket_InvalidatedWriteChangesNothing(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile func(r *replica)
		want      error
	}{
		"expired": {func(r *replica) {
			for i := range uint64(directory.MaxTickets) {
				r.plane.Directory.IssueTicket(1000 + i)
			}
		}, ErrTicketExpired},
		"restored": {func(r *replica) {
			r.plane.Doubt(registry.NewestLevel)
			r.plane.Directory.IssueTicket(1000) // reuses the number
		}, ErrTicketExpired},
		"first engine attached": {func(r *replica) { r.apply(EncodeBindChunkSize(256)) }, ErrWriteConflict},
	} {
		r := newReplica()
		delayed := r.begin(t, EncodeChangeChunkSize(512, true))
		c.meanwhile(r)
		_, err := UnwrapTicketed(r.apply(delayed))
		if size := r.plane.Directory.ChunkSize(); !errors.Is(err, c.want) || size == 512 {
			t.Errorf("%s: got %v and chunk size %d, want %v and no change", name, err, size, c.want)
		}
	}
}

func TestTicket_WriteFromLevel3DoesNotUndoTicketedWrite(t *testing.T) {
	r := newReplica()
	r.finish(t, r.begin(t, EncodeQuota("a", 100)))
	before := r.digest()
	if got := r.apply(WithIdempotencyKey(1, EncodeQuota("a", 0))); !TicketRequired(got) || r.digest() != before {
		t.Errorf("got result %v and quota %d, want a rejection and 100", got, r.plane.Directory.EffectiveQuota("a"))
	}
}
