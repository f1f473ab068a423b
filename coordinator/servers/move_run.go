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
	// promptUploadWait is how long a move waits for the remaining log entries of a prompt that is too long for one
	// entry. Commander.Move proposes those entries, also when the client retries at a new leader.
	promptUploadWait = time.Minute
	// minResumedTimeout is the minimum time that a new leader allows a resumed move, unless the move's entire
	// timeout is shorter. It covers the election and any difference between the replicas' clocks.
	minResumedTimeout = 30 * time.Second
	// maxIncompletePrefetches is how many prefetches in a row may miss keys before a move fails.
	maxIncompletePrefetches = 3
	// statusInterval is how often a move samples the target's count of temporary copies.
	statusInterval = 500 * time.Millisecond
)

// errEvidenceLost means that the target deleted a chunk, lost cache events or became unusable after the prefetch.
// The move can no longer rely on the target's copy, so runMove repeats all steps.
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
	// progress points to the move's progress in the working copy of the job. save stores changes to it.
	progress *directory.MoveProgress
	// source is the ID of the server from which the prompt is moved.
	source string
	// target is the registration of the server to which the prompt is moved. refreshTarget updates it.
	target directory.Server
	// deadline is the time at which the move fails with a timeout.
	deadline time.Time

	// prefetchRequest is the prompt as token IDs. It is the body of each prefetch request to the target.
	prefetchRequest Prompt
	// prompt is the same prompt as chunk hashes, for lookups in the directory.
	prompt chunks.Prompt
	// hashes holds the hash of each chunk, in prompt order. Methods identify a chunk by its index in hashes.
	hashes []string

	// targetDeletes records which chunks of the prompt the target deletes from L1 during the move.
	targetDeletes *deleteLog
	// temporaryCounts holds the target's recent counts of temporary L1 keys, from GET /status. The counts show
	// whether the target's copy may be temporary.
	temporaryCounts temporarySamples
	// inherited is true at a chunk's index if the target may have had the chunk before this move's prefetch. Such a
	// chunk may be a temporary copy, so it needs stronger evidence than a chunk that the move has loaded.
	inherited []bool
	// newCopy is the evidence that the target durably holds the chunks that this move has loaded, and inheritedCopy
	// is the evidence for the inherited chunks. Each attempt resets both.
	newCopy, inheritedCopy *observedCopy
	// waitingFor describes the condition that the move is waiting for. The timeout error includes this text.
	waitingFor string
}

// runMove executes a move job and returns nil if the move succeeds. It first waits up to promptUploadWait for the
// entire prompt to be committed. It then runs the steps of the move, and repeats them after each errEvidenceLost
// until the move's deadline.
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
	stop := m.directory.ObserveDeletes(m.targetDeletes)
	defer stop()

	needsSurvey := !m.progress.Surveyed
	for {
		err := m.attempt(ctx, needsSurvey)
		if !errors.Is(err, errEvidenceLost) {
			return err
		}
		needsSurvey = true
		if err := m.sleepAndCheck(ctx, jobPollInterval); err != nil {
			return err
		}
	}
}

// newMoveRun returns the state for executing a move whose prompt is completely stored. It computes the deadline from
// the job's creation time, and restores from the stored progress which chunks are inherited.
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
		prefetchRequest: Prompt{
			Model: stored.Model, WorldSize: stored.WorldSize, Salt: stored.Salt, Tags: stored.Tags,
		},
		prompt: chunks.Prompt{
			Space:  stored.Space,
			World:  int(stored.WorldSize),
			Width:  int(stored.HashBytes),
			Hashes: stored.Hashes,
		},
		targetDeletes: newDeleteLog(spec.Target.ID),
		waitingFor:    "the target has not loaded the prompt",
	}
	for _, token := range stored.Tokens {
		m.prefetchRequest.Tokens = append(m.prefetchRequest.Tokens, int64(token))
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
	m.targetDeletes.watch(watched)
	return m
}

