package ingest

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

const sec registry.Micros = 1_000_000

// workerInfo returns a live worker with the times of its registration and of its last message.
func workerInfo(instance string, registered, seen registry.Micros) registry.WorkerInfo {
	return registry.WorkerInfo{WorkerRef: workerRef(instance), Registered: registered, LastSeen: seen,
		LastHeartbeat: registered, Liveness: registry.Alive}
}

// lastSeen returns a contact with the times of a worker's last message and of its last heartbeat, which is 0 for none.
func lastSeen(instance string, seen, heartbeat registry.Micros) registry.LastSeen {
	return registry.LastSeen{WorkerRef: workerRef(instance), Any: seen, Heartbeat: heartbeat}
}

// TestBuildReport tests that the leader builds a liveness report only when one is needed, and that it lists the right
// workers as seen and as expired. SuspectAfter is 60 s unless a case sets it.
func TestBuildReport(t *testing.T) {
	heartbeating := func(w registry.WorkerInfo) registry.WorkerInfo { w.Beats = true; return w }
	suspect := func(w registry.WorkerInfo) registry.WorkerInfo { w.Liveness = registry.Suspect; return w }
	type workers = []registry.WorkerInfo
	for _, tt := range []struct {
		name           string
		in             reportInputs
		wantSeen       []registry.LastSeen
		wantExpired    []registry.WorkerRef
		wantNoReport   bool
		wantNoSuspects bool // the report disables suspicion
	}{
		{name: "no contacts and no expiry", wantNoReport: true,
			in: reportInputs{Now: 1000 * sec, Workers: workers{workerInfo("a", 0, 0)}}},
		{name: "contacts are sorted",
			in: reportInputs{Now: 100 * sec, Workers: workers{workerInfo("b", 0, 0), workerInfo("a", 0, 0)},
				LastSeen: []registry.LastSeen{lastSeen("b", 99*sec, 0), lastSeen("a", 98*sec, 97*sec)}},
			wantSeen: []registry.LastSeen{lastSeen("a", 98*sec, 97*sec), lastSeen("b", 99*sec, 0)}},
		{name: "unregistered workers are omitted", wantNoReport: true,
			in: reportInputs{Now: 100 * sec, Workers: workers{workerInfo("a", 0, 0)},
				LastSeen: []registry.LastSeen{lastSeen("stranger", 99*sec, 99*sec)}}},
		{name: "no expiry without a timeout", wantNoReport: true,
			in: reportInputs{Now: 1e9 * sec, Workers: workers{workerInfo("a", 0, 0)}}},
		{name: "silent for longer than the timeout",
			in: reportInputs{Now: 400 * sec, Timeout: 300 * sec,
				Workers: workers{heartbeating(workerInfo("a", 0, 99*sec))}},
			wantExpired: []registry.WorkerRef{workerRef("a")}},
		{name: "silent for exactly the timeout", wantNoReport: true,
			in: reportInputs{Now: 400 * sec, Timeout: 300 * sec,
				Workers: workers{suspect(heartbeating(workerInfo("a", 0, 100*sec)))}}},
		{name: "any message prevents expiry",
			in: reportInputs{Now: 400 * sec, Timeout: 300 * sec, Workers: workers{heartbeating(workerInfo("a", 0, 0))},
				LastSeen: []registry.LastSeen{lastSeen("a", 399*sec, 0)}},
			wantSeen: []registry.LastSeen{lastSeen("a", 399*sec, 0)}},
		{name: "an old contact does not prevent expiry",
			in: reportInputs{Now: 400 * sec, Timeout: 300 * sec, Workers: workers{heartbeating(workerInfo("a", 0, 0))},
				LastSeen: []registry.LastSeen{lastSeen("a", 50*sec, 0)}},
			wantSeen:    []registry.LastSeen{lastSeen("a", 50*sec, 0)},
			wantExpired: []registry.WorkerRef{workerRef("a")}},
		{name: "the timeout starts at the registration",
			in: reportInputs{Now: 400 * sec, Timeout: 300 * sec,
				Workers: workers{heartbeating(workerInfo("new", 200*sec, 0)),
					heartbeating(workerInfo("old", 50*sec, 0))}},
			wantExpired: []registry.WorkerRef{workerRef("old")}},
		{name: "a new term restarts the timeout", wantNoReport: true,
			in: reportInputs{Now: 1000 * sec, Since: 800 * sec, Timeout: 300 * sec,
				Workers: workers{suspect(heartbeating(workerInfo("a", 0, 0)))}}},
		{name: "the restarted timeout expires",
			in: reportInputs{Now: 1101 * sec, Since: 800 * sec, Timeout: 300 * sec,
				Workers: workers{heartbeating(workerInfo("a", 0, 0))}},
			wantExpired: []registry.WorkerRef{workerRef("a")}},
		{name: "expired workers are sorted",
			in: reportInputs{Now: 1000 * sec, Timeout: 300 * sec,
				Workers: workers{heartbeating(workerInfo("b", 0, 0)), heartbeating(workerInfo("a", 0, 0))}},
			wantExpired: []registry.WorkerRef{workerRef("a"), workerRef("b")}},
		{name: "silence alone is not enough", wantNoReport: true,
			in: reportInputs{Now: 1e6 * sec, Timeout: 300 * sec, Gone: map[registry.WorkerRef]bool{},
				Workers: workers{workerInfo("a", 0, 99*sec), suspect(heartbeating(workerInfo("b", 0, 0)))}}},
		{name: "a worker without heartbeats expires if probes fail",
			in: reportInputs{Now: 1e6 * sec, Timeout: 300 * sec, Workers: workers{workerInfo("a", 0, 99*sec)},
				Gone: map[registry.WorkerRef]bool{workerRef("a"): true}},
			wantExpired: []registry.WorkerRef{workerRef("a")}},
		{name: "a running sync or an unconfirmed move needs a report",
			in: reportInputs{Now: 1000 * sec, Waits: true, Workers: workers{workerInfo("a", 0, 0)}}},
		{name: "a worker that becomes suspect needs a report",
			in: reportInputs{Now: 100 * sec, Workers: workers{heartbeating(workerInfo("a", 0, 39*sec))}}},
		{name: "silent for exactly SuspectAfter", wantNoReport: true, in: reportInputs{Now: 100 * sec,
			Workers: workers{heartbeating(workerInfo("a", 0, 40*sec))}}},
		{name: "already suspect", wantNoReport: true,
			in: reportInputs{Now: 100 * sec, Workers: workers{suspect(heartbeating(workerInfo("a", 0, 0)))}}},
		{name: "a worker without heartbeats is never suspect", wantNoReport: true,
			in: reportInputs{Now: 100 * sec, Workers: workers{workerInfo("a", 0, 0)}}},
		{name: "custom SuspectAfter",
			in: reportInputs{Now: 100 * sec, SuspectAfter: 10 * sec,
				Workers: workers{heartbeating(workerInfo("a", 0, 89*sec))}}},
		{name: "no suspects early in a term", wantNoReport: true, wantNoSuspects: true,
			in: reportInputs{Now: 1000 * sec, Since: 940 * sec, Workers: workers{heartbeating(workerInfo("a", 0, 0))}}},
		{name: "no suspects early in a term, with other contacts", wantNoSuspects: true,
			in: reportInputs{Now: 1000 * sec, Since: 940 * sec, Workers: workers{heartbeating(workerInfo("a", 0, 0)),
				workerInfo("b", 0, 0)}, LastSeen: []registry.LastSeen{lastSeen("b", 999*sec, 0)}},
			wantSeen: []registry.LastSeen{lastSeen("b", 999*sec, 0)}},
		{name: "suspect later in the term",
			in: reportInputs{Now: 1001 * sec, Since: 940 * sec, Workers: workers{heartbeating(workerInfo("a", 0, 0))}}},
		{name: "a negative SuspectAfter disables suspicion", wantNoReport: true,
			in: reportInputs{Now: 1e6 * sec, SuspectAfter: -1, Workers: workers{heartbeating(workerInfo("a", 0, 0))}}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if tt.in.Gone == nil { // Unless a case says otherwise, the probes of all workers have failed.
				tt.in.Gone = map[registry.WorkerRef]bool{}
				for _, w := range tt.in.Workers {
					tt.in.Gone[w.WorkerRef] = true
				}
			}
			report, ok := tt.in.buildReport()
			if ok == tt.wantNoReport {
				t.Fatalf("report needed = %t, want %t", ok, !tt.wantNoReport)
			}
			if !reflect.DeepEqual(report.LastSeen, tt.wantSeen) || !reflect.DeepEqual(report.Expired, tt.wantExpired) {
				t.Errorf("Heard = %v, Expired = %v, want %v and %v",
					report.LastSeen, report.Expired, tt.wantSeen, tt.wantExpired)
			}
			suspectAfter := tt.in.SuspectAfter
			if tt.wantNoSuspects {
				suspectAfter = -1
			}
			if report.At != tt.in.Now || report.SuspectAfter != suspectAfter ||
				report.SyncTimeout != tt.in.SyncTimeout {
				t.Errorf("report = %+v, want At %d, SuspectAfter %d and SyncTimeout %d",
					report, tt.in.Now, suspectAfter, tt.in.SyncTimeout)
			}
		})
	}
}

