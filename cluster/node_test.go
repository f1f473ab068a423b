package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// TestNode_RestartKeepsEntries tests that a node keeps its ID and its committed entries across a restart.
func TestNode_RestartKeepsEntries(t *testing.T) {
	for _, store := range []string{LogStoreBolt, LogStoreWAL} {
		t.Run(store, func(t *testing.T) {
			o := testOptions(t, testutil.MemoryDir(t))
			o.LogStore = store
			n := mustOpen(t, o)
			id := n.NodeID()
			a := mustPropose(t, n, "cmd:1")
			b := mustPropose(t, n, "cmd:2")
			if b.Index <= a.Index || b.Result != 2 {
				t.Errorf("got %+v after %+v, want a higher index and result 2", b, a)
			}
			mustClose(t, n)

			state := &fakeFSM{}
			o.FSM = state
			n = mustOpen(t, o)
			wantEqual(t, "node ID after the restart", n.NodeID(), id)
			waitFor(t, "ready", n.Ready)
			wantCommands(t, state, "cmd:1", "cmd:2")
			mustPropose(t, n, "cmd:3")
			mustClose(t, n)
			wantCommands(t, state, "cmd:1", "cmd:2", "cmd:3")
		})
	}
}

// TestNode_ReadySoon tests that a single node becomes ready after its first start and after a restart. It only logs how
// long that takes on a real disk, because that depends on the machine.
func TestNode_ReadySoon(t *testing.T) {
	o := testOptions(t, t.TempDir())
	for _, what := range []string{"first start", "restart"} {
		begin := time.Now()
		n := mustOpen(t, o)
		opened := time.Since(begin)
		waitFor(t, "ready", n.Ready)
		t.Logf("%s: open after %v, ready after %v", what, opened.Round(time.Millisecond),
			time.Since(begin).Round(time.Millisecond))
		mustClose(t, n)
		o.FSM = &fakeFSM{}
	}
}

// TestNode_SoleVoterDoesNotWait tests that the only voter elects itself without waiting for an election timeout.
func TestNode_SoleVoterDoesNotWait(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		start := time.Now()
		startSingleNode(t, simOptions{tune: func(o *Options) { o.TimingFactor = 10 }}) // a timeout of 5 to 10 s
		wantAtMost(t, "time until ready", time.Since(start), 4*time.Second)
	})
}

// TestNode_RestartsFromSnapshot tests that snapshots compact the log, and that a restart restores the newest one and
// replays the entries after it.
func TestNode_RestartsFromSnapshot(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	o.SnapshotThreshold, o.TrailingLogs = 16, 24
	n := mustOpen(t, o)
	var want []string
	propose := func(k int) {
		for range k {
			want = append(want, fmt.Sprintf("cmd:%d", len(want)))
			mustPropose(t, n, want[len(want)-1])
		}
	}
	var snapshotIndex uint64
	// Take two snapshots, because on a slow machine the first may retain the whole log.
	for range 2 {
		propose(40)
		testutil.Must(t, n.Snapshot(testContext(t)))
		snapshotIndex = n.Status().LastSnapshotIndex
		if snapshotIndex == 0 || snapshotIndex > n.Status().AppliedIndex {
			t.Fatalf("got snapshot index %d, want 1 to %d", snapshotIndex, n.Status().AppliedIndex)
		}
	}
	first, err := n.resources.store.FirstIndex()
	if err != nil || first < 2 {
		t.Errorf("first index after two snapshots: got %d, %v, want at least 2", first, err)
	}
	propose(3)
	mustClose(t, n)

	state := &fakeFSM{}
	o.FSM = state
	n = mustOpen(t, o)
	wantEqual(t, "snapshot index after the restart", n.Status().LastSnapshotIndex, snapshotIndex)
	waitFor(t, "ready", n.Ready)
	wantCommands(t, state, want...)
	testutil.Must(t, n.Snapshot(testContext(t)))
	mustClose(t, n)
}

