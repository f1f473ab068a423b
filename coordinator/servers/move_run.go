package servers

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// promptUploadWait is how long a move waits for the rest of a long prompt. The request that submitted
	// the move adds it, also after a retry at the next leader.
	promptUploadWait = time.Minute
	// minResumedTimeout is the time that a new leader gives a move at least. It covers the election and
	// any difference between the replicas' clocks.
	minResumedTimeout = 30 * time.Second
	// maxIncompletePrefetches is how many prefetches in a row may miss keys before a move fails.
	maxIncompletePrefetches = 3
	// statusInterval is how often a move samples the target's count of temporary copies.
	statusInterval = 500 * time.Millisecond
)

// errEvidenceLost means that the target's copy is no longer confirmed, so the move starts over.
var errEvidenceLost = errors.New("the target's copy is no longer confirmed")

// moveRun carries out a move. Every step is idempotent, so a new leader starts from the top:
//
//  1. Survey which chunks the target has already. Those may be temporary copies.
//  2. Have the target prefetch the prompt.
//  3. Observe the target until its copy is confirmed.
//  4. Claim the source, prefetch once more, and delete the confirmed chunks from the source.
//
// Concurrency: the goroutine that calls runMove owns all fields.
type moveRun struct {
	*jobRun
	progress *directory.MoveProgress
	source   string
	target   directory.Server
	deadline time.Time

	request Prompt
	prompt  chunks.Prompt
	hashes  []string

	deletes *deleteLog
	samples temporarySamples
	// inherited says for each chunk whether the target had it before this move's prefetch.
	inherited []bool
	// newCopy and inheritedCopy are the evidence for the two kinds of chunks.
	newCopy, inheritedCopy *observedCopy
	// waitingFor says, for the timeout error, what the move is waiting for.
	waitingFor string
}

func runMove(ctx context.Context, run *jobRun) error {
	for began := time.Now(); !run.job.Move.PromptComplete(); {
		if time.Since(began) > promptUploadWait {
			return errors.New("the move was not submitted completely: retry it with a new event ID")
		}
		if err := run.sleep(ctx, acceptPollInterval); err != nil {
			return err
		}
	}
	m := newMoveRun(run)
	stop := m.directory.ObserveDeletes(m.deletes)
	defer stop()

	needsSurvey := !m.progress.Surveyed
	for {
		err := m.attempt(ctx, needsSurvey)
		if !errors.Is(err, errEvidenceLost) {
			return err
		}
		needsSurvey = true
		if err := m.wait(ctx, jobPollInterval); err != nil {
			return err
		}
	}
}

func newMoveRun(run *jobRun) *moveRun {
	spec := &run.job.Move
	stored := &spec.Prompt
	timeout := time.Duration(spec.TimeoutSeconds) * time.Second
	remaining := timeout - time.Since(time.UnixMicro(int64(run.job.Created)))
	m := &moveRun{
		jobRun:   run,
		progress: &run.job.MoveProgress,
		source:   run.job.Server.ID,
		deadline: time.Now().Add(min(max(remaining, minResumedTimeout), timeout)),
		request:  Prompt{Model: stored.Model, WorldSize: stored.WorldSize, Salt: stored.Salt, Tags: stored.Tags},
		prompt: chunks.Prompt{
			Space:  stored.Space,
			World:  int(stored.WorldSize),
			Width:  int(stored.HashBytes),
			Hashes: stored.Hashes,
		},
		deletes:    newDeleteLog(spec.Target.ID),
		waitingFor: "the target has not loaded the prompt",
	}
	for _, token := range stored.Tokens {
		m.request.Tokens = append(m.request.Tokens, int64(token))
	}
	if m.progress.Surveyed && m.directory.IndexState(spec.Target.ID) == directory.IndexIncomplete {
		// An index repair under the previous leader may have added chunks that the target had before the move.
		m.progress.InheritedChunks = int64(len(stored.Hashes) / max(m.prompt.Width, 1))
	}
	watched := map[chunkName]bool{}
	for hash := range slices.Chunk(stored.Hashes, max(m.prompt.Width, 1)) {
		m.inherited = append(m.inherited, int64(len(m.hashes)) < m.progress.InheritedChunks || !m.progress.Surveyed)
		m.hashes = append(m.hashes, string(hash))
		watched[chunkName{space: stored.Space, hash: string(hash)}] = true
	}
	m.deletes.watch(watched)
	return m
}

