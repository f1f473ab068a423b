package ingest

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file checks whether the workers can be reached at the addresses that they have registered. Package addresses and
// the status use the results.

const (
	addressCheckInterval = time.Second
	maxAddressChecks     = 128 // per interval, all at once
	// A failed check is repeated after a delay that doubles from firstAddressRetry to maxAddressRetry.
	firstAddressRetry = 2 * time.Second
	maxAddressRetry   = 30 * time.Second
	// newWorkerTime is how long after its registration a worker without heartbeats is assumed to be running.
	newWorkerTime = 15 * time.Second
)

// addressChecker connects once to the command port and the P2P port of each running worker, and repeats the checks that
// fail. Every replica does so for itself, because any of them may have to send commands. Only run's goroutine uses it.
type addressChecker struct {
	opts   Options
	checks map[addressOwner]*addressCheck
}

// addressOwner identifies one process of a worker at one address.
type addressOwner struct {
	registry.WorkerRef
	ip         string
	port       int64
	registered registry.Micros
}

// addressCheck is the state of the checks of one addressOwner.
type addressCheck struct {
	worker       registry.WorkerInfo // as of the latest check
	reached      bool                // the command port has responded
	failures     int
	reason       string    // of the latest failure
	firstFailure time.Time // in cluster time
	peerFailures int
	peerReason   string    // why the P2P port did not respond at the latest check, although the command port did
	done         bool      // both ports have responded
	nextAt       time.Time // monotonic
}

// run checks addresses until ctx ends. Owner: Serve.
func (a *addressChecker) run(ctx context.Context) {
	for backoff.Sleep(ctx, addressCheckInterval) {
		var checks sync.WaitGroup
		for _, c := range a.update() {
			checks.Go(func() { a.check(ctx, c) }) // ends after probeTimeout for each port
		}
		checks.Wait()
	}
}

// update publishes the results of earlier checks as hints in the registry, and returns the checks that are due.
func (a *addressChecker) update() (due []*addressCheck) {
	reg := a.opts.State.Registry()
	now := a.opts.Now()
	previous := a.checks
	a.checks = make(map[addressOwner]*addressCheck, len(previous))
	type verdicts struct{ command, peer string }
	changed := map[registry.WorkerRef]verdicts{}
	for claim := range reg.Claims() {
		owner := addressOwner{claim.WorkerRef, claim.IP, claim.Port, claim.Registered}
		c := previous[owner]
		if c == nil {
			c = &addressCheck{worker: registry.WorkerInfo{WorkerRef: claim.WorkerRef}}
		}
		a.checks[owner] = c
		verdict := c.verdict(claim, now)
		if verdict != claim.Unreachable || c.peerReason != claim.PeerUnreachable {
			changed[claim.WorkerRef] = verdicts{verdict, c.peerReason}
		}
		isRunning := micros(now)-max(claim.LastSeen, claim.LastEvent) <= registry.DefaultSuspectAfter
		isReported := verdict != "" || c.peerReason != ""
		isWorthChecking := claim.Port != 0 && (isRunning || isReported)
		if isWorthChecking && !c.done && !time.Now().Before(c.nextAt) {
			due = append(due, c)
		}
	}
	for worker, v := range changed {
		reg.UpdateAddressHints(worker, func(h *registry.AddressHints) {
			h.Unreachable = v.command
			h.PeerUnreachable = v.peer
		})
	}
	slices.SortStableFunc(due, func(x, y *addressCheck) int {
		return cmp.Or(cmp.Compare(x.priority(), y.priority()), x.nextAt.Compare(y.nextAt))
	})
	return due[:min(len(due), maxAddressChecks)]
}

// The priorities of checks, the most urgent first. Confirming a failure comes before new checks, so that the first
// unreachable worker is reported early even in a large fleet.
const (
	confirmingCheck = iota
	firstCheck
	repeatedCheck
)