// TestNode_AddressChange tests that a single node that restarts with a new address updates its configuration.
func TestNode_AddressChange(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	n := mustOpen(t, o)
	waitFor(t, "ready", n.Ready)
	mustClose(t, n)

	o.FSM = &fakeFSM{}
	o.PeerAddr, o.PeerAdvertise = "127.0.0.1:0", "replica-0.example:9400"
	n = mustOpen(t, o)
	waitUntil(t, "new address", func() bool {
		s := n.configuration().Servers
		return len(s) == 1 && s[0].Address == "replica-0.example:9400"
	})
	waitFor(t, "ready", n.Ready)
	mustPropose(t, n, "cmd:1")
	status := n.Status()
	wantEqual(t, "peer address", status.Nodes[0].PeerAddr, o.PeerAdvertise)
	wantEqual(t, "role", status.Role, "leader")
	wantEqual(t, "leader ID", status.Leader.NodeID, n.NodeID())
	wantEqual(t, "leader URL", status.Leader.URL, o.URL)
	mustClose(t, n)
}

// TestNode_RealStateMachine tests that a node with the real state machine records itself as a member, rejects entries
// that the format cannot hold, and restores its state after a restart.
func TestNode_RealStateMachine(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	open := func() (*Node, *fsm.FSM) {
		state := fsm.New(fsm.Options{OnFatal: o.OnFatal})
		o.FSM = state
		o.PeerAdvertise = "127.0.0.1:1234"
		n := mustOpen(t, o)
		waitFor(t, "ready", n.Ready)
		waitUntil(t, "member", func() bool { return len(state.Registry().Members()) == 1 })
		return n, state
	}
	n, state := open()
	want := registry.Member{NodeID: n.NodeID(), PeerAddr: "127.0.0.1:1234", URL: o.URL, Voter: true}
	if got := state.Registry().Members(); !slices.Equal(got, []registry.Member{want}) {
		t.Errorf("got members %+v, want %+v", got, want)
	}
	w := registry.WorkerRef{Instance: "vllm-0", Worker: 0}
	b := fsm.NewBatch(registry.SessionID{1})
	b.Register(registry.Registration{WorkerRef: w, IP: "10.0.0.1", Port: 8000})
	a, err := n.Propose(testContext(t), b.Encode(1, now()))
	testutil.Must(t, err)
	if res, ok := a.Result.(fsm.BatchResult); !ok || len(res.Records) != 1 || res.Duplicate {
		t.Errorf("got result %+v, want one record", a.Result)
	}
	// If it were committed, an entry with an oversized name would stop every replica.
	long := registry.EventCreate{ID: "e", Kind: registry.CommandClear,
		Source: registry.Target{Instance: "vllm-0", Location: strings.Repeat("x", fsm.MaxName+1)}}
	if _, err := n.Propose(testContext(t), fsm.EncodeCreateEvent(long)); !errors.Is(err, ErrInvalid) {
		t.Errorf("location of %d bytes: got %v, want ErrInvalid", fsm.MaxName+1, err)
	}
	testutil.Must(t, n.Snapshot(testContext(t)))
	if _, err := n.Read(testContext(t), Read{Consistency: Linearizable}); err != nil {
		t.Fatal(err)
	}
	digest := state.Registry().Digest()
	mustClose(t, n)

	n, state = open()
	if _, ok := state.Registry().Worker(w); !ok {
		t.Error("got no worker after the restart, want it restored")
	}
	if state.Registry().Digest() == (registry.Digest{}) || digest == (registry.Digest{}) {
		t.Error("got a zero digest, want a non-zero one before and after the restart")
	}
	mustClose(t, n)
}

