package ingest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// deregister enqueues a worker's removal for the log.
func (s *Server) deregister(w registry.WorkerRef, at registry.Micros, prio priority, notify func(outcome)) error {
	return s.queue.add(prio, 0, func(b *fsm.Batch) int { return b.Deregister(w, at) }, notify)
}

// handleDeregistration removes a worker at its own request, unless a process at another address has taken over its
// name, as in a rollout that starts the new engine first. LMCache's controller ignores the address, so it is compared
// only for engines with the plugin.
func (s *Server) handleDeregistration(m *lmcache.DeRegisterMsg, at registry.Micros) error {
	w := worker(m.InstanceID, m.WorkerID)
	s.takeReport(w, m.Report)
	known, ok := s.opts.State.Registry().Worker(w)
	if ok && known.Plugin && (known.IP != m.IP || known.Port != m.Port) {
		s.workerLogger(w).Info("ignored the deregistration of a previous process", "ip", m.IP, "port", m.Port)
		return nil
	}
	return s.deregister(w, at, priorityEvent, func(o outcome) {
		if o.Result.Deregistered {
			s.workerLogger(w).Info("Deregistered instance-worker")
		}
	})
}

// An address belongs to one process. When a worker registers another worker's address, the other worker has exited, and
// is removed with its keys. This is needed because only workers with the plugin deregister, and an engine without a
// fixed instance ID gets a new name at each restart.
//
// If this replica's registry lags, the old worker stays registered. If a removed worker is in fact alive, its next
// message registers it again.

// rankStartWindow is the longest time between the registrations of the ranks of one engine. The ranks also exit
// together.
const rankStartWindow = registry.Micros(time.Minute / time.Microsecond)

// removeReplaced removes the workers that a new process has replaced at its address.
func (s *Server) removeReplaced(reg registry.Registration, from string) {
	for _, old := range s.replacedBy(reg, from) {
		w := old.WorkerRef
		err := s.deregister(w, reg.At, priorityRegistration, func(o outcome) {
			if o.Result.Deregistered {
				s.workerLogger(w).Info("Removed instance-worker: another worker registered at its address",
					"ip", reg.IP, "port", reg.Port, "new_instance", reg.Instance)
			}
		})
		if err != nil { // The worker stays registered, like an engine that exited without a successor.
			s.workerLogger(w).Warn("cannot remove a worker whose address was taken over by another worker", "error",
				err)
		}
	}
}

// replacedBy returns the workers that a registration proves to be gone: the one that had the
// address, and if that was another engine's, its other ranks too.
func (s *Server) replacedBy(reg registry.Registration, from string) (gone []registry.WorkerInfo) {
	if reg.Port == 0 {
		return nil
	}
	state := s.opts.State.Registry()
	for _, old := range state.WorkersAt(reg.IP, reg.Port) {
		if old.WorkerRef == reg.WorkerRef || !sameMachine(reg.IP, s.senders.get(old.WorkerRef).address, from) {
			continue
		}
		if old.Instance == reg.Instance {
			gone = append(gone, old)
			continue
		}
		for _, rank := range state.Workers(old.Instance) {
			if apart := rank.Registered - old.Registered; apart <= rankStartWindow && apart >= -rankStartWindow {
				gone = append(gone, rank)
			}
		}
	}
	return gone
}

// sameMachine reports whether two workers that have registered the same IP address are on one machine. sourceA and
// sourceB are the addresses from which their messages came, which may be a proxy's, or "" if unknown.
func sameMachine(registered, sourceA, sourceB string) bool {
	registered = strings.Trim(registered, "[]")
	areBothKnown := sourceA != "" && sourceB != ""
	if isAmbiguousHost(registered) {
		// Many machines have this address, and two of them may be behind one proxy. The address therefore counts only
		// if both workers have connected directly: from that address, or over loopback.
		isDirect := sourceA == registered || loopback.Is(sourceA)
		return areBothKnown && sourceA == sourceB && isDirect
	}
	// Two machines can share any other address only behind address translation, and their sources then usually differ.
	return !areBothKnown || sourceA == sourceB
}

// containerNetworks are those that Docker and Podman give to containers by default, the same
// ones on every host. Docker's last ones are left out: 172.31.0.0/16 is the default network
// of an AWS account, and 192.168.0.0/16 that of many offices.
var containerNetworks = []netip.Prefix{
	netip.MustParsePrefix("172.17.0.0/16"),
	netip.MustParsePrefix("172.18.0.0/15"),
	netip.MustParsePrefix("172.20.0.0/14"),
	netip.MustParsePrefix("172.24.0.0/14"),
	netip.MustParsePrefix("172.28.0.0/15"),
	netip.MustParsePrefix("172.30.0.0/16"),
	netip.MustParsePrefix("10.88.0.0/15"),
}