// newLivenessFixture returns a log in which worker i is registered, and a Server without sockets.
func newLivenessFixture(t *testing.T) (*memlog.Log, *Server) {
	log := memlog.New()
	b := fsm.NewBatch(newSession())
	registerRecord(b)
	_, err := log.Propose(context.Background(), b.Encode(1, 1))
	testutil.Must(t, err)
	return log, New(Options{Submitter: log, State: log})
}

// runLivenessTask runs the task until the test ends, with a worker timeout of 5 s. It needs a synctest bubble.
func runLivenessTask(t *testing.T, log *memlog.Log, server *Server, now func() time.Time) {
	task := LivenessTask(LivenessOptions{
		Log: log, State: log, PutBack: server.PutBackLastSeen,
		TakeLastSeen: server.TakeLastSeen, Expired: server.CountExpired, Probe: portsRefuse,
		Interval: time.Second, HealthCheckInterval: time.Hour, WorkerTimeout: 5 * time.Second, Now: now,
	})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- task.Run(ctx, 1) }() // ends with ctx
	t.Cleanup(func() {
		cancel()
		testutil.Must(t, <-ended)
	})
}

// TestLivenessTask_RecordsHeartbeatsAndExpiresWorkers tests that the task commits a worker's heartbeat, and later
// expires the silent worker with a single entry.
func TestLivenessTask_RecordsHeartbeatsAndExpiresWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, server := newLivenessFixture(t)
		runLivenessTask(t, log, server, time.Now)
		at := micros(time.Now())
		server.recordContact(workerRef("i"), at, true)
		time.Sleep(1500 * time.Millisecond)
		if w, _ := log.Registry().Worker(workerRef("i")); w.LastHeartbeat != at || w.LastSeen != at {
			t.Errorf("LastHeartbeat = %d, LastHeard = %d, want both %d", w.LastHeartbeat, w.LastSeen, at)
		}
		entries := log.Len()
		time.Sleep(7 * time.Second) // The last probe takes another interval.
		if _, known := log.Registry().Worker(workerRef("i")); known {
			t.Error("the worker is registered after its timeout, want it expired")
		}
		if n := log.Len() - entries; n != 1 {
			t.Errorf("got %d entries, want 1", n)
		}
		if got := server.Stats().ExpiredWorkers; got != 1 {
			t.Errorf("ExpiredWorkers = %d, want 1", got)
		}
	})
}

