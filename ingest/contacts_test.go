package ingest

import (
	"context"
	"reflect"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// TestContacts_IgnoreOverlongNames tests that no message records a last-seen time for a name that is too long to
// register.
func TestContacts_IgnoreOverlongNames(t *testing.T) {
	ts := startServer(t, nil)
	long := strings.Repeat("x", fsm.MaxName+1)
	d := ts.dialReply()
	d.call(&lmcache.BatchedP2PLookupMsg{InstanceID: long, WorkerID: 1})
	d.call(&lmcache.FullSyncStatusMsg{InstanceID: long, WorkerID: 1})
	d.call(heartbeatMsg(long))
	d.call(registerMsg(long))
	ts.dialPull().send(admitMsg(long, "L", 0, 1))
	eventually(t, "the events are refused", func() bool { return ts.server.Stats().BadFrames[reasonTooLong] == 3 })
	if heard := ts.server.TakeLastSeen(context.Background()); len(heard) != 0 {
		t.Errorf("got %d contacts, want 0", len(heard))
	}
}

// TestContacts_UnregisteredNamesAreDroppedFirst tests that a table full of unregistered names still accepts the
// last-seen time of a registered worker.
//
//test:race nightly
func TestContacts_UnregisteredNamesAreDroppedFirst(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	ts.server.TakeLastSeen(t.Context())
	for i := range int64(leaderrpc.MaxKeys) {
		ts.server.recordContact(registry.WorkerRef{Instance: "unregistered", Worker: i}, 1, false)
	}
	ts.server.recordContact(workerRef("i"), 2, true)
	heard := ts.server.TakeLastSeen(context.Background())
	if len(heard) != 1 || heard[0] != (registry.LastSeen{WorkerRef: workerRef("i"), Any: 2, Heartbeat: 2}) {
		t.Errorf("got %d contacts, want only that of worker i", len(heard))
	}
}

// TestContacts_KeepLatestTimes tests that merging contacts keeps each worker's latest times, and that TakeLastSeen
// clears them.
func TestContacts_KeepLatestTimes(t *testing.T) {
	s := New(Options{})
	s.recordContact(workerRef("b"), 10, true)
	s.recordContact(workerRef("b"), 12, false)
	s.recordContact(workerRef("a"), 11, false)
	s.PutBackLastSeen([]registry.LastSeen{{WorkerRef: workerRef("b"), Any: 5, Heartbeat: 11}})
	want := []registry.LastSeen{{WorkerRef: workerRef("a"), Any: 11},
		{WorkerRef: workerRef("b"), Any: 12, Heartbeat: 11}}
	if got := s.TakeLastSeen(t.Context()); !reflect.DeepEqual(got, want) {
		t.Errorf("TakeHeard() = %v, want %v", got, want)
	}
	if got := s.TakeLastSeen(t.Context()); len(got) != 0 {
		t.Errorf("second TakeHeard() = %v, want none", got)
	}
}