// attempt runs the steps of the move once: survey the target if needsSurvey is true, prefetch, wait for
// confirmation, and delete from the source unless the move keeps the source's chunks. It returns errEvidenceLost if
// the steps must be repeated.
func (m *moveRun) attempt(ctx context.Context, needsSurvey bool) error {
	if err := m.refresh(ctx); err != nil {
		return err
	}
	if err := m.checkAndSaveProgress(ctx); err != nil {
		return err
	}
	if needsSurvey {
		if err := m.surveyTarget(ctx); err != nil {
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
		if err := m.sleepAndCheck(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
	return m.deleteFromSource(ctx)
}

// sleepAndCheck sleeps for d and then calls checkAndSaveProgress. It returns early with an error if ctx ends, the job
// is cancelled or the source server leaves.
func (m *moveRun) sleepAndCheck(ctx context.Context, d time.Duration) error {
	if err := m.sleep(ctx, d); err != nil {
		return err
	}
	return m.checkAndSaveProgress(ctx)
}

// checkAndSaveProgress returns an error if the move must abort: refreshTarget or checkPreconditions fails, or the
// move's deadline has passed. Once the target has accepted the move, it also stores the current key counts, at most
// once per progressInterval. The caller must have just called refresh or sleep.
func (m *moveRun) checkAndSaveProgress(ctx context.Context) error {
	if err := m.refreshTarget(); err != nil {
		return err
	}
	if err := m.checkPreconditions(); err != nil {
		return err
	}
	if m.progress.Accepted && m.progressDue() {
		m.countTargetKeys()
		if _, err := m.save(ctx); err != nil {
			return err
		}
	}
	if time.Now().After(m.deadline) {
		return fmt.Errorf("timed out after %d s, so %s keeps the prompt: %s",
			m.job.Move.TimeoutSeconds, Quote(m.source), m.waitingFor)
	}
	return nil
}

// refreshTarget reloads m.target from the directory. It returns an error if the target process that the move was
// created for is no longer running under the same registration.
func (m *moveRun) refreshTarget() error {
	spec := &m.job.Move
	if state, _ := m.directory.ProcessState(spec.Target); state != directory.ProcessRunning {
		return serverLeftError(spec.Target.ID)
	}
	m.target, _ = m.directory.Server(spec.Target.ID)
	return nil
}

// checkPreconditions returns an error if the source or the target belongs to a multi-node engine, the target is being
// drained, or the fleet's chunk size differs from the one with which the prompt was hashed.
func (m *moveRun) checkPreconditions() error {
	spec := &m.job.Move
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
	return nil
}

// multiNodeError returns the job failure for a server that cannot take part in a job because it holds only one
// node's share of a multi-node engine's KV cache.
func multiNodeError(id string) error {
	return jobErrorf(causeUnsupported, "MP server %s holds one part of a multi-node engine's KV cache; "+
		"LMCache cannot copy such parts between servers", Quote(id))
}

// bufferOnlyError returns the job failure for a target that cannot receive copies because it never evicts from L1.
func bufferOnlyError(id string) error {
	return jobErrorf(causeUnsupported, "MP server %s never evicts from L1 (--eviction-policy noop), "+
		"so copied chunks would fill its buffer permanently", Quote(id))
}

// surveyTarget records the target's state before the prefetch: which chunks of the prompt are already in its L1
// (m.inherited) and how many temporary keys it has. It stores both in the job's progress for the next leader. It
// fails if the target never evicts from L1.
func (m *moveRun) surveyTarget(ctx context.Context) error {
	status := m.client.status(ctx, m.target)
	for retries := newRequestRetries(status.requested); !status.reachable && retries.wait(ctx); {
		status = m.client.status(ctx, m.target)
	}
	if status.bufferOnly {
		return bufferOnlyError(m.target.ID)
	}
	if status.reachable && status.temporaryKeys != 0 {
		// Let the reports of the temporary copies that the status has counted arrive.
		if err := m.sleepAndCheck(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
	deleted := m.targetDeletes.take()
	// If the count has risen since the previous survey, the chunks that were new then may be temporary.
	countHasRisen := m.progress.Surveyed && status.temporaryKeys > m.progress.BaselineTemporary
	m.progress.InheritedChunks = 0
	for i, hash := range m.hashes {
		present := len(m.keysInL1(m.target.ID, i)) > 0
		storedAgain := deleted[m.onTarget(hash)]
		repaired := m.targetDeletes.wasRepaired(m.onTarget(hash))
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

// loadAll repeats the prefetch on the target until one prefetch finds all keys of the prompt. It fails after
// maxIncompletePrefetches incomplete results; results do not count while a server is too new to have P2P peers. A
// rejected request fails the move. Other request errors are retried once the target has accepted a prefetch.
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
		if err := m.sleepAndCheck(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
}

// peersMayBeMissing reports whether the source or the target registered less than peerAttachGrace ago, and may
// therefore not have discovered its P2P peers yet.
func (m *moveRun) peersMayBeMissing() bool {
	source, _ := m.directory.Server(m.source)
	return min(registrationAge(source), registrationAge(m.target)) < peerAttachGrace
}

// incompleteLoadError returns the error for a move whose prefetches keep missing keys. The message has the key
// counts from result and the most likely cause.
func (m *moveRun) incompleteLoadError(result prefetchResult) error {
	hint := "the source may have evicted it, or the servers may lack P2P and shared storage"
	if len(m.directory.Chunks().Groups(m.key(0, m.job.Move.Prompt.KVRanks[0]))) > 0 && result.foundKeys == 0 {
		hint = "LMCache cannot prefetch models with sliding-window or recurrent object groups"
	}
	return fmt.Errorf("%s loaded %d of %d keys, so %s keeps the prompt: %s",
		Quote(m.target.ID), result.foundKeys, result.totalKeys, Quote(m.source), hint)
}

// prefetch submits one prefetch of the prompt to the target, retrying connection errors, and polls until the
// prefetch ends. After the submission it stores the move as accepted, which lets Commander.Move return. If the move
// aborts while polling, the prefetch is handed to the prefetchCleaner.
func (m *moveRun) prefetch(ctx context.Context) (prefetchResult, error) {
	retries := newRequestRetries(time.Now())
	submitted, err := m.client.Prefetch(ctx, m.target, m.prefetchRequest)
	for (failedWith(err, Unreachable) || failedWith(err, NoAnswer)) && retries.wait(ctx) {
		submitted, err = m.client.Prefetch(ctx, m.target, m.prefetchRequest) // A prefetch is idempotent.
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
		if err := m.sleepAndCheck(ctx, prefetchPollDelay(time.Since(began), 16)); err != nil {
			m.cleaner.add(m.target.ID, submitted.ID)
			return prefetchResult{}, err
		}
		if result, ended := m.client.pollPrefetch(ctx, m.target, submitted.ID); ended {
			return result, nil
		}
	}
}

// awaitConfirmation polls until the directory lists the entire prompt in the target's L1 and the chunks that this
// move has loaded are confirmed as not temporary. For inherited chunks it waits only a limited time; the source
// keeps those that remain unconfirmed. If the target's store events are overdue, it starts an index repair. It fails
// if the target does not report all chunks within twice eventReportTimeout, or if every chunk may be temporary.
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
			m.temporaryCounts = m.temporaryCounts.add(&status)
			sampled = time.Now()
		}
		// Read the directory first, so that targetCopyStates knows of every repair that has contributed to the result.
		reportedAll := m.targetReportedAll()
		newState, inheritedState, err := m.targetCopyStates()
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
			if observed > 2*eventReportTimeout {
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
			m.waitingFor = m.describeUnconfirmed(newState)
		case slices.Contains(m.inherited, true) && !inheritedSettled:
			m.waitingFor = m.describeUnconfirmed(inheritedState)
		case !slices.Contains(m.inherited, false) && inheritedState == directory.CopyMaybeTemporary:
			m.countUnconfirmedKeys(inheritedState)
			return fmt.Errorf("no chunk is confirmed, so %s keeps the prompt: %s",
				Quote(m.source), m.describeUnconfirmed(inheritedState))
		default:
			m.countTargetKeys()
			m.countUnconfirmedKeys(inheritedState)
			return nil
		}
		if err := m.sleepAndCheck(ctx, jobPollInterval); err != nil {
			return err
		}
	}
}

// startRepair stores all chunks as inherited in the job's progress, and then starts repairIndex for the prompt on
// the target, in a goroutine of running. The repair continues until it is complete or ctx ends.
func (m *moveRun) startRepair(ctx context.Context, running *sync.WaitGroup) error {
	// The next leader cannot tell which chunks the repair has added, so it must treat all chunks as inherited.
	m.progress.InheritedChunks = int64(len(m.hashes))
	if _, err := m.save(ctx); err != nil {
		return err
	}
	target := m.target
	running.Go(func() { m.repairIndex(ctx, target, m.prompt, m.prefetchRequest) })
	return nil
}

// targetCopyStates evaluates the target's copy of the prompt. newState applies to the chunks that this move has
// loaded, and inheritedState to the chunks that the target had before. It consumes the recorded deletes and marks
// deleted and repaired chunks as inherited. It fails if the target has deleted a chunk or lost cache events.
//
// Errors: errEvidenceLost.
func (m *moveRun) targetCopyStates() (newState, inheritedState directory.CopyState, err error) {
	m.inheritRepairedChunks()
	if deleted := m.targetDeletes.take(); deleted != nil {
		for i, hash := range m.hashes {
			if deleted[m.onTarget(hash)] {
				m.inherited[i] = true // unless the next survey finds the chunk absent
			}
		}
		m.waitingFor = Quote(m.target.ID) + " keeps deleting chunks of the prompt"
		return 0, 0, errEvidenceLost
	}
	standing := m.directory.Standing(m.target.ID)
	newState = m.newCopy.confirm(standing, m.temporaryCounts, time.Now())
	inheritedState = m.inheritedCopy.confirm(standing, m.temporaryCounts, time.Now())
	if newState == directory.CopyUnproven {
		return 0, 0, errEvidenceLost // The target has lost events since the prefetch.
	}
	return newState, inheritedState, nil
}

// inheritRepairedChunks treats the chunks that an index repair has added as if the target had them before the move.
func (m *moveRun) inheritRepairedChunks() {
	for i, hash := range m.hashes {
		if m.targetDeletes.wasRepaired(m.onTarget(hash)) {
			m.inherited[i] = true
			m.progress.InheritedChunks = max(m.progress.InheritedChunks, int64(i+1))
		}
	}
}

// describeUnconfirmed returns the explanation, for error messages, of why a copy on the target that is in the given
// state does not count as confirmed.
func (m *moveRun) describeUnconfirmed(state directory.CopyState) string {
	if state == directory.CopyMaybeTemporary || state == directory.CopyPresumed {
		return "the copy on " + Quote(m.target.ID) + " may be temporary, because requests are reading from peers " +
			"or L2 there (--l2-prefetch-policy retain avoids temporary copies)"
	}
	return Quote(m.target.ID) + " has missed heartbeats"
}

// targetReportedAll reports whether the directory lists every chunk of the prompt in the target's L1, with all the
// keys that an engine needs to read it.
func (m *moveRun) targetReportedAll() bool {
	return slices.ContainsFunc(m.directory.Chunks().Usable(m.prompt, nil), func(p chunks.Prefix) bool {
		return p.Instance == m.target.ID && p.L1 == len(m.hashes)
	})
}

// countTargetKeys sets the progress fields LoadedKeys and MissingKeys to the numbers of the prompt's keys that the
// directory does and does not list in the target's L1. LoadedKeys never decreases.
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

// countUnconfirmedKeys sets the progress field UnconfirmedKeys to the number of the target's L1 keys that belong to
// inherited chunks, or to 0 if inheritedState is CopyConfirmed.
func (m *moveRun) countUnconfirmedKeys(inheritedState directory.CopyState) {
	m.progress.UnconfirmedKeys = 0
	for i, inherited := range m.inherited {
		if inherited && inheritedState != directory.CopyConfirmed {
			m.progress.UnconfirmedKeys += int64(len(m.keysInL1(m.target.ID, i)))
		}
	}
}

// onTarget returns the deleteLog key for the target's copy of the chunk with the given hash.
func (m *moveRun) onTarget(hash string) serverChunk {
	return serverChunk{server: m.target.ID, chunkName: chunkName{space: m.prompt.Space, hash: hash}}
}

// key returns the key, in object group 0, for one rank of the chunk at index chunk in the prompt.
func (m *moveRun) key(chunk int, kvRank int64) chunks.Key {
	space := m.prompt.Space
	hash := []byte(m.hashes[chunk])
	return chunks.Key{Hash: hash, Model: space.Model, Salt: space.Salt, Tags: space.Tags, Rank: kvRank}
}

// keysInL1 returns the keys that the directory lists in a server's L1 for the chunk at index chunk in the prompt,
// across all ranks and object groups.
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