// TestLivenessTask_IgnoresOwnPause tests that a pause of the leader, or a forward jump of its clock, does not count
// toward a worker's timeout.
func TestLivenessTask_IgnoresOwnPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, server := newLivenessFixture(t)
		var ahead atomic.Int64
		runLivenessTask(t, log, server, func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) })
		server.recordContact(workerRef("i"), micros(time.Now()), true)
		time.Sleep(1500 * time.Millisecond)
		ahead.Store(int64(time.Hour))
		time.Sleep(4500 * time.Millisecond)
		if _, known := log.Registry().Worker(workerRef("i")); !known {
			t.Error("the worker expired 4.5 s after the pause, want it registered for 5 s")
		}
		time.Sleep(4 * time.Second)
		if _, known := log.Registry().Worker(workerRef("i")); known {
			t.Error("the worker is registered 8.5 s after the pause, want it expired")
		}
	})
}

// TestLivenessTask_ExpiresOperationsInIdleFleet tests that a finished operation is dropped after a day even if no
// worker sends anything, at the cost of one report per minute.
func TestLivenessTask_ExpiresOperationsInIdleFleet(t *testing.T) {
	const day = 24 * 3600 * sec
	log, server := newLivenessFixture(t)
	for _, entry := range [][]byte{
		fsm.EncodeTermBegin(registry.TermBegin{Term: 1, At: day}),
		fsm.EncodeCreateEvent(registry.EventCreate{ID: "e", Kind: registry.CommandClear, Term: 1, At: day}),
		fsm.EncodeFinishEvent(registry.EventFinish{ID: "e", State: registry.EventDone, Term: 1, At: day}),
	} {
		_, err := log.Propose(t.Context(), entry)
		testutil.Must(t, err)
	}
	entries := log.Len()
	o := livenessReporter{
		Log: log, State: log, PutBack: server.PutBackLastSeen, TakeLastSeen: server.TakeLastSeen}
	for now := day; now <= 2*day+3600*sec; now += 20 * sec {
		testutil.Must(t, o.commitReport(t.Context(), now, day))
		if _, known := log.Registry().Event("e"); known != (now < 2*day+60*sec) {
			t.Fatalf("%d s after it finished: operation retained = %t, want %t", (now-day)/sec, known, !known)
		}
	}
	if n := log.Len() - entries; n != 24*60+1 {
		t.Errorf("got %d reports, want %d", n, 24*60+1)
	}
}

