package ingest

import (
	"cmp"
	"context"
	"sync"

	"github.com/kvctrl/kvctrl/registry"
)

// Expiry discards what a running engine cannot send again, such as the index of its disk, so it needs evidence that the
// engine has exited. This file collects that evidence on the leader. See "Expiry" in DESIGN.md.

// probesPerTimeout is how often a silent worker is probed within the worker timeout: once a minute by default.
const probesPerTimeout = 5

// exitWatch probes the silent workers in rounds, one at a time. The zero value is ready. Only one goroutine may call
// its methods, and it must finally wait for rounds.
type exitWatch struct {
	rounds sync.WaitGroup

	mu        sync.Mutex // also guards the silences
	silences  map[registry.WorkerRef]*silence
	isProbing bool
}

// silence is a period without a message from a worker.
type silence struct {
	began        registry.Micros
	probedAt     registry.Micros // 0 before the first probe
	failingSince registry.Micros // 0 unless the latest probe counts against the worker
	isReplaced   bool            // Another process has responded at its address since then.
}

// outlasts reports whether the probes will have failed for longer than the timeout if one fails at the given time.
func (s *silence) outlasts(timeout, at registry.Micros) bool {
	return s.failingSince != 0 && at-s.failingSince > timeout
}

// exited returns the workers whose probes have failed for the whole timeout, and starts the probes that are due.
func (x *exitWatch) exited(ctx context.Context, o *LivenessOptions, in reportInputs) map[registry.WorkerRef]bool {
	if in.Timeout == 0 {
		return nil
	}
	interval := in.Timeout / probesPerTimeout
	round := exitRound{probe: o.Probe, identify: o.Identify, registry: o.State.Registry(),
		at: in.Now, newest: map[string]registry.Micros{}}
	silences := map[registry.WorkerRef]*silence{}
	exited := map[registry.WorkerRef]bool{}

	x.mu.Lock()
	defer x.mu.Unlock()
	for _, w := range in.Workers {
		round.newest[w.Address()] = max(round.newest[w.Address()], w.Registered)
		lastSeen := max(w.Registered, w.LastSeen)
		round.hasHeard = round.hasHeard || !w.Unverified && in.Now-lastSeen < in.Timeout/2
		began := max(lastSeen, in.Since)
		if in.Now-began < interval || !canExpire(o.State.Registry(), w) {
			round.others = append(round.others, w)
			continue
		}
		s := x.silences[w.WorkerRef]
		if s == nil || s.began != began {
			s = &silence{began: began}
			if w.Beats { // The missing heartbeats stand for the probes so far.
				s.failingSince = began
			}
		}
		silences[w.WorkerRef] = s
		switch {
		case s.outlasts(in.Timeout, s.probedAt):
			exited[w.WorkerRef] = true
		case s.outlasts(in.Timeout, in.Now), in.Now-s.probedAt >= interval:
			round.silent = append(round.silent, silentWorker{w, s})
		case s.failingSince == 0:
			round.others = append(round.others, w)
		}
	}
	x.silences = silences
	if len(round.silent) > 0 && !x.isProbing {
		x.isProbing = true
		x.rounds.Go(func() { x.record(round, round.run(ctx)) }) // ends with its probes, or with ctx
	}
	return exited
}

// canExpire reports whether failed probes can show that a silent worker has exited. A worker without heartbeats may be
// idle, and a firewall may block its only port.
func canExpire(reg *registry.Registry, w registry.WorkerInfo) bool {
	hasTwoPorts := peerURL(w) != "" && !w.Unverified
	return w.Beats || hasTwoPorts || mayHaveExitedEarly(reg, w)
}

// record ends a round with the result of its run.
func (x *exitWatch) record(r exitRound, verdicts []verdict) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.isProbing = false
	for i, w := range r.silent {
		s := w.silence
		s.probedAt = r.at
		switch v := verdicts[i]; {
		case v == mayRun, v == mayBeBusy && !s.isReplaced:
			s.failingSince, s.isReplaced = 0, false
		default:
			s.failingSince = cmp.Or(s.failingSince, r.at)
			s.isReplaced = s.isReplaced || v == replaced
		}
	}
}
