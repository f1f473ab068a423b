package cluster

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/registry"
)

// The tests of this package use two harnesses. Most run a simCluster (sim_cluster_test.go), which has virtual time and
// an in-memory network and disks. Those that need real files or sockets use a realCluster (real_cluster_test.go), or
// open a single node with mustOpen.

func TestMain(m *testing.M) {
	if dir := os.Getenv("CLUSTER_CHILD_DIR"); dir != "" {
		os.Exit(childMain(dir))
	}
	leaks.Main(m)
}

// waitTimeout bounds every wait. It is generous so that the tests pass on a busy machine.
const waitTimeout = time.Minute

// inVirtualTime runs f in a synctest bubble, in parallel with other tests. There, time.Sleep only advances a fake
// clock.
func inVirtualTime(t *testing.T, f func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Minute) }) // Raft's last timers must fire before the bubble ends.
		f(t)
	})
}

// testLogger returns a logger that writes to the test's log. It is silent unless TEST_LOG_LEVEL is set.
func testLogger(t testing.TB) hclog.Logger {
	level := cmp.Or(hclog.LevelFromString(os.Getenv("TEST_LOG_LEVEL")), hclog.Off)
	return hclog.New(&hclog.LoggerOptions{Output: t.Output(), Level: level})
}

// logBuffer captures a node's log. It is safe for concurrent use.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

// capture directs the node's log to the buffer.
func (b *logBuffer) capture(o *Options) {
	o.Logger = hclog.New(&hclog.LoggerOptions{Output: &b.buf, Mutex: &b.mu})
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func testContext(t testing.TB) context.Context { return timeoutContext(t, waitTimeout) }

func timeoutContext(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

func canceledContext() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}

// waitFor polls check until it returns nil. It polls often, because tests measure how long the wait took.
func waitFor(t testing.TB, what string, check func() error) {
	t.Helper()
	for start := time.Now(); ; time.Sleep(2 * time.Millisecond) {
		timedOut := time.Since(start) > waitTimeout
		err := check()
		if err == nil {
			return
		}
		if timedOut {
			t.Fatalf("timed out waiting for %q: %v", what, err)
		}
	}
}

// waitUntil polls condition until it is true.
func waitUntil(t testing.TB, what string, condition func() bool) {
	t.Helper()
	waitFor(t, what, func() error {
		if !condition() {
			return errors.New("got false, want true")
		}
		return nil
	})
}

func mustMarshal(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return b
}

// testNode is a *Node or a *simNode.
type testNode interface {
	Propose(context.Context, []byte) (Applied, error)
	Close(context.Context) error
}

func mustPropose(t testing.TB, n testNode, command string) Applied {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	applied, err := n.Propose(ctx, []byte(command))
	testutil.Must(t, err)
	return applied
}

func mustClose(t testing.TB, n testNode) {
	t.Helper()
	testutil.Must(t, n.Close(testContext(t)))
}

func wantEqual[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func wantAtLeast[T cmp.Ordered](t testing.TB, what string, got, limit T) {
	t.Helper()
	if got < limit {
		t.Errorf("%s: got %v, want at least %v", what, got, limit)
	}
}

func wantAtMost[T cmp.Ordered](t testing.TB, what string, got, limit T) {
	t.Helper()
	if got > limit {
		t.Errorf("%s: got %v, want at most %v", what, got, limit)
	}
}

func wantContains(t testing.TB, what, got string, substrings ...string) {
	t.Helper()
	for _, want := range substrings {
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want it to contain %q", what, got, want)
		}
	}
}

// wantError checks that err matches want, and that its message contains the substrings.
func wantError(t testing.TB, what string, err, want error, substrings ...string) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s: got error %v, want %v", what, err, want)
		return
	}
	wantContains(t, what, fmt.Sprint(err), substrings...)
}

// wantErrors checks that err matches every one of wants.
func wantErrors(t testing.TB, what string, err error, wants ...error) {
	t.Helper()
	for _, want := range wants {
		wantError(t, what, err, want)
	}
}

// wantNotProposed checks that err matches want, and that it does not leave the outcome of the proposal unknown.
func wantNotProposed(t testing.TB, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || errors.Is(err, ErrUnknownOutcome) {
		t.Errorf("%s: got error %v, want %v without ErrUnknownOutcome", what, err, want)
	}
}

func urlOf(hostname string) string { return "http://" + hostname + ":9000" }

// now returns the current time, without any replica's clock skew.
func now() registry.Micros { return registry.Micros(time.Now().UnixMicro()) }

// noopEntry returns an empty liveness report, which is a valid entry that changes no worker.
func noopEntry() []byte { return fsm.EncodeLivenessReport(registry.LivenessReport{At: now()}) }

// registerBatch returns a batch that registers a worker of the instance vllm-0. The state machine deduplicates batches
// by session and number.
func registerBatch(session byte, number uint64, worker int) []byte {
	b := fsm.NewBatch(registry.SessionID{session})
	ref := registry.WorkerRef{Instance: "vllm-0", Worker: int64(worker)}
	b.Register(registry.Registration{WorkerRef: ref, IP: "10.0.0.1", Port: 9000, At: now()})
	return b.Encode(number, now())
}
