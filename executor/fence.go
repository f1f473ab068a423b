package executor

import (
	"context"
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/fence"
	"github.com/kvctrl/kvctrl/registry"
)

// noTerm is the term of the requests that change nothing, and that any replica may send.
const noTerm = 0

// fenceOf returns the fence of a request to a worker. An unmodified engine gets none, and so only LMCache's fields.
func fenceOf(w registry.WorkerInfo, term int64) lmcache.Fence {
	if !w.HasSupportedPlugin() {
		return lmcache.Fence{}
	}
	return lmcache.Fence{Instance: w.Instance, Worker: w.Worker, Term: term}
}

// isFenced reports whether a worker's error says that it has not executed a request because of its fence.
func isFenced(workerError string) bool { return strings.Contains(workerError, pluginwire.PhraseFenced) }

// leadershipProof keeps the proof of leadership from Execution.Begin valid until a command's requests are sent. Seconds
// can pass in between, while the dialer waits for a socket and connects.
//
// Concurrency: renew is called by the goroutines of all the command's workers.
type leadershipProof struct {
	execution *lifecycle.Execution
	workers   []registry.WorkerRef
	pauses    *fence.PauseDetector // reset after Execution.Begin, which detects pauses itself

	mu  sync.Mutex
	err error // set once the leadership could not be confirmed
}

// renew returns nil if a request may be sent now. If the process was paused since the last proof, it
// commits the "running" entry again, which is idempotent and succeeds only on the leader.
func (p *leadershipProof) renew() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err == nil && p.pauses.Paused() {
		p.err = p.execution.Begin(p.workers)
		p.pauses.Reset()
	}
	return p.err
}

// proofKey is the context key of a command's *leadershipProof. The proof travels in the context
// because the Dialer interface is released and cannot get another parameter.
type proofKey struct{}

// confirmLeadership renews the proof in ctx. Requests that change nothing have none.
func confirmLeadership(ctx context.Context) error {
	if proof, ok := ctx.Value(proofKey{}).(*leadershipProof); ok {
		return proof.renew()
	}
	return nil
}