func (c *addressCheck) priority() int {
	switch {
	case c.reached: // Only its P2P port is in doubt.
		return repeatedCheck
	case c.failures == 1:
		return confirmingCheck
	case c.failures == 0:
		return firstCheck
	}
	return repeatedCheck
}

// verdict returns the reason why a worker is unreachable, or "". A failed check also results from an engine that has
// stopped, as in a rolling restart, so it counts only if the worker was running at the time.
func (c *addressCheck) verdict(claim registry.Claim, now time.Time) string {
	if c.reached || c.failures < 2 {
		return ""
	}
	wasNew := micros(c.firstFailure.Add(-newWorkerTime)) < claim.Registered
	sendsNoHeartbeats := !c.worker.Beats && now.Sub(c.firstFailure) >= newWorkerTime
	isKnownToHaveRun := addresses.IsAliveAfter(&claim, micros(c.firstFailure))
	isAssumedToHaveRun := wasNew && sendsNoHeartbeats
	if isKnownToHaveRun || isAssumedToHaveRun {
		return c.reason
	}
	return ""
}

// check exchanges greetings with a worker's command port, and then with its P2P port. It sends no command.
func (a *addressChecker) check(ctx context.Context, c *addressCheck) {
	w, known := a.opts.State.Registry().Worker(c.worker.WorkerRef)
	if !known || w.Unverified {
		c.nextAt = time.Now().Add(firstAddressRetry)
		return
	}
	c.peerReason = ""
	if err := a.greet(ctx, w.Address()); err != nil {
		if c.failures == 0 {
			c.firstFailure = a.opts.Now()
		}
		c.worker = w
		c.reason = shortReason(err)
		c.nextAt = time.Now().Add(addressRetryDelay(c.failures))
		c.failures++
		return
	}
	c.reached = true
	if err := a.greetPeerPort(ctx, w); err != nil {
		c.peerReason = shortReason(err)
		c.nextAt = time.Now().Add(addressRetryDelay(c.peerFailures))
		c.peerFailures++
		return
	}
	c.done = true
}

// greetPeerPort checks a worker's P2P port, unless it has none or only its own machine can reach it.
func (a *addressChecker) greetPeerPort(ctx context.Context, w registry.WorkerInfo) error {
	at, ok := registry.ParsePeerURL(peerURL(w))
	if !ok || at.Host == "" || loopback.Is(at.Host) {
		return nil
	}
	return a.greet(ctx, net.JoinHostPort(at.Host, at.Port))
}

func (a *addressChecker) greet(ctx context.Context, address string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return a.opts.PeerResponds(ctx, "", address)
}

func addressRetryDelay(earlierFailures int) time.Duration {
	return min(firstAddressRetry<<min(earlierFailures, 8), maxAddressRetry)
}

// shortReason describes a failed connection without its addresses, so that all replicas use the same words.
func shortReason(err error) string {
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		return "no response"
	}
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err.Error()
}

// contestedWorkers caches the result of addresses.Book.Contested. Only runPeriodicTasks uses it.
type contestedWorkers struct {
	workers []registry.Claim
	// fingerprint is the sum of all registration times when workers was computed, so it changes when a worker registers
	// or is removed. It is 0 if workers is outdated.
	fingerprint registry.Micros
}

// confirmContestedWorkers records a contact for each worker that seems to have been replaced at its address, but whose
// connection to this replica still responds. An idle worker without heartbeats gives no other sign of life, and would
// receive the commands for its supposed successor.
func (s *Server) confirmContestedWorkers(contested *contestedWorkers) {
	reg := s.opts.State.Registry()
	var fingerprint registry.Micros
	for claim := range reg.Claims() {
		fingerprint += claim.Registered
	}
	if fingerprint != contested.fingerprint {
		contested.workers = addresses.Read(reg).Contested()
		contested.fingerprint = fingerprint
	}
	for _, w := range contested.workers {
		if s.senders.get(w.WorkerRef).connection.responds() {
			s.recordContact(w.WorkerRef, micros(s.opts.Now()), false)
			contested.fingerprint = 0
		}
	}
}