// TestPropose_Errors tests that callers of Propose can tell apart an entry that was rejected, one that was applied with
// an error as its result, and one whose outcome is unknown.
func TestPropose_Errors(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{tune: func(o *Options) { o.MaxEntry = 2000 }})
		_, err := n.Propose(t.Context(), []byte(invalidCommand))
		wantErrors(t, "invalid entry", err, ErrInvalid, errInvalidCommand)
		_, err = n.Propose(t.Context(), make([]byte, 2001))
		wantError(t, "oversized entry", err, ErrTooLarge, "2001")
		_, err = n.Propose(canceledContext(), []byte("cmd:1"))
		wantError(t, "canceled context", err, context.Canceled)

		if got := mustPropose(t, n, failingCommand); got.Result != errCommandFailed || got.Index == 0 {
			t.Errorf("failing command: got %+v, want an index and errCommandFailed as the result", got)
		}

		resume := n.fake.pause()
		_, err = n.Propose(timeoutContext(t, 30*time.Millisecond), []byte("cmd:slow"))
		wantErrors(t, "timeout before the entry is applied", err, ErrUnknownOutcome, context.DeadlineExceeded)
		resume()
		waitCommand(t, n.fake, "cmd:slow")

		mustClose(t, n)
		_, err = n.Propose(t.Context(), []byte("cmd:1"))
		wantError(t, "Propose after Close", err, ErrStopped)
		_, err = n.Read(t.Context(), Read{})
		wantError(t, "Read after Close", err, ErrStopped)
		wantError(t, "Ready after Close", n.Ready(), ErrStopped)
		mustClose(t, n)
	})
}

// TestClose_DuringProposals tests that every proposal that races with Close returns, and that the acknowledged ones
// were applied.
func TestClose_DuringProposals(t *testing.T) {
	for range 5 {
		state := &fakeFSM{}
		o := testOptions(t, testutil.MemoryDir(t))
		o.FSM = state
		n := mustOpen(t, o)
		waitFor(t, "ready", n.Ready)
		var wg sync.WaitGroup
		proposing := make(chan struct{}, 64)
		for g := range 8 {
			wg.Go(func() {
				for i := 0; ; i++ {
					command := fmt.Sprintf("cmd:%d.%d", g, i)
					_, err := n.Propose(context.Background(), []byte(command))
					switch {
					case err == nil && !state.has(command):
						t.Errorf("%s: got acknowledged but not applied, want both", command)
					case err == nil:
						if i == 3 {
							proposing <- struct{}{}
						}
						continue
					case errors.Is(err, ErrUnknownOutcome), errors.Is(err, ErrStopped):
					default:
						t.Errorf("%s: got %v, want success, ErrUnknownOutcome or ErrStopped", command, err)
					}
					return
				}
			})
		}
		<-proposing
		mustClose(t, n)
		wg.Wait()
	}
}

// TestClose_IsIdempotent tests that a concurrent Close waits no longer than its own context, and that a later one
// returns the first one's result.
func TestClose_IsIdempotent(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		release := make(chan struct{})
		task := LeaderTask{Name: "blocks Close", Run: func(context.Context, uint64) error { <-release; return nil }}
		n := startSingleNode(t, simOptions{tune: func(o *Options) { o.LeaderTasks = []LeaderTask{task} }})
		first := make(chan error, 1)
		go func() { first <- n.Close(testContext(t)) }()
		<-n.lifetime.Done()
		wantError(t, "concurrent Close", n.Close(canceledContext()), context.Canceled)
		close(release)
		wantError(t, "first Close", <-first, nil)
		for range 20 { // A select between the result and the context would pick at random.
			wantError(t, "later Close", n.Close(canceledContext()), nil)
		}
	})
}

// TestOpen_PortInUse tests that Open names the flag if the peer port is taken, and releases the data directory.
func TestOpen_PortInUse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer l.Close()
	o := testOptions(t, testutil.MemoryDir(t))
	o.PeerAddr = l.Addr().String()
	if _, err := openNode(context.Background(), o); err == nil || !strings.Contains(err.Error(), "--peer-addr") {
		t.Fatalf("got %v, want an error that names the flag", err)
	}
	o.PeerAddr = "127.0.0.1:0"
	mustClose(t, mustOpen(t, o))
}

// TestNode_DirectoryIsPrivate tests that Open creates the data directory with access for its owner only.
func TestNode_DirectoryIsPrivate(t *testing.T) {
	dir := filepath.Join(testutil.MemoryDir(t), "a", "b")
	n := mustOpen(t, testOptions(t, dir))
	mustClose(t, n)
	info, err := os.Stat(dir)
	if err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("got mode %v, %v, want 0700", info.Mode(), err)
	}
}

