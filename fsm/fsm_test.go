package fsm

import (
	"bytes"
	"context"
	"errors"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/registry"
)

// TestFSM_WorkerBatch tests that a batch's records are applied in order with one result each, and that a duplicate
// batch only advances the applied index.
func TestFSM_WorkerBatch(t *testing.T) {
	f, fatal := newFSM(t)
	entry := encodeBatch(WorkerBatch{Session: sampleSession, Number: 1, At: sampleAt + 50, Records: sampleRecords()})
	got, ok := f.Apply(command(5, entry)).(BatchResult)
	if !ok || got.Duplicate || len(got.Records) != len(sampleRecords()) {
		t.Fatalf("Apply() = %+v, want one result per record", got)
	}
	const opsAfterGap, syncStart, syncEnd, deregistration = 3, 5, 7, 8 // positions in sampleRecords
	if !got.Records[opsAfterGap].Ops.Gap || !got.Records[syncStart].SyncStart.Accepted ||
		!got.Records[syncEnd].Sync.Complete || !got.Records[deregistration].Deregistered {
		t.Errorf("results = %+v, want a gap, an accepted and completed sync, and a deregistration", got.Records)
	}
	reg := f.Registry()
	if h := reg.Holders(3); !reflect.DeepEqual(h, []registry.StreamRef{streamA}) {
		t.Errorf("Holders(3) = %v, want %v", h, streamA)
	}
	if h := reg.Holders(2); len(h) != 0 {
		t.Errorf("Holders(2) = %v, want none", h)
	}
	if _, ok := reg.Worker(workerB); ok {
		t.Error("worker B is registered, want it removed")
	}
	digest := reg.Digest()
	for _, again := range []uint64{6, 7} {
		if got := f.Apply(command(again, entry)).(BatchResult); !got.Duplicate || got.Records != nil {
			t.Errorf("Apply(duplicate) = %+v, want Duplicate and no records", got)
		}
	}
	if reg.Digest() != digest || f.Applied() != 7 {
		t.Errorf("after duplicates: got digest %v at index %d, want %v at 7", reg.Digest(), f.Applied(), digest)
	}
	// The sample has six admits and evicts, and two keys in its full sync.
	if s := f.Stats(); s.Entries != 3 || s.Duplicates != 2 || s.Operations != 8 {
		t.Errorf("Stats() = %+v, want 3 entries, 2 duplicates and 8 operations", s)
	}
	if len(*fatal) != 0 {
		t.Errorf("fatal errors = %v, want none", *fatal)
	}
}

// emptyEntry returns an entry of version 1 without a body.
func emptyEntry(t Type) []byte { return seal([]byte{byte(t), 1, planeInProcess, keyWidth}) }

// TestFSM_Results tests that Apply returns the registry's result for each type of entry, and that an error result does
// not stop the FSM.
func TestFSM_Results(t *testing.T) {
	f, _ := newFSM(t)
	create := registry.EventCreate{ID: "e1", Kind: registry.CommandPin, Term: 1, At: sampleAt}
	isNil := func(v any) bool { return v == nil }
	isErr := func(v any) bool {
		_, ok := v.(error)
		return ok
	}
	interruptsNone := func(v any) bool {
		ids, ok := v.([]string)
		return ok && len(ids) == 0
	}
	interruptsE1 := func(v any) bool { return reflect.DeepEqual(v, []string{"e1"}) }
	createsE1 := func(v any) bool { return v.(registry.EventCreateResult).Event.ID == "e1" }
	findsExisting := func(v any) bool { return v.(registry.EventCreateResult).Existing }
	beginTerm := func(term uint64) []byte {
		return EncodeTermBegin(registry.TermBegin{Term: term, Node: "n", At: sampleAt})
	}
	const ignorableType = 200
	for i, step := range []struct {
		want  string
		entry []byte
		ok    func(any) bool
	}{
		{"no interrupted events", beginTerm(1), interruptsNone},
		{"the new event", EncodeCreateEvent(create), createsE1},
		{"the existing event", EncodeCreateEvent(create), findsExisting},
		{"nil", EncodeRunEvent(registry.EventRun{ID: "e1", Term: 1, At: sampleAt}), isNil},
		{"an error for an unknown event", EncodeRunEvent(registry.EventRun{ID: "e9", Term: 1}), isErr},
		{"e1 interrupted", beginTerm(2), interruptsE1},
		{"an error for an interrupted event",
			EncodeFinishEvent(registry.EventFinish{ID: "e1", Term: 1, State: registry.EventDone}), isErr},
		{"nil", EncodeLivenessReport(registry.LivenessReport{At: sampleAt}), isNil},
		{"nil", EncodeSetMember(registry.Member{NodeID: "n"}), isNil},
		{"nil", EncodeRemoveMember("n"), isNil},
		{"nil for an ignorable type", emptyEntry(ignorableType), isNil},
	} {
		if got := f.Apply(command(uint64(i)+1, step.entry)); !step.ok(got) {
			t.Errorf("entry %d: Apply() = %T %+v, want %s", i+1, got, got, step.want)
		}
	}
	if s := f.Stats(); s.Ignored != 1 || s.Stopped {
		t.Errorf("Stats() = %+v, want 1 ignored entry and not stopped", s)
	}
}

