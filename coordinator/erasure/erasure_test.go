package erasure

import (
	"context"
	"errors"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
)

// replica is an Eraser whose steps are recorded. It implements Node.
type replica struct {
	*Eraser
	id    string
	peers map[string]*replica // a nil replica is down
	stop  func()
	sends atomic.Bool

	mu      sync.Mutex
	request int64
	steps   []string
	failure error
	// historyTime is how long EraseHistory takes, in nanoseconds.
	historyTime atomic.Int64
}

func startReplica(t *testing.T, id, dir string, request int64, inUse bool, peers map[string]*replica) *replica {
	r := &replica{id: id, request: request, peers: peers}
	r.Eraser = &Eraser{
		Node: r, DataDir: dir, InUse: func() bool { return inUse }, Logger: hclog.NewNullLogger(),
		Requested: func() int64 {
			r.mu.Lock()
			defer r.mu.Unlock()
			return r.request
		},
		Forget: func(context.Context) error { return r.step("forget") },
		Scrub:  func(context.Context) error { return r.step("scrub") },
		Wipe:   func(context.Context) error { return r.step("wipe") },
	}
	ctx, cancel := context.WithCancel(t.Context())
	var serving sync.WaitGroup
	serving.Go(func() { _ = r.Serve(ctx) })
	r.stop = func() {
		cancel()
		serving.Wait()
	}
	t.Cleanup(r.stop)
	return r
}

func (r *replica) step(name string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.steps = append(r.steps, name)
	return r.failure
}

func (r *replica) set(request int64, failure error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.request, r.failure = request, failure
}

// wantErasures lets time pass, and checks the number of erasures since the previous call, and their first step.
func (r *replica) wantErasures(t *testing.T, after time.Duration, first string, want int) {
	t.Helper()
	time.Sleep(after)
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	if got := strings.Join(r.steps, ""); got != strings.Repeat(first+"history"+"wipe", want) {
		t.Errorf("got the steps %v, want %d erasures", r.steps, want)
	}
	r.steps = nil
}

func (r *replica) SendsSnapshot() bool { return r.sends.Load() }
func (r *replica) NodeID() string      { return r.id }

func (r *replica) EraseHistory(context.Context) error {
	time.Sleep(time.Duration(r.historyTime.Load()))
	return r.step("history")
}

func (r *replica) OtherMembers() (ids []string) {
	for id := range r.peers {
		ids = append(ids, id)
	}
	return ids
}

func (r *replica) CallMember(_ context.Context, id, _ string, _ []byte) ([]byte, error) {
	if r.peers[id] == nil {
		return nil, errors.New("down")
	}
	response := httptest.NewRecorder()
	r.peers[id].ServeHTTP(response, nil)
	return response.Body.Bytes(), nil
}

func TestEraser_FulfillsEachRequestOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		r := startReplica(t, "a", dir, 0, false, nil)
		r.wantErasures(t, 3*time.Hour, "forget", 0)
		r.set(5, nil)
		r.wantErasures(t, time.Minute, "forget", 1)
		r.stop()
		r = startReplica(t, "a", dir, 5, false, nil)
		r.wantErasures(t, time.Minute, "forget", 0)
		r.set(3, nil) // A backup has been restored.
		r.wantErasures(t, time.Minute, "forget", 1)
	})
}

func TestEraser_ErasesHourly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startReplica(t, "a", t.TempDir(), 0, true, nil)
		r.wantErasures(t, 50*time.Minute, "scrub", 0)
		r.wantErasures(t, 11*time.Minute, "scrub", 1)
		r.wantErasures(t, time.Hour, "scrub", 1)
		r.sends.Store(true)
		r.wantErasures(t, 90*time.Minute, "scrub", 0)
		r.wantErasures(t, 30*time.Minute, "scrub", 1)
	})
}

func TestEraser_Confirm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		behind := startReplica(t, "b", t.TempDir(), 4, false, nil)
		failing := startReplica(t, "c", t.TempDir(), 0, false, nil)
		failing.set(5, errors.New("disk full"))
		leader := startReplica(t, "a", t.TempDir(), 5, false, map[string]*replica{"b": behind, "c": failing, "d": nil})
		check := func(want ...State) {
			t.Helper()
			time.Sleep(2 * time.Minute)
			for i, got := range leader.Confirm(t.Context(), 5) {
				if got.Replica != string(rune('a'+i)) || got.State != want[i] {
					t.Errorf("answer %d: got %+v, want state %d", i, got, want[i])
				}
			}
		}
		check(Erased, Behind, Failing, Unreachable)
		behind.set(6, nil)
		failing.set(5, nil)
		check(Erased, Erased, Erased, Unreachable)
	})
}

func TestEraser_ReportsARetryInProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startReplica(t, "a", t.TempDir(), 0, false, nil)
		check := func(after time.Duration, want State) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if got := r.Confirm(t.Context(), 5)[0]; got.State != want || r.Pending() != (want != Erased) {
				t.Errorf("got %+v and pending %t, want state %d", got, r.Pending(), want)
			}
		}
		r.set(5, errors.New("disk full"))
		check(pollInterval+time.Millisecond, Failing)
		r.historyTime.Store(int64(2 * time.Minute))
		r.set(5, nil)
		check(time.Minute, Retrying)
		check(2*time.Minute, Erased)
	})
}