// attempt runs all steps of the move once. It returns errEvidenceLost if they must be repeated.
func (m *moveRun) attempt(ctx context.Context, needsSurvey bool) error {
	if err := m.wait(ctx, 0); err != nil {
		return err
	}
	if needsSurvey {
		if err := m.survey(ctx); err != nil {
			return err
		}
	}
	epoch := m.directory.Standing(m.target.ID).Epoch
	if err := m.loadAll(ctx); err != nil {
		return err
	}
	observe := func(isNew bool) *observedCopy {
		observed := observeCopy(m.target.ID, m.progress.BaselineTemporary)
		observed.evidence.Prefetched = true
		observed.evidence.Epoch = epoch
		observed.evidence.NewCopy = isNew
		return observed
	}
	m.newCopy = observe(true)
	m.inheritedCopy = observe(false)

	if err := m.awaitConfirmation(ctx); err != nil || m.job.Move.KeepSource {
		return err
	}
	if err := m.claimSource(ctx); err != nil {
		return err
	}
	// The last report of an idle server may be lost without a trace, and another move may have deleted
	// from the target until the claim. So ask the target itself once more.
	if err := m.loadAll(ctx); err != nil {
		return err
	}
	// That prefetch also succeeds with a temporary copy that has just replaced the confirmed one. The
	// report of the confirmed copy's delete would then still be in flight.
	if m.client.status(ctx, m.target).temporaryKeys != 0 {
		if err := m.wait(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
	return m.deleteFromSource(ctx)
}

// wait sleeps, and updates the move's progress. It returns an error if the move must not continue.
func (m *moveRun) wait(ctx context.Context, d time.Duration) error {
	if err := m.sleep(ctx, d); err != nil {
		return err
	}
	spec := &m.job.Move
	if state, _ := m.directory.ProcessState(spec.Target); state != directory.ProcessRunning {
		return serverLeft(spec.Target.ID)
	}
	m.target, _ = m.directory.Server(spec.Target.ID)
	for _, id := range []string{m.source, spec.Target.ID} {
		if m.directory.MultiNode(id) {
			return multiNodeError(id)
		}
	}
	if m.directory.Draining(spec.Target.ID) {
		return &DrainingError{ID: spec.Target.ID}
	}
	if size := m.directory.ChunkSize(); size != 0 && size != spec.ChunkSize {
		return fmt.Errorf("the chunk size changed from %d to %d during the move", spec.ChunkSize, size)
	}
	if m.progress.Accepted && m.progressDue() {
		m.countTargetKeys()
		if _, err := m.save(ctx); err != nil {
			return err
		}
	}
	if time.Now().After(m.deadline) {
		return fmt.Errorf("timed out after %d s, so %s keeps the prompt: %s",
			spec.TimeoutSeconds, Quote(m.source), m.waitingFor)
	}
	return nil
}

func multiNodeError(id string) error {
	return jobErrorf(causeUnsupported, "MP server %s holds one part of a multi-node engine's KV cache; "+
		"LMCache cannot copy such parts between servers", Quote(id))
}

func bufferOnlyError(id string) error {
	return jobErrorf(causeUnsupported, "MP server %s never evicts from L1 (--eviction-policy noop), "+
		"so copied chunks would fill its buffer permanently", Quote(id))
}

// survey records which chunks the target has before the prefetch, and how many temporary copies.
func (m *moveRun) survey(ctx context.Context) error {
	status := m.client.status(ctx, m.target)
	for retries := newRequestRetries(status.requested); !status.reachable && retries.wait(ctx); {
		status = m.client.status(ctx, m.target)
	}
	if status.bufferOnly {
		return bufferOnlyError(m.target.ID)
	}
	if status.reachable && status.temporaryKeys != 0 {
		// Let the reports of the temporary copies that the status has counted arrive.
		if err := m.wait(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
	deleted := m.deletes.take()
	// If the count has risen since the previous survey, the chunks that were new then may be temporary.
	countHasRisen := m.progress.Surveyed && status.temporaryKeys > m.progress.BaselineTemporary
	m.progress.InheritedChunks = 0
	for i, hash := range m.hashes {
		present := len(m.keysInL1(m.target.ID, i)) > 0
		storedAgain := deleted[m.onTarget(hash)]
		repaired := m.deletes.wasRepaired(m.onTarget(hash))
		m.inherited[i] = present && (m.inherited[i] || storedAgain || repaired || countHasRisen)
		if m.inherited[i] {
			m.progress.InheritedChunks = int64(i + 1)
		}
	}
	m.progress.BaselineTemporary = status.temporaryKeys
	m.progress.Surveyed = true
	_, err := m.save(ctx)
	return err
}

// loadAll has the target prefetch the prompt until a prefetch finds all of it.
func (m *moveRun) loadAll(ctx context.Context) error {
	for incomplete := 0; ; {
		result, err := m.prefetch(ctx)
		requestErr, requestFailed := errors.AsType[*Error](err)
		switch {
		case requestFailed && m.progress.Accepted && requestErr.Failure != Refused:
			m.waitingFor = err.Error() // The target has responded before, so this may pass.
		case err != nil:
			return err
		case result.foundAll():
			return nil
		case m.peersMayBeMissing():
		default:
			incomplete++
			if incomplete == maxIncompletePrefetches {
				return m.incompleteLoadError(result)
			}
		}
		if err := m.wait(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
}

// peersMayBeMissing reports whether one of the two servers is too new for P2P to work.
func (m *moveRun) peersMayBeMissing() bool {
	source, _ := m.directory.Server(m.source)
	return min(registrationAge(source), registrationAge(m.target)) < peerAttachGrace
}

func (m *moveRun) incompleteLoadError(result prefetchResult) error {
	hint := "the source may have evicted it, or the servers may lack P2P and shared storage"
	if len(m.directory.Chunks().Groups(m.key(0, m.job.Move.Prompt.KVRanks[0]))) > 0 && result.foundKeys == 0 {
		hint = "LMCache cannot prefetch models with sliding-window or recurrent object groups"
	}
	return fmt.Errorf("%s loaded %d of %d keys, so %s keeps the prompt: %s",
		Quote(m.target.ID), result.foundKeys, result.totalKeys, Quote(m.source), hint)
}

// prefetch submits one prefetch to the target and waits for its end.
func (m *moveRun) prefetch(ctx context.Context) (prefetchResult, error) {
	retries := newRequestRetries(time.Now())
	submitted, err := m.client.Prefetch(ctx, m.target, m.request)
	for (failedWith(err, Unreachable) || failedWith(err, NoAnswer)) && retries.wait(ctx) {
		submitted, err = m.client.Prefetch(ctx, m.target, m.request) // A prefetch is idempotent.
	}
	if err != nil {
		return prefetchResult{}, fmt.Errorf("prefetch on %s failed: %w", Quote(m.target.ID), err)
	}
	m.progress.Accepted = true
	m.countTargetKeys()
	if _, err := m.save(ctx); err != nil {
		m.cleaner.add(m.target.ID, submitted.ID)
		return prefetchResult{}, err
	}
	if submitted.ID == "" {
		return prefetchResult{forgotten: true}, nil
	}
	m.waitingFor = Quote(m.target.ID) + " has not finished its prefetch"
	for began := time.Now(); ; {
		if err := m.wait(ctx, prefetchPollDelay(time.Since(began), 16)); err != nil {
			m.cleaner.add(m.target.ID, submitted.ID)
			return prefetchResult{}, err
		}
		if result, ended := m.client.pollPrefetch(ctx, m.target, submitted.ID); ended {
			return result, nil
		}
	}
}

// awaitConfirmation observes the target until the chunks that this move has loaded are confirmed. For
// inherited chunks it waits only a limited time; the source keeps those that remain unconfirmed. The
// move fails if all chunks may be temporary.
func (m *moveRun) awaitConfirmation(ctx context.Context) error {
	var repair sync.WaitGroup
	defer repair.Wait()
	repairCtx, cancelRepair := context.WithCancel(ctx)
	defer cancelRepair()
	repairStarted := false

	var sampled time.Time
	for {
		if time.Since(sampled) >= statusInterval && m.newCopy.evidence.FewestTemporary != 0 {
			status := m.client.status(ctx, m.target)
			m.samples = m.samples.add(&status)
			sampled = time.Now()
		}
		// Read the directory first, so that confirm knows of every repair that has contributed to the result.
		reportedAll := m.targetReportedAll()
		newState, inheritedState, err := m.confirm()
		if err != nil {
			return err
		}
		observed := time.Since(m.newCopy.since)
		lastChance := time.Until(m.deadline) < 2*directory.ReportLag && observed >= directory.ReportLag
		inheritedSettled := inheritedState == directory.CopyConfirmed || inheritedState == directory.CopyPresumed ||
			inheritedState == directory.CopyMaybeTemporary && (observed >= directory.BusyObservation || lastChance)

		switch {
		case !reportedAll:
			m.waitingFor = Quote(m.target.ID) + " has not reported all chunks"
			if observed > 2*reportedWithin {
				return fmt.Errorf("%s finished its prefetch but did not report all chunks, so %s keeps the prompt",
					Quote(m.target.ID), Quote(m.source))
			}
			if !repairStarted && observed >= indexRepairDelay && m.directory.KnowsLevel4() {
				repairStarted = true
				if err := m.startRepair(repairCtx, &repair); err != nil {
					return err
				}
			}
		case slices.Contains(m.inherited, false) && newState != directory.CopyConfirmed:
			m.waitingFor = m.describeDoubt(newState)
		case slices.Contains(m.inherited, true) && !inheritedSettled:
			m.waitingFor = m.describeDoubt(inheritedState)
		case !slices.Contains(m.inherited, false) && inheritedState == directory.CopyMaybeTemporary:
			m.countUnconfirmedKeys(inheritedState)
			return fmt.Errorf("no chunk is confirmed, so %s keeps the prompt: %s",
				Quote(m.source), m.describeDoubt(inheritedState))
		default:
			m.countTargetKeys()
			m.countUnconfirmedKeys(inheritedState)
			return nil
		}
		if err := m.wait(ctx, jobPollInterval); err != nil {
			return err
		}
	}
}

// startRepair starts an index repair for the prompt on the target. The repair runs until it is complete or ctx ends.
func (m *moveRun) startRepair(ctx context.Context, running *sync.WaitGroup) error {
	// The next leader cannot tell which chunks the repair has added, so it must treat all chunks as inherited.
	m.progress.InheritedChunks = int64(len(m.hashes))
	if _, err := m.save(ctx); err != nil {
		return err
	}
	target := m.target
	running.Go(func() { m.repairIndex(ctx, target, m.prompt, m.request) })
	return nil
}

// confirm returns the states of the target's copies of the new and of the inherited chunks.
//
// Errors: errEvidenceLost.
func (m *moveRun) confirm() (newState, inheritedState directory.CopyState, err error) {
	m.inheritRepairedChunks()
	if deleted := m.deletes.take(); deleted != nil {
		for i, hash := range m.hashes {
			if deleted[m.onTarget(hash)] {
				m.inherited[i] = true // unless the next survey finds the chunk absent
			}
		}
		m.waitingFor = Quote(m.target.ID) + " keeps deleting chunks of the prompt"
		return 0, 0, errEvidenceLost
	}
	standing := m.directory.Standing(m.target.ID)
	newState = m.newCopy.confirm(standing, m.samples, time.Now())
	inheritedState = m.inheritedCopy.confirm(standing, m.samples, time.Now())
	if newState == directory.CopyUnproven {
		return 0, 0, errEvidenceLost // The target has lost events since the prefetch.
	}
	return newState, inheritedState, nil
}

// inheritRepairedChunks treats the chunks that an index repair has added as if the target had them before the move.
func (m *moveRun) inheritRepairedChunks() {
	for i, hash := range m.hashes {
		if m.deletes.wasRepaired(m.onTarget(hash)) {
			m.inherited[i] = true
			m.progress.InheritedChunks = max(m.progress.InheritedChunks, int64(i+1))
		}
	}
}

func (m *moveRun) describeDoubt(state directory.CopyState) string {
	if state == directory.CopyMaybeTemporary || state == directory.CopyPresumed {
		return "the copy on " + Quote(m.target.ID) + " may be temporary, because requests are reading from peers " +
			"or L2 there (--l2-prefetch-policy retain avoids temporary copies)"
	}
	return Quote(m.target.ID) + " has missed heartbeats"
}

// targetReportedAll reports whether, by the directory, an engine can read the whole prompt from the
// target's L1.
func (m *moveRun) targetReportedAll() bool {
	return slices.ContainsFunc(m.directory.Chunks().Usable(m.prompt, nil), func(p chunks.Prefix) bool {
		return p.Instance == m.target.ID && p.L1 == len(m.hashes)
	})
}

// countTargetKeys updates the numbers of keys that the target has and lacks.
func (m *moveRun) countTargetKeys() {
	var loaded, missing int64
	for i := range m.hashes {
		atTarget := len(m.keysInL1(m.target.ID, i))
		expected := max(len(m.keysInL1(m.source, i)), len(m.job.Move.Prompt.KVRanks))
		loaded += int64(atTarget)
		missing += int64(max(expected-atTarget, 0))
	}
	m.progress.LoadedKeys = max(m.progress.LoadedKeys, loaded)
	m.progress.MissingKeys = missing
}

// countUnconfirmedKeys updates the number of the target's keys that may be temporary.
func (m *moveRun) countUnconfirmedKeys(inheritedState directory.CopyState) {
	m.progress.UnconfirmedKeys = 0
	for i, inherited := range m.inherited {
		if inherited && inheritedState != directory.CopyConfirmed {
			m.progress.UnconfirmedKeys += int64(len(m.keysInL1(m.target.ID, i)))
		}
	}
}

// onTarget names one of the prompt's chunks on the target.
func (m *moveRun) onTarget(hash string) serverChunk {
	return serverChunk{server: m.target.ID, chunkName: chunkName{space: m.prompt.Space, hash: hash}}
}

// key returns the key of one rank of a chunk in object group 0.
func (m *moveRun) key(chunk int, kvRank int64) chunks.Key {
	space := m.prompt.Space
	hash := []byte(m.hashes[chunk])
	return chunks.Key{Hash: hash, Model: space.Model, Salt: space.Salt, Tags: space.Tags, Rank: kvRank}
}

// keysInL1 returns the keys of a chunk, in all object groups, that the directory lists in a server's L1.
func (m *moveRun) keysInL1(server string, chunk int) (keys []chunks.Key) {
	table := m.directory.Chunks()
	for _, kvRank := range m.job.Move.Prompt.KVRanks {
		key := m.key(chunk, kvRank)
		for _, key.Group = range append([]int64{0}, table.Groups(key)...) {
			if listedInL1(table, server, key) {
				keys = append(keys, key)
			}
		}
	}
	return keys
}