// TestFSM_ConfigurationEntries tests that Raft's own configuration entries advance the applied index without being
// decoded.
func TestFSM_ConfigurationEntries(t *testing.T) {
	f, fatal := newFSM(t)
	conf := raft.EncodeConfiguration(raft.Configuration{Servers: []raft.Server{{ID: "n", Address: "a"}}})
	results := f.ApplyBatch([]*raft.Log{
		{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: conf},
		command(3, EncodeSetMember(registry.Member{NodeID: "n"})),
		{Index: 4, Term: 2, Type: raft.LogConfiguration, Data: conf},
	})
	if len(results) != 3 || f.Applied() != 4 || len(f.Registry().Members()) != 1 || len(*fatal) != 0 {
		t.Errorf("got results %v, index %d, members %v and fatal errors %v, want 3 results, 4, one and none",
			results, f.Applied(), f.Registry().Members(), *fatal)
	}
}

// TestFSM_WaitApplied tests that WaitApplied returns when its index is applied or its context is canceled.
func TestFSM_WaitApplied(t *testing.T) {
	f, _ := newFSM(t)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- f.WaitApplied(ctx, 2) }()
	f.Apply(command(1, EncodeRemoveMember("n")))
	f.Apply(command(2, EncodeRemoveMember("n")))
	if err := <-done; err != nil {
		t.Errorf("WaitApplied(2) = %v, want nil", err)
	}
	go func() { done <- f.WaitApplied(ctx, 3) }()
	cancel()
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Errorf("WaitApplied(3) = %v, want context.Canceled", err)
	}
}

// TestFSM_StopsAtInvalidEntry tests that the FSM stops permanently at an entry that it cannot decode. It applies no
// part of that entry, and fails all later calls with an error that tells the operator what to do.
func TestFSM_StopsAtInvalidEntry(t *testing.T) {
	member := EncodeSetMember(registry.Member{NodeID: "n"})
	corrupt := bytes.Clone(member)
	corrupt[7] ^= 4
	// Only the last record is truncated, but the others must not be applied either.
	truncated := encodeBatch(WorkerBatch{Session: sampleSession, Number: 1, At: sampleAt, Records: sampleRecords()})
	truncated = reseal(truncated, func(b []byte) []byte { return b[:len(b)-1] })
	for _, tt := range []struct {
		name  string
		entry []byte
		want  []string
	}{
		{"newer type", emptyEntry(70),
			[]string{"log entry 11 (type 70, version 1)", "does not know plane 0", "upgrade this replica"}},
		{"newer version", withByte(member, versionOffset, 3),
			[]string{"log entry 11 (type 7, version 3)", "set member up to version 2", "upgrade this replica"}},
		{"before the first release", withByte(member, versionOffset, 1),
			[]string{"log entry 11 (type 7, version 1)", "set member from version 2 on",
				"start with an empty data directory"}},
		{"wrong checksum", corrupt,
			[]string{"log entry 11 (type 7, version 2)", "checksum", "wipe its data directory", "rejoin", "restore"}},
		{"truncated, with a valid checksum", truncated, []string{"log entry 11 (type 1, version 1)", "number cut off"}},
		{"not an entry", []byte("hello"), []string{"5 bytes"}},
		{"empty", nil, []string{"0 bytes"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f, fatal := newFSM(t)
			f.Apply(command(9, EncodeSetMember(registry.Member{NodeID: "before"})))
			digest := f.Registry().Digest()
			waiter := make(chan error)
			go func() { waiter <- f.WaitApplied(t.Context(), 12) }()

			results := f.ApplyBatch([]*raft.Log{
				command(10, EncodeRemoveMember("nobody")),
				command(11, tt.entry),
				command(12, member),
				{Index: 13, Type: raft.LogConfiguration},
			})
			var refused *RejectedError
			for i, want := range []bool{false, true, true, true} {
				err, _ := results[i].(error)
				if errors.As(err, &refused) != want {
					t.Errorf("result %d = %v, want RefusedError = %t", i, results[i], want)
				}
			}
			for _, text := range tt.want {
				if !strings.Contains(refused.Error(), text) {
					t.Errorf("error = %q, want it to contain %q", refused, text)
				}
			}
			if refused.Index != 11 || f.Applied() != 10 || f.Registry().Digest() != digest || !f.Stats().Stopped {
				t.Errorf("got an error at index %d with %d applied, want a stop at 11 with the state of 10",
					refused.Index, f.Applied())
			}
			if err := <-waiter; err != error(refused) {
				t.Errorf("WaitApplied(12) = %v, want %v", err, refused)
			}
			if err := f.WaitApplied(t.Context(), 10); err != nil {
				t.Errorf("WaitApplied(10) = %v, want nil", err)
			}
			if again := f.Apply(command(14, member)); again != any(refused) {
				t.Errorf("Apply(14) = %v, want %v", again, refused)
			}
			if _, err := f.Snapshot(); !errors.Is(err, error(refused)) {
				t.Errorf("Snapshot() = %v, want %v", err, refused)
			}
			if err := f.Restore(nil); !errors.Is(err, error(refused)) {
				t.Errorf("Restore() = %v, want %v", err, refused)
			}
			if len(*fatal) != 1 || (*fatal)[0] != error(refused) {
				t.Errorf("fatal errors = %v, want only %v", *fatal, refused)
			}
			if f.Applied() != 10 || f.Registry().Digest() != digest || len(f.Registry().Members()) != 1 {
				t.Errorf("got digest %v at index %d, want %v at 10", f.Registry().Digest(), f.Applied(), digest)
			}
		})
	}
}

