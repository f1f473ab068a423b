package executor

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// The details of an interrupted operation.
const (
	notSent   = "before it sent anything"
	maybeSent = "look before you send it again"
)

// When the leader changes, a running command returns immediately. The new leader reports it as interrupted, and does
// not resend it.
func TestFence_RunningCommand(t *testing.T) {
	for name, changeLeader := range map[string]func(p *pair, stepDown func()){
		"step down, then election": func(p *pair, stepDown func()) { stepDown(); p.elect(1) },
		"election, then step down": func(p *pair, stepDown func()) { p.elect(1); stepDown() },
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorker(t, 0, noReply)
			p := newPair(t, Options{Deadline: time.Hour}, w.port)
			stepDown := p.lead(0)
			running := p.clear(0, "e")
			<-w.arrived
			changeLeader(p, stepDown)
			(<-running).wantError(t, "e", lifecycle.ErrOutcomeUnknown)
			wantError(t, (<-p.clear(0, "e")).err, lifecycle.ErrNotLeading)

			p.lead(1)
			for range 2 {
				p.wantInterrupted(1, "e", maybeSent)
			}
			w.wantRequests(t, 1)
			for _, n := range p.nodes {
				wantNoOpenOperations(t, n.Registry())
			}
			if got, want := p.nodes[0].Registry().Digest(), p.nodes[1].Registry().Digest(); got != want {
				t.Errorf("got digest %v on the old leader, want %v", got, want)
			}
		})
	}
}

// A command that is queued when the leader changes is never sent, and its operation says so.
func TestFence_QueuedCommand(t *testing.T) {
	w := startWorker(t, 0, noReply)
	p := newPair(t, Options{Deadline: time.Hour}, w.port)
	stepDown := p.lead(0)
	running := p.clear(0, "running")
	<-w.arrived
	queued := p.clear(0, "queued")
	memlog.Eventually(t, "both operations are open", func() bool {
		return p.nodes[1].Registry().Totals().OpenEvents == 2
	})
	stepDown()
	(<-running).wantError(t, "running", lifecycle.ErrOutcomeUnknown)
	(<-queued).wantError(t, "queued", lifecycle.ErrOutcomeUnknown)

	p.elect(1)
	p.lead(1)
	p.wantInterrupted(1, "running", maybeSent)
	p.wantInterrupted(1, "queued", notSent)
	w.wantRequests(t, 1)
}

// If leadership is lost during a proposal, the new leader executes a retry only if the operation was never created.
// Otherwise it reports the operation as interrupted.
func TestFence_LeadershipLostDuringProposal(t *testing.T) {
	rejected, unknown := &cluster.NotLeaderError{}, cluster.ErrUnknownOutcome
	for _, tt := range []struct {
		name         string
		entry        fsm.Type
		committed    bool
		proposalErr  error
		wantErr      error  // on the old leader
		wantRequests int    // from the old leader
		wantDetail   string // on the new leader; "" if it executes the command
	}{
		{name: "create rejected", entry: fsm.TypeCreateEvent, proposalErr: rejected,
			wantErr: lifecycle.ErrNotLeading},
		{name: "create lost", entry: fsm.TypeCreateEvent, proposalErr: unknown,
			wantErr: lifecycle.ErrOutcomeUnknown},
		{name: "create committed", entry: fsm.TypeCreateEvent, proposalErr: unknown, committed: true,
			wantErr: lifecycle.ErrOutcomeUnknown, wantDetail: notSent},
		{name: "run rejected", entry: fsm.TypeRunEvent, proposalErr: rejected,
			wantErr: lifecycle.ErrOutcomeUnknown, wantDetail: notSent},
		{name: "run lost", entry: fsm.TypeRunEvent, proposalErr: unknown,
			wantErr: lifecycle.ErrOutcomeUnknown, wantDetail: notSent},
		{name: "run committed", entry: fsm.TypeRunEvent, proposalErr: unknown, committed: true,
			wantErr: lifecycle.ErrOutcomeUnknown, wantDetail: maybeSent},
		{name: "finish rejected", entry: fsm.TypeFinishEvent, proposalErr: rejected,
			wantErr: lifecycle.ErrOutcomeUnknown, wantRequests: 1, wantDetail: maybeSent},
		{name: "finish lost", entry: fsm.TypeFinishEvent, proposalErr: unknown,
			wantErr: lifecycle.ErrOutcomeUnknown, wantRequests: 1, wantDetail: maybeSent},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := startWorker(t, 0, replyTokens(7))
			p := newPair(t, Options{Deadline: time.Hour}, w.port)
			stepDown := p.lead(0)
			deposed := make(chan struct{})
			p.nodes[0].fault = func(entry []byte) (bool, error) {
				if fsm.Type(entry[0]) != tt.entry {
					return true, nil
				}
				p.leader = 1
				close(deposed)
				return tt.committed, tt.proposalErr
			}
			done := p.clear(0, "e")
			<-deposed
			stepDown()
			r := <-done
			r.wantError(t, "e", tt.wantErr)
			if tt.wantErr != lifecycle.ErrNotLeading && errors.Is(r.err, lifecycle.ErrNotLeading) {
				t.Errorf("got error %v, want it not to wrap ErrNotLeading", r.err)
			}
			w.wantRequests(t, tt.wantRequests)

			p.elect(1)
			p.lead(1)
			if tt.wantDetail == "" {
				(<-p.clear(1, "e")).wantTokens(t, 7)
				w.wantRequests(t, 1)
			} else {
				p.wantInterrupted(1, "e", tt.wantDetail)
				w.wantRequests(t, tt.wantRequests)
			}
		})
	}
}

