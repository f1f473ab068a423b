package e2e

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// stopAndVerify stops the load and checks the cluster's guarantees. All replicas must
// be running. If drained is set, nothing was in flight to a replica that exited, and no
// worker may have lost events.
func (l *clusterLoad) stopAndVerify(drained bool) {
	l.t.Helper()
	digest, gaps := l.checkGuarantees(drained)
	l.checkStoredState(digest, gaps)
}

// checkGuarantees is stopAndVerify without the checks of the replicas' disks.
func (l *clusterLoad) checkGuarantees(drained bool) (digest Digest, gaps map[string]bool) {
	t := l.t
	t.Helper()
	l.stop()
	l.c.Await()
	awaitHeartbeats(t, l.workers()) // workers with a detected gap are told to run a full sync
	exposeTailLosses(t, l.workers(), l.random(3))
	l.awaitIndexed("all events")
	awaitHeartbeats(t, l.workers())
	l.awaitIndexed("all events and full syncs")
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
				l.t.Errorf("some replica found a prompt on %s, but the final lookup on replica %d returned %v",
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
// exited.
func (l *clusterLoad) checkNoLoss() {
	l.t.Helper()
	views, err := l.clients[l.c.indexOf(l.c.Leader())].workers()
	if err != nil {
		l.t.Fatal(err)
	}
	l.checkGaps(views, false)
}

// checkGaps returns the workers that show a gap. A worker may only have one if its replica has
// exited under load, because everything in flight on PUSH is then lost.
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
			// On a busy machine, a replica may not keep up after a pause, and newer events then overtake its backlog.
			// See docs/reference/guarantees.md.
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

// checkFullSyncs checks that only workers with a gap are told to run a full sync, and not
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
		asked := w.Stats().Syncs
		syncsWithoutGap := gap == 0 && v.SyncState != registry.SyncNone
		if asked > uint64(gap) || syncsWithoutGap {
			t.Errorf("worker %s had %d gaps and ran %d full syncs (state %s)", w, gap,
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
			t.Errorf("replica %d exited with code %d after SIGTERM, want 0", i, code)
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
			fullSyncRepairs := location == simworker.LocalCPU && !w.Outdated()
			if gaps[w.String()] && !fullSyncRepairs {
				continue
			}
			ref := registry.StreamRef{Instance: w.Instance(), Worker: w.Rank(),
				Location: location}
			for _, key := range w.Holds(location) {
				if !holds(state, registry.Key(key), ref) {
					t.Errorf("worker %s holds chunk %x in %s, but replica %d does not list it", w, key, location, i)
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
		hasLostEvents := logged[name] < sent
		if logged[name] > sent || gaps[name] != hasLostEvents {
			l.t.Errorf("worker %s has sent %d operations, the log has %d, and its gap flag is %v", name, sent,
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
	t.Logf("%.1f s: %.0f admits/s (target %.0f), %d commands (%.1f/s): %v, %d registrations, %d workers with "+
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
			"found: too little load for a meaningful run",
			admits, commands["done"], len(l.registered), l.hits.Load(), len(l.prompts.everSeen()))
	}
	for i := range l.lookups {
		if len(l.lookups[i].took) == 0 {
			t.Errorf("no lookup was made on replica %d while it was live", i)
		}
	}
	if *long && !l.busyMachine && !raceEnabled && admits < 0.9*l.target.admits {
		t.Errorf("%.0f admits/s were stored, want %.0f: the workers or the cluster cannot keep up", admits,
			l.target.admits)
	}
}

// admitRate returns the chunks stored per second. On a busy machine, it is below the target.
func (l *clusterLoad) admitRate() float64 {
	until := l.ended
	if until.IsZero() { // still running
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