// TestFSM_SweepsIncrementally tests that a removed worker's index entries are swept by the following log entries, not
// all at once.
func TestFSM_SweepsIncrementally(t *testing.T) {
	f, _ := newFSM(t)
	b := NewBatch(sampleSession)
	b.Register(registry.Registration{WorkerRef: workerA, At: sampleAt})
	b.Ops(registry.Ops{Stream: streamA, Keys: randomKeys(1, 10_000), At: sampleAt})
	f.Apply(command(1, b.Encode(1, sampleAt)))
	b.Reset()
	b.Deregister(workerA, sampleAt)
	f.Apply(command(2, b.Encode(2, sampleAt)))
	first := f.Registry().Totals().DeadSlots
	for i := range uint64(10) {
		f.Apply(command(3+i, EncodeRemoveMember("n")))
	}
	if last := f.Registry().Totals().DeadSlots; first == 0 || last != 0 {
		t.Errorf("got %d dead entries when the worker left, %d after ten entries, want some and none", first, last)
	}
}

// TestFSM_StopsAtPanic tests that a panic in Apply stops the FSM, and is logged with its stack.
func TestFSM_StopsAtPanic(t *testing.T) {
	var logged bytes.Buffer
	var fatal error
	f := New(Options{Logger: hclog.New(&hclog.LoggerOptions{Output: &logged}),
		OnFatal: func(err error) { fatal = err }})
	f.registry.Store(nil) // causes a nil dereference
	result := f.Apply(command(3, EncodeRemoveMember("n")))
	var refused *RejectedError
	if !errors.As(fatal, &refused) || result != any(refused) || refused.Index != 3 || refused.Type != TypeRemoveMember {
		t.Fatalf("got fatal error %v and result %v, want the same RefusedError for entry 3", fatal, result)
	}
	if !strings.Contains(refused.Error(), "bug: panic") || !strings.Contains(logged.String(), "fsm.(*FSM).apply") {
		t.Errorf("got error %q and log %q, want a reported panic and its stack", refused, logged.String())
	}
}

// TestFSM_DoesNotRetainEntryBytes tests that the state does not alias the bytes of an entry, which Raft owns.
func TestFSM_DoesNotRetainEntryBytes(t *testing.T) {
	a, _ := newFSM(t)
	b, _ := newFSM(t)
	for _, log := range generateLog(3, 300) {
		a.Apply(log)
		scratch := *log
		scratch.Data = bytes.Clone(log.Data)
		b.Apply(&scratch)
		for i := range scratch.Data {
			scratch.Data[i] = 0xdb
		}
	}
	if got, want := b.Registry().Digest(), a.Registry().Digest(); got != want {
		t.Errorf("digest after overwriting the entries = %v, want %v", got, want)
	}
	if got, want := b.Registry().Workers(""), a.Registry().Workers(""); !reflect.DeepEqual(got, want) || len(got) == 0 {
		t.Errorf("workers = %v, want %v (not empty)", got, want)
	}
}

// TestFSM_DigestMatchesIndex tests that Digest returns a matching index and digest while entries are being applied.
func TestFSM_DigestMatchesIndex(t *testing.T) {
	const entries, batch = 2000, 8
	logs := make([]*raft.Log, entries)
	want := make([]registry.Digest, entries+1) // by index
	sequential, _ := newFSM(t)
	want[0] = sequential.Registry().Digest()
	for i := range logs {
		logs[i] = command(uint64(i+1), EncodeSetMember(registry.Member{NodeID: "n", URL: strconv.Itoa(i)}))
		sequential.Apply(logs[i])
		want[i+1] = sequential.Registry().Digest()
	}

	f, _ := newFSM(t)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for part := range slices.Chunk(logs, batch) {
			f.ApplyBatch(part)
		}
	}()
	for applying := true; applying; {
		select {
		case <-done:
			applying = false
		default:
		}
		if index, got := f.Digest(); got != want[index] {
			t.Fatalf("digest at index %d = %v, want %v", index, got, want[index])
		}
	}
	if index, _ := f.Digest(); index != entries {
		t.Errorf("final index = %d, want %d", index, entries)
	}
}
