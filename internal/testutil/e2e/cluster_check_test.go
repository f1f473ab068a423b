package e2e

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// stopAndVerify ends the load and checks that the cluster has kept its promises. All replicas must
// be running. If drained is set, nothing was in flight to a replica that ended, and no
// worker may show a loss.
func (l *clusterLoad) stopAndVerify(drained bool) {
	l.t.Helper()
	digest, gaps := l.checkGuarantees(drained)
	l.checkStoredState(digest, gaps)
}

// checkGuarantees is settle without a look at the replicas' disks.
func (l *clusterLoad) checkGuarantees(drained bool) (digest Digest, gaps map[string]bool) {
	t := l.t
	t.Helper()
	l.stop()
	l.c.Await()
	awaitHeartbeats(t, l.workers()) // those with losses that show are asked for a full sync
	exposeTailLosses(t, l.workers(), l.random(3))
	l.awaitIndexed("all that was said")
	awaitHeartbeats(t, l.workers())
	l.awaitIndexed("all that was said, and what was made good")
	digest = l.c.Converge()

	l.checkPrompts()
	commands := l.checkCommands()
	l.checkRegistrations()
	gaps = l.checkFullSyncs(drained)
	began := time.Now()
	checked := l.registers.check(t, registerModel) + l.commandHistory.check(t, commandModel)
	l.report(commands, gaps, checked, time.Since(began))
	l.stopFleets()
	l.mu.Lock()
	for _, err := range l.errs {
		t.Error(err)
	}
	l.mu.Unlock()
	return digest, gaps
}

// checkPrompts checks that every replica finds everything that any replica has ever found.
func (l *clusterLoad) checkPrompts() {
	l.t.Helper()
	for i := range l.clients {
		for _, k := range l.prompts.everSeen() {
			hits, err := l.clients[i].lookup(k.tokens)
			if err != nil {
				l.t.Fatal(err)
			}
			if hits[k.instance] != len(k.tokens) {
				l.t.Errorf("a prompt was found on %s by some replica, and replica %d answers %v in the end",
					k.instance, i, hits)
			}
		}
	}
}

// checkRegistrations checks that every worker whose registration was confirmed is registered
// on every replica, at the same address.
func (l *clusterLoad) checkRegistrations() {
	l.t.Helper()
	for i, cl := range l.clients {
		views, err := cl.workers()
		if err != nil {
			l.t.Fatal(err)
		}
		for _, w := range l.registered {
			if v, known := views[w.instance+"/0"]; !known || v.IP != l.c.Host() || v.Port != w.port {
				l.t.Errorf("worker %s/0 was registered at port %d; replica %d: known %v, %s:%d", w.instance, w.port, i,
					known, v.IP, v.Port)
			}
		}
		for _, w := range l.workers() {
			if v, known := views[w.String()]; !known || v.Port != w.Port() {
				l.t.Errorf("worker %s at port %d: replica %d: known %v at port %d", w, w.Port(), i, known, v.Port)
			}
		}
	}
}

// checkNoLoss checks that so far no worker shows a gap unless its replica's process has
// ended.
func (l *clusterLoad) checkNoLoss() {
	l.t.Helper()
	views, err := l.clients[l.c.indexOf(l.c.Leader())].workers()
	if err != nil {
		l.t.Fatal(err)
	}
	l.checkGaps(views, false)
}

// checkGaps returns the workers that show a gap. A worker may only have one if its replica has
// ended under load, because everything in flight on PUSH is then lost.
func (l *clusterLoad) checkGaps(views map[string]workerView, drained bool) (gaps map[string]bool) {
	l.t.Helper()
	gaps = map[string]bool{}
	for _, w := range l.workers() {
		_, gap, lossy := views[w.String()].at(simworker.LocalCPU)
		_, diskGap, diskLossy := views[w.String()].at(simworker.LocalDisk)
		if gap+diskGap == 0 && !lossy && !diskLossy {
			continue
		}
		gaps[w.String()] = true
		if home := l.homes[w.String()]; drained || !l.restarted(home) {
			report := l.t.Errorf
			// On a busy machine, a replica may not keep up after a pause, and then it is overtaken. See
			// docs/reference/guarantees.md.
			if l.admitRate() < 0.9*l.target.admits {
				report = l.t.Logf
			}
			report("worker %s at replica %d lost events (gaps %d and %d, lossy %v and %v), but nothing was in flight "+
				"to a process that exited",
				w, home, gap, diskGap, lossy, diskLossy)
		}
	}
	return gaps
}

// checkFullSyncs checks that only workers with a gap are asked for a full sync, and not
// more often than they have gaps. It returns the workers with a gap.
func (l *clusterLoad) checkFullSyncs(drained bool) (gaps map[string]bool) {
	t := l.t
	t.Helper()
	views, err := l.clients[0].workers()
	if err != nil {
		t.Fatal(err)
	}
	gaps = l.checkGaps(views, drained)
	for _, w := range l.workers() {
		v := views[w.String()]
		_, gap, _ := v.at(simworker.LocalCPU)
		if asked := w.Stats().Syncs; asked > uint64(gap) || gap == 0 && v.SyncState != registry.SyncNone {
			t.Errorf("worker %s lost something %d times and was asked for %d full syncs (state %s)", w, gap,
				asked, v.SyncState)
		}
	}
	for _, w := range l.idle.Workers() {
		if gaps[w.String()] || w.Stats().Syncs > 0 {
			t.Errorf("worker %s was idle; it has gaps: %v, full syncs: %d", w, gaps[w.String()], w.Stats().Syncs)
		}
	}
	return gaps
}