// TestLivenessTask_ExpiresOperationsAmongNoops tests that the entries of state checks and linearizable reads, which
// advance the registry's time, do not take the place of the reports that delete old operations.
func TestLivenessTask_ExpiresOperationsAmongNoops(t *testing.T) {
	const day = 24 * 3600 * sec
	log, server := newLivenessFixture(t)
	commit := func(entry []byte) {
		_, err := log.Propose(t.Context(), entry)
		testutil.Must(t, err)
	}
	commit(fsm.EncodeCreateEvent(registry.EventCreate{ID: "e", Kind: registry.CommandClear, Term: 1, At: day}))
	commit(fsm.EncodeFinishEvent(registry.EventFinish{ID: "e", State: registry.EventDone, Term: 1, At: day}))
	o := livenessReporter{Log: log, State: log, TakeLastSeen: server.TakeLastSeen}
	for now := day; now <= 2*day+60*sec; now += 20 * sec {
		commit(fsm.EncodeTermBegin(registry.TermBegin{Term: 1, At: now}))
		testutil.Must(t, o.commitReport(t.Context(), now, day))
	}
	if _, known := log.Registry().Event("e"); known {
		t.Error("the operation is retained after a day and a minute, want it deleted")
	}
}

// TestLivenessTask_KeepsContactsOnFailure tests that the contacts of a report that was not committed are kept for the
// next one.
func TestLivenessTask_KeepsContactsOnFailure(t *testing.T) {
	log, server := newLivenessFixture(t)
	log.SetFault(memlog.Refuse(cluster.ErrNoLeader))
	o := livenessReporter{
		Log: log, State: log, PutBack: server.PutBackLastSeen, Now: time.Now, TakeLastSeen: server.TakeLastSeen}
	server.recordContact(workerRef("i"), 7, true)
	if err := o.commitReport(context.Background(), 1, 0); !errors.Is(err, cluster.ErrNoLeader) {
		t.Fatalf("commitReport() = %v, want ErrNoLeader", err)
	}
	want := []registry.LastSeen{{WorkerRef: workerRef("i"), Any: 7, Heartbeat: 7}}
	if got := server.TakeLastSeen(t.Context()); !reflect.DeepEqual(got, want) {
		t.Errorf("contacts after the failure: got %v, want %v", got, want)
	}
}

