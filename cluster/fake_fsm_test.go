package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/registry"
)

// fakeFSM is a minimal state machine. It records the entries that start with "cmd:" and the cluster's members, and
// ignores all other entries.
type fakeFSM struct {
	onPersist func() // if set, called while a snapshot is written
	applied   fsm.Watermark

	mu      sync.Mutex
	log     []string
	term    uint64 // term of the last applied entry
	byID    map[string]registry.Member
	resumed chan struct{} // if set, ApplyBatch blocks until it is closed
}

const (
	invalidCommand = "cmd:invalid" // Check returns errInvalidCommand, so it is never proposed.
	failingCommand = "cmd:fail"    // It commits, and its result is errCommandFailed.
)

var (
	errInvalidCommand = errors.New("invalid command")
	errCommandFailed  = errors.New("command failed")
)

func (f *fakeFSM) Check(entry []byte) error {
	if string(entry) == invalidCommand {
		return errInvalidCommand
	}
	return nil
}

func (*fakeFSM) Level() int                                         { return registry.NewestLevel }
func (*fakeFSM) Since([]byte) int                                   { return registry.Level1 }
func (*fakeFSM) Replacing() (id [16]byte, received uint64, ok bool) { return id, 0, false }
func (*fakeFSM) Replaced() uint64                                   { return 0 }
func (*fakeFSM) AbortReplace()                                      {}

func (f *fakeFSM) Applied() uint64 { return f.applied.Reached() }

func (f *fakeFSM) WaitApplied(ctx context.Context, index uint64) error {
	return f.applied.Wait(ctx, index)
}

func (f *fakeFSM) Apply(log *raft.Log) any { return f.ApplyBatch([]*raft.Log{log})[0] }

// ApplyBatch applies entries. The result of a command is the number of commands recorded so far.
func (f *fakeFSM) ApplyBatch(logs []*raft.Log) []any {
	f.mu.Lock()
	resumed := f.resumed
	f.mu.Unlock()
	if resumed != nil {
		<-resumed
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	results := make([]any, len(logs))
	for i, log := range logs {
		switch {
		case log.Type != raft.LogCommand:
		case string(log.Data) == failingCommand:
			results[i] = errCommandFailed
		case bytes.HasPrefix(log.Data, []byte("cmd:")):
			f.log = append(f.log, string(log.Data))
			results[i] = len(f.log)
		default:
			f.applyMemberEntry(log.Data)
		}
	}
	last := logs[len(logs)-1]
	f.term = last.Term
	f.applied.Publish(last.Index)
	return results
}

// applyMemberEntry applies the entry if it adds or removes a member. The caller holds mu.
func (f *fakeFSM) applyMemberEntry(entry []byte) {
	decoded, err := fsm.Decode(entry)
	if err != nil {
		return
	}
	if f.byID == nil {
		f.byID = map[string]registry.Member{}
	}
	switch m := decoded.Value.(type) {
	case registry.Member:
		f.byID[m.NodeID] = m
	case fsm.RemoveMember:
		delete(f.byID, m.NodeID)
	}
}

// pause blocks ApplyBatch until resume is called.
func (f *fakeFSM) pause() (resume func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	resumed := make(chan struct{})
	f.resumed = resumed
	return func() { close(resumed) }
}

func (f *fakeFSM) lastTerm() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.term
}

func (f *fakeFSM) Members() []registry.Member {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Collect(maps.Values(f.byID))
}

func (f *fakeFSM) commands() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.log)
}

func (f *fakeFSM) has(command string) bool { return slices.Contains(f.commands(), command) }

func (f *fakeFSM) Snapshot() (raft.FSMSnapshot, error) { return f.Capture() }

func (f *fakeFSM) Capture() (fsm.Captured, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return &fakeSnapshot{f.Applied(), slices.Clone(f.log), maps.Clone(f.byID), f.onPersist}, nil
}

func (f *fakeFSM) Restore(r io.ReadCloser) error {
	var s fakeSnapshot
	if err := json.NewDecoder(r).Decode(&s); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.log, f.byID = s.Commands, s.Members
	f.applied.Publish(s.Applied)
	return nil
}

type fakeSnapshot struct {
	Applied   uint64
	Commands  []string
	Members   map[string]registry.Member
	onPersist func()
}

func (s *fakeSnapshot) Persist(sink raft.SnapshotSink) error {
	if s.onPersist != nil {
		s.onPersist()
	}
	if err := json.NewEncoder(sink).Encode(s); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}

func (*fakeSnapshot) HashContents(context.Context) statecheck.Digest { return statecheck.Digest{} }
func (*fakeSnapshot) OmitTokenIDs()                                  {}
func (*fakeSnapshot) Release()                                       {}

// wantCommands checks that f has applied exactly these commands, in this order.
func wantCommands(t testing.TB, f *fakeFSM, want ...string) {
	t.Helper()
	if got := f.commands(); !slices.Equal(got, want) {
		t.Errorf("applied commands: got %q, want %q", got, want)
	}
}

// waitCommand waits until f has applied the command.
func waitCommand(t testing.TB, f *fakeFSM, command string) {
	t.Helper()
	waitUntil(t, fmt.Sprintf("%.20s is applied", command), func() bool { return f.has(command) })
}