// Terms fence a node that is deposed and reelected before its executor notices. Its command is interrupted regardless
// of the worker's reply, and is not sent after the term has ended.
func TestFence_ReelectedLeader(t *testing.T) {
	for _, tt := range []struct {
		name         string
		entry        fsm.Type // the elections happen just before this entry
		wantRequests int
	}{
		{"before the request", fsm.TypeRunEvent, 0},
		{"after the reply", fsm.TypeFinishEvent, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := startWorker(t, 0, replyTokens(7))
			p := newPair(t, Options{}, w.port)
			p.lead(0)
			p.nodes[0].fault = func(entry []byte) (bool, error) {
				if fsm.Type(entry[0]) == tt.entry {
					for _, leader := range []string{"1", "0"} {
						p.term++
						p.commit(fsm.EncodeTermBegin(registry.TermBegin{Term: p.term, Node: leader, At: 1}))
					}
					p.nodes[0].fault = nil
				}
				return true, nil
			}
			for range 2 {
				p.wantInterrupted(0, "e", "the leader was lost")
			}
			w.wantRequests(t, tt.wantRequests)
		})
	}
}

// Lead returns only after its last request has ended, so a node's terms never overlap.
func TestLead_WaitsForRequestsInFlight(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		release := make(chan struct{})
		w := f.startEngine("i", replyAfter(release, 7))[0] // This blocks the dialer, even after a cancellation.
		done := f.start(clearOf("i"))
		<-w.arrived
		var returned atomic.Bool
		go func() { f.stepDown(); returned.Store(true) }()
		synctest.Wait()
		if returned.Load() {
			t.Error("Lead returned during a request, want it to wait")
		}
		wantError(t, <-f.start(clearOf("i")), lifecycle.ErrNotLeading)
		close(release)
		wantError(t, <-done, lifecycle.ErrOutcomeUnknown)
	})
}

// A leader that is paused while it commits the "running" entry confirms its leadership again before it sends.
func TestFence_PauseBeforeSending(t *testing.T) {
	for _, deposed := range []bool{true, false} {
		t.Run(fmt.Sprint("deposed=", deposed), func(t *testing.T) {
			var skipped atomic.Int64
			now := func() time.Time { return time.Now().Add(time.Duration(skipped.Load())) }
			w := startWorker(t, 0, replyTokens(7))
			p := newPair(t, Options{Now: now}, w.port)
			stepDown := p.lead(0)
			rejected := make(chan struct{})
			p.nodes[0].fault = func(entry []byte) (bool, error) {
				if deposed && skipped.Load() > 0 {
					p.leader = 1
					close(rejected)
					return false, &cluster.NotLeaderError{}
				}
				if fsm.Type(entry[0]) == fsm.TypeRunEvent {
					skipped.Store(int64(30 * time.Second))
				}
				return true, nil
			}
			done := p.clear(0, "e")
			if deposed {
				<-rejected
				stepDown()
				(<-done).wantError(t, "e", lifecycle.ErrOutcomeUnknown)
				w.wantRequests(t, 0)
			} else {
				(<-done).wantTokens(t, 7)
				w.wantRequests(t, 1)
			}
		})
	}
}

// hookedDialer calls a hook between the command's first proof of leadership and the connection.
type hookedDialer struct {
	Dialer
	hook func()
}

func (d hookedDialer) Request(ctx context.Context, addr string, request []byte) ([]byte, error) {
	d.hook()
	return d.Dialer.Request(ctx, addr, request)
}

// A leader that is paused while it connects to a worker also confirms its leadership again.
func TestFence_PauseWhileConnecting(t *testing.T) {
	for deposed, wantRequests := range map[bool]int{true: 0, false: 1} {
		var f *fixture
		var skipped atomic.Int64
		pauseProcess := func() {
			skipped.Add(int64(700 * time.Millisecond))
			f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
				if deposed && fsm.Type(entry[0]) == fsm.TypeRunEvent {
					return false, &cluster.NotLeaderError{}
				}
				return true, nil
			})
		}
		f = newFixture(t, Options{
			Dialer: hookedDialer{Dialer: newZMQDialer(), hook: pauseProcess},
			Now:    func() time.Time { return time.Now().Add(time.Duration(skipped.Load())) },
		})
		worker := f.startEngine("i", replyTokens(7))[0]
		_, err := f.exec.Do(t.Context(), clearOf("i"))
		if got := len(worker.requests()); got != wantRequests || (err != nil) != deposed {
			t.Errorf("deposed %t: got %d requests and error %v, want %d requests", deposed, got, err, wantRequests)
		}
	}
}