// TestProposalError tests that a proposal counts as refused only if it has no index and Raft's error proves that it was
// not appended. After any other error, its outcome is unknown.
func TestProposalError(t *testing.T) {
	storeErr := errors.New(`unable to store logs within log store, err: "no space left on device"`)
	for _, tt := range []struct {
		name  string
		err   error
		index uint64
		want  string
	}{
		{"committed and applied", nil, 7, "applied"},
		{"not leader", raft.ErrNotLeader, 0, "refused"},
		{"transfer in progress", raft.ErrLeadershipTransferInProgress, 0, "refused"},
		{"enqueue timeout from Apply", raft.ErrEnqueueTimeout, 0, "refused"},
		{"shutdown from Apply", raft.ErrRaftShutdown, 0, "refused"},
		{"shutdown from a future", raft.ErrRaftShutdown, 7, "unknown"},
		{"leadership lost", raft.ErrLeadershipLost, 7, "unknown"},
		{"leadership lost, no index", raft.ErrLeadershipLost, 0, "unknown"},
		{"not leader, with an index", raft.ErrNotLeader, 7, "unknown"},
		{"aborted by restore", raft.ErrAbortedByRestore, 7, "unknown"},
		{"store error", storeErr, 7, "unknown"},
		{"store error, no index", storeErr, 0, "unknown"},
		{"unrecognized error", errors.New("a future Raft error"), 0, "unknown"},
	} {
		c := newProposalCounters()
		c.count(proposalError(tt.err, tt.index), 0)
		got := map[string]uint64{
			"applied": c.seconds.Snapshot().Count, "refused": c.rejected.Load(), "unknown": c.unknown.Load(),
		}
		want := map[string]uint64{"applied": 0, "refused": 0, "unknown": 0}
		want[tt.want] = 1
		if !maps.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", tt.name, got, want)
		}
	}
}

// TestNode_NotStarted tests that before Start, accessors return zero values, and other methods fail with ErrStarting.
// That error also matches ErrNoLeader, so that callers retry.
func TestNode_NotStarted(t *testing.T) {
	n := New()
	ctx := context.Background()
	_, submitErr := n.Submit(ctx, []byte("entry"))
	_, proposeErr := n.Propose(ctx, []byte("entry"))
	_, askErr := n.CallLeader(ctx, "/ingest/heard", nil)
	_, joinErr := n.Join(ctx, JoinRequest{})
	_, readErr := n.Read(ctx, Read{})
	body := &closeRecorder{Reader: strings.NewReader("x")}
	_, sendErr := n.LeaderTransport().RoundTrip(&http.Request{Body: body})
	for what, err := range map[string]error{"submit": submitErr, "propose": proposeErr, "ask": askErr, "join": joinErr,
		"read": readErr, "send": sendErr, "ready": n.Ready(),
		"leave": n.Leave(ctx, "n", false), "transfer": n.Transfer(ctx, ""), "snapshot": n.Snapshot(ctx)} {
		wantErrors(t, what, err, ErrStarting, ErrNoLeader)
	}
	wantEqual(t, "request body is closed", body.closed, true)
	_, hasLeader := n.Leader()
	wantEqual(t, "has a leader", hasLeader, false)
	wantEqual(t, "IsLeader", n.IsLeader(), false)
	wantEqual(t, "NodeID", n.NodeID(), "")
	wantEqual(t, "PeerAddr", n.PeerAddr(), "")
	wantEqual(t, "Term", n.Term(), 0)
	wantEqual(t, "Identity", n.Identity(), Identity{})
	if !reflect.DeepEqual(n.Status(), Status{Role: "follower"}) || !reflect.DeepEqual(n.Counters(), Counters{}) {
		t.Errorf("got %+v and %+v, want a follower with zero values", n.Status(), n.Counters())
	}
	mustClose(t, n)
}

type closeRecorder struct {
	io.Reader
	closed bool
}

func (c *closeRecorder) Close() error { c.closed = true; return nil }