// isAmbiguousHost reports whether an address often means another machine elsewhere. A worker
// without a route to the internet registers 127.0.0.1.
func isAmbiguousHost(host string) bool {
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return host == "" || host == "localhost"
	}
	ip = ip.Unmap()
	within := func(n netip.Prefix) bool { return n.Contains(ip) }
	return !ip.IsGlobalUnicast() || slices.ContainsFunc(containerNetworks, within)
}

// Forget removes a worker and its keys, or every worker of an instance if worker is nil, as if the workers had
// deregistered. If none is registered, it dismisses those that have expired, so that they are no longer reported. It
// returns the IDs of the removed or dismissed workers. A running engine registers again with its next message.
//
// Errors: after cluster.ErrBusy and ErrStopped, nothing was removed. After ErrUnknownOutcome, the workers may have been
// removed. Forget is idempotent.
func (s *Server) Forget(ctx context.Context, instance string, worker *int64) (forgotten []int64, err error) {
	workers := s.opts.State.Registry().Workers(instance)
	workers = slices.DeleteFunc(workers, func(w registry.WorkerInfo) bool {
		isOtherInstance := w.Instance != instance // For an empty name, Workers returns all instances.
		isOtherWorker := worker != nil && w.Worker != *worker
		return isOtherInstance || isOtherWorker
	})
	if len(workers) == 0 {
		return s.dismiss(ctx, instance, worker)
	}
	outcomes := make([]chan outcome, len(workers))
	for i, w := range workers {
		outcomes[i] = make(chan outcome, 1)
		// A clock that was ahead at the registration must not make this seem older.
		at := max(micros(s.opts.Now()), w.Registered)
		err := s.deregister(w.WorkerRef, at, priorityRequest, func(o outcome) { outcomes[i] <- o })
		switch {
		case err != nil && i > 0:
			return nil, fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, err)
		case err != nil:
			return nil, notQueued(err)
		}
	}
	for i, w := range workers {
		o, err := awaitRemoval(ctx, outcomes[i])
		if err != nil {
			return nil, err
		}
		if o.Duplicate || o.Result.Deregistered {
			forgotten = append(forgotten, w.Worker)
		}
	}
	if len(forgotten) > 0 {
		slices.Sort(forgotten)
		s.opts.Logger.Info("Removed instance-workers on request", "instance", instance, "workers", forgotten)
	}
	return forgotten, nil
}

// dismiss is Forget for workers that are not registered. It logs the deregistration of one, which dismisses them all. A
// replica that has restarted may not know of an expiry that the others report, so it does that for any instance.
func (s *Server) dismiss(ctx context.Context, instance string, worker *int64) (dismissed []int64, err error) {
	ref := registry.WorkerRef{Instance: instance}
	for _, d := range s.opts.State.Registry().DepartedSince(0) {
		if d.Instance == instance && d.Why == registry.DepartedExpired && (worker == nil || d.Worker == *worker) {
			ref = d.WorkerRef
			dismissed = append(dismissed, d.Worker)
		}
	}
	if instance == "" || worker != nil && len(dismissed) == 0 {
		return nil, nil
	}
	done := make(chan outcome, 1)
	const longAgo = 1 // This spares a worker that registers meanwhile.
	if err := s.deregister(ref, longAgo, priorityRequest, func(o outcome) { done <- o }); err != nil {
		return nil, notQueued(err)
	}
	if _, err := awaitRemoval(ctx, done); err != nil {
		return nil, err
	}
	slices.Sort(dismissed)
	return slices.Compact(dismissed), nil
}

// notQueued converts an error of deregister to one of Forget.
func notQueued(err error) error {
	if errors.Is(err, errQueueFull) {
		return fmt.Errorf("%w: %w", cluster.ErrBusy, err)
	}
	return fmt.Errorf("%w: %w", cluster.ErrStopped, err)
}

// awaitRemoval waits until a deregistration is committed.
func awaitRemoval(ctx context.Context, done <-chan outcome) (o outcome, _ error) {
	select {
	case o = <-done:
	case <-ctx.Done():
		o.Err = ctx.Err()
	}
	if o.Err != nil {
		return o, fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, o.Err)
	}
	return o, nil
}