// TestSplitReport tests that a large report is split into valid entries, with all contacts ahead of the first expiry.
func TestSplitReport(t *testing.T) {
	report := registry.LivenessReport{At: 5, SuspectAfter: 6, SyncTimeout: 7}
	for i := range 3000 {
		w := registry.WorkerRef{Instance: fmt.Sprintf("%s-%d", strings.Repeat("n", fsm.MaxName-5), i), Worker: int64(i)}
		report.LastSeen = append(report.LastSeen, registry.LastSeen{WorkerRef: w, Any: 1 << 50, Heartbeat: 1 << 50})
		report.Expired = append(report.Expired, w)
	}
	parts := splitReport(report, maxReportBytes)
	if len(parts) < 2 {
		t.Fatalf("got %d parts, want at least 2", len(parts))
	}
	merged := registry.LivenessReport{At: 5, SuspectAfter: 6, SyncTimeout: 7}
	for i, p := range parts {
		if err := memlog.New().Check(fsm.EncodeLivenessReport(p)); err != nil {
			t.Errorf("part %d: %v", i, err)
		}
		if p.At != report.At || p.SuspectAfter != report.SuspectAfter || p.SyncTimeout != report.SyncTimeout {
			t.Errorf("part %d = %+v, want the time and timeouts of the whole report", i, p)
		}
		if len(merged.Expired) > 0 && len(p.LastSeen) > 0 {
			t.Errorf("part %d has contacts after an expiry, want all contacts first", i)
		}
		merged.LastSeen = append(merged.LastSeen, p.LastSeen...)
		merged.Expired = append(merged.Expired, p.Expired...)
	}
	if diff := cmp.Diff(report, merged); diff != "" {
		t.Errorf("merged parts differ from the report (-want +got):\n%s", diff)
	}
	if n := len(splitReport(registry.LivenessReport{At: 5}, maxReportBytes)); n != 1 {
		t.Errorf("empty report: got %d parts, want 1", n)
	}
}

// TestLivenessTask_ClockIsSetBack tests that a dead worker still expires after its timeout.
func TestLivenessTask_ClockIsSetBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, server := newLivenessFixture(t)
		var ahead atomic.Int64
		runLivenessTask(t, log, server, func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) })
		server.recordContact(workerRef("i"), micros(time.Now()), true)
		time.Sleep(1500 * time.Millisecond)
		ahead.Store(int64(-2 * time.Hour))
		time.Sleep(4500 * time.Millisecond)
		if _, known := log.Registry().Worker(workerRef("i")); !known {
			t.Error("the worker expired 4.5 s after the jump, want it registered for 5 s")
		}
		time.Sleep(3 * time.Second)
		synctest.Wait() // The pass that follows the last probe is due at this very moment.
		if _, known := log.Registry().Worker(workerRef("i")); known {
			t.Error("the worker is registered 7.5 s after the jump, want it expired")
		}
	})
}