// checkStoredState stops all replicas, as an operator does, and checks the data on one replica's
// disk: it must have the digest that all reported, and every chunk that the workers hold.
func (l *clusterLoad) checkStoredState(want Digest, gaps map[string]bool) {
	t := l.t
	t.Helper()
	exitCodes := make([]int, len(l.c.replicas))
	for i, r := range l.c.replicas {
		r.ExpectDown()
		exitCodes[i] = r.Terminate()
	}
	for i, code := range exitCodes {
		if code != 0 {
			t.Errorf("SIGTERM ended replica %d with exit code %d, want 0", i, code)
		}
	}
	for _, r := range l.c.replicas {
		wantNoFaults(t, r)
	}
	i := l.random(6).IntN(len(l.clients))
	log := openOffline(t, l.clients[i].r.DataDir)
	defer log.close(t)
	state := log.checkReplays(t, want, l.random(7))
	if len(l.clients) == 1 {
		l.checkGapsAgainstLog(log.loggedOps(t), gaps)
	}
	for _, w := range l.workers() {
		for _, location := range w.Locations() {
			if gaps[w.String()] && (location != simworker.LocalCPU || w.Outdated()) {
				continue // no full sync makes that good
			}
			ref := registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: w.Instance(), Worker: w.Rank()},
				Location: location}
			for _, key := range w.Holds(location) {
				if !holds(state, registry.Key(key), ref) {
					t.Errorf("worker %s holds chunk %x in %s, replica %d does not know", w, key, location, i)
					break
				}
			}
		}
	}
}

// checkGapsAgainstLog compares the gaps with a whole log. A worker with a gap must really have lost
// operations between its socket and the log. For a worker without one, the log must contain
// each operation once.
func (l *clusterLoad) checkGapsAgainstLog(logged map[string]uint64, gaps map[string]bool) {
	l.t.Helper()
	for _, w := range l.workers() {
		name, sent := w.String(), w.Stats().Sent.Operations
		if logged[name] > sent || gaps[name] == (logged[name] == sent) {
			l.t.Errorf("worker %s has sent %d operations, the log has %d, and its losses are %v", name, sent,
				logged[name], gaps[name])
		}
	}
}

func holds(state *registry.Registry, key registry.Key, by registry.StreamRef) bool {
	return slices.Contains(state.Holders(key), by)
}

// report prints the load that was reached, and fails the test if it was too small.
func (l *clusterLoad) report(commands map[string]int, gaps map[string]bool, checked int, checking time.Duration) {
	t := l.t
	t.Helper()
	took := l.ended.Sub(l.began).Seconds()
	admits := l.admitRate()
	t.Logf("%.1f s: %.0f admits/s of %.0f asked for, %d commands (%.1f/s): %v, %d registrations, %d workers with "+
		"losses, %d full syncs",
		took, admits, l.target.admits, len(l.commands), float64(len(l.commands))/took, commands, len(l.registered),
		len(gaps), countSyncs(l.workers()))
	for i := range l.lookups {
		f := &l.lookups[i]
		slices.Sort(f.took)
		t.Logf("replica %d: %.0f lookups/s while live, p50 %s, p99 %s, worst %s", i, float64(len(f.took))/took,
			quantile(f.took, 0.5), quantile(f.took, 0.99), quantile(f.took, 1))
	}
	var answered []time.Duration
	for _, s := range l.commands {
		if s.status != 0 {
			answered = append(answered, s.took)
		}
	}
	slices.Sort(answered)
	t.Logf("commands: p50 %s, p99 %s, worst %s; %d linearizability-checked operations in %s (%d reads, %d failed); "+
		"%d digests compared under load",
		quantile(answered, 0.5), quantile(answered, 0.99), quantile(answered,
			1), checked, checking.Round(time.Millisecond),
		l.reads.Load(), l.readFailures.Load(), l.c.Compared())
	// Without operations there can be no errors, and a register that is always empty is
	// linearizable.
	if admits == 0 || commands["done"] == 0 || len(l.registered) == 0 || l.hits.Load() == 0 ||
		len(l.prompts.everSeen()) == 0 {
		t.Errorf("%.0f admits/s, %d commands done, %d registrations, %d reads that found something, %d prompts "+
			"found: too little for this run to mean anything",
			admits, commands["done"], len(l.registered), l.hits.Load(), len(l.prompts.everSeen()))
	}
	for i := range l.lookups {
		if len(l.lookups[i].took) == 0 {
			t.Errorf("no lookup was made on replica %d while it was live", i)
		}
	}
	if *long && !l.busyMachine && !raceEnabled && admits < 0.9*l.target.admits {
		t.Errorf("%.0f admits/s were stored, want %.0f: the workers or the cluster cannot carry it", admits,
			l.target.admits)
	}
}

// admitRate returns how many chunks a second the workers have stored. On a busy machine, it is less than they want.
func (l *clusterLoad) admitRate() float64 {
	until := l.ended
	if until.IsZero() { // it goes on
		until = time.Now()
	}
	return float64(l.admits.Load()) / until.Sub(l.began).Seconds()
}

// quantile returns a quantile of sorted durations.
func quantile(sorted []time.Duration, q float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[min(len(sorted)-1, int(q*float64(len(sorted))))].Round(10 * time.Microsecond)
}
