package jobs

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file collects the evidence that the target of a move holds a permanent copy.

// moveSampleInterval is how often a move samples the target's count of temporary copies.
const moveSampleInterval = 500 * time.Millisecond

// survey records which chunks the target has before the prefetch, and how many temporary keys. It stores both for the
// next leader.
func (m *move) survey(t *plan.Task) error {
	var status plan.Status
	for range m.requestAttempts(t) {
		status = m.streams.sampleOne(t, m.target)
		if status.Reachable {
			break
		}
	}
	if status.BufferOnly {
		return bufferOnlyError(m.target.ID)
	}
	if status.Reachable && status.TemporaryKeys != 0 {
		// Let the reports of the temporary copies arrive. An unknown count may hide some, too.
		if err := m.pause(t, directory.ReportLag); err != nil {
			return err
		}
	}
	m.recordSurvey(&status)
	return m.saveStatus(t)
}

func (m *move) recordSurvey(status *plan.Status) {
	// If the count has risen since the previous survey, the chunks that were new then may be temporary.
	countHasRisen := m.progress.Surveyed && status.TemporaryKeys > m.progress.BaselineTemporary
	m.progress.InheritedChunks = 0
	for i := range m.chunks {
		chunk := &m.chunks[i]
		switch present := len(m.keysInL1(m.target.ID, i)) > 0; {
		case chunk.origin == repaired:
		case !present:
			chunk.origin = loadedByMove
		case chunk.deleted || countHasRisen:
			chunk.origin = inherited
		}
		chunk.deleted = false
		if chunk.origin != loadedByMove {
			m.progress.InheritedChunks = int64(i + 1)
		}
	}
	m.progress.BaselineTemporary = status.TemporaryKeys
	m.progress.Surveyed = true
	m.targetLacksSource = status.AwaitsPeer(m.source)
}

// expectReport notes that the target is about to get a prefetch that it must report. It returns the target's epoch,
// which changes if it loses events.
func (m *move) expectReport() directory.StreamEpoch {
	m.loadBegan = m.Now()
	m.streams.tracker(m.target.ID) // It must exist to see the report.
	return m.Directory.Standing(m.target.ID).Epoch
}

// confirm waits until the directory lists the entire prompt on the target, and the chunks that the move has loaded are
// confirmed. For inherited chunks it waits only a limited time, and the source keeps those that stay unconfirmed.
// epoch is the target's epoch before the prefetch.
func (m *move) confirm(t *plan.Task, epoch directory.StreamEpoch) error {
	m.observeCopies(epoch)
	began := m.Now()
	var sampledAt time.Time
	var repair *indexRepair
	defer func() { repair.stop() }()
	for {
		if m.needsSample() && m.Since(sampledAt) >= moveSampleInterval {
			status := m.streams.sampleOne(t, m.target)
			m.temporaryCounts = m.temporaryCounts.add(&status)
			sampledAt = m.Now()
		}
		state, err := m.assess()
		if err != nil || state == targetConfirmed {
			return err
		}
		eventsLost := state == targetUnreported && m.Since(began) >= indexRepairDelay
		if eventsLost && repair == nil {
			if repair, err = m.startRepair(t); err != nil {
				return err
			}
		}
		if err := m.pause(t, pollInterval); err != nil {
			return err
		}
	}
}

// startRepair begins to index the chunks that the target has not reported.
func (m *move) startRepair(t *plan.Task) (*indexRepair, error) {
	// The next leader cannot tell which chunks the repair has added, so it must treat all of them as inherited.
	m.progress.InheritedChunks = int64(len(m.chunks))
	if err := m.saveStatus(t); err != nil {
		return nil, err
	}
	target := m.target
	return m.startIndexRepair(t, target, m.prompt, func(t *plan.Task) (plan.PrefetchResult, error) {
		return m.prefetch(t, target, m.request, shortPrefetchTimeout)
	}), nil
}

// observeCopies discards the evidence about the target's copies, except that a prefetch has just found them.
func (m *move) observeCopies(epoch directory.StreamEpoch) {
	observe := func(isNew bool) *observedCopy {
		observed := observeCopy(m.target.ID, m.progress.BaselineTemporary, m.Now())
		observed.evidence.Prefetched = true
		observed.evidence.Epoch = epoch
		observed.evidence.NewCopy = isNew
		return observed
	}
	m.newCopy = observe(true)
	m.inheritedCopy = observe(false)
}

// needsSample reports whether another status of the target could add to the evidence.
func (m *move) needsSample() bool {
	return m.newCopy.evidence.FewestTemporary != 0 || !m.targetIsCurrent()
}

// assessment says how far the confirmation of a move's target has come.
type assessment int

const (
	targetUnconfirmed assessment = iota // more evidence is needed
	targetUnreported                    // store events are missing, although the target's reports are not late
	targetConfirmed
)

// assess evaluates the evidence so far. It returns errEvidenceLost if only another prefetch can help.
func (m *move) assess() (assessment, error) {
	newState, inheritedState, valid := m.copyStates()
	observed := m.Since(m.newCopy.since)
	delayed := m.streams.judge(m.target.ID).State() == evidence.Delayed

	switch reported := m.targetReportedAll(); {
	case !valid:
		return targetUnconfirmed, errEvidenceLost
	case delayed, reported && !m.targetIsCurrent():
		m.waitingFor = "the events of " + Quote(m.target.ID) + " arrive late or not at all; check its agent or Kafka"
		if observed >= eventReportTimeout {
			// The report may be lost, and only another prefetch makes an idle target send one.
			return targetUnconfirmed, errEvidenceLost
		}
		return targetUnconfirmed, nil
	case !reported && observed > 2*eventReportTimeout:
		return targetUnreported, fmt.Errorf(
			"%s finished its prefetch but did not report all chunks, so %s keeps the prompt",
			Quote(m.target.ID), Quote(m.source))
	case !reported:
		m.waitingFor = Quote(m.target.ID) + " has not reported all chunks"
		return targetUnreported, nil
	}
	return m.assessPermanence(newState, inheritedState)
}

// assessPermanence continues assess for a target that has reported all chunks, which may still be temporary.
func (m *move) assessPermanence(newState, inheritedState directory.CopyState) (assessment, error) {
	observed := m.Since(m.newCopy.since)
	lastChance := m.deadline.Sub(m.Now()) < 2*directory.ReportLag && observed >= directory.ReportLag
	waitedEnough := observed >= directory.BusyObservation || lastChance
	inheritedSettled := inheritedState == directory.CopyConfirmed || inheritedState == directory.CopyPresumed ||
		(inheritedState == directory.CopyMaybeTemporary && waitedEnough)
	anyNew := slices.ContainsFunc(m.chunks, func(c movedChunk) bool { return c.origin == loadedByMove })
	anyInherited := slices.ContainsFunc(m.chunks, func(c movedChunk) bool { return c.origin != loadedByMove })

	switch {
	case anyNew && newState != directory.CopyConfirmed:
		m.waitingFor = m.describeUnconfirmed(newState)
		return targetUnconfirmed, nil
	case anyInherited && !inheritedSettled:
		m.waitingFor = m.describeUnconfirmed(inheritedState)
		return targetUnconfirmed, nil
	case !anyNew && inheritedState == directory.CopyMaybeTemporary:
		m.countUnconfirmedKeys(inheritedState)
		return targetUnconfirmed, fmt.Errorf("no chunk is confirmed, so %s keeps the prompt: %s",
			Quote(m.source), m.describeUnconfirmed(inheritedState))
	}
	m.countTargetKeys()
	m.countUnconfirmedKeys(inheritedState)
	return targetConfirmed, nil
}

// copyStates evaluates the target's copies of the chunks that the move has loaded, and of the others. Both are unproven
// while the target is not known to be current. valid is false if the target has deleted a chunk or lost events since
// the prefetch.
func (m *move) copyStates() (newState, inheritedState directory.CopyState, valid bool) {
	if slices.ContainsFunc(m.chunks, func(c movedChunk) bool { return c.deleted }) {
		m.waitingFor = Quote(m.target.ID) + " keeps deleting chunks of the prompt"
		return 0, 0, false
	}
	standing := m.Directory.Standing(m.target.ID)
	if !m.targetIsCurrent() {
		valid = standing.Confirm(m.newCopy.evidence) != directory.CopyUnproven
		return directory.CopyUnproven, directory.CopyUnproven, valid
	}
	indexedUntil := m.Now().Add(-m.streams.tracker(m.target.ID).Delay())
	newState = m.newCopy.confirm(standing, m.temporaryCounts, indexedUntil)
	inheritedState = m.inheritedCopy.confirm(standing, m.temporaryCounts, indexedUntil)
	return newState, inheritedState, newState != directory.CopyUnproven
}

// targetIsCurrent reports whether the target has sent a timely report since the prefetch, and has responded to the
// latest request for its status.
func (m *move) targetIsCurrent() bool {
	stream := m.streams.judge(m.target.ID)
	return stream.TimelySince(m.loadBegan) && stream.State() != evidence.Unknown
}

// describeUnconfirmed explains why a copy on the target that is in the given state is not confirmed.
func (m *move) describeUnconfirmed(state directory.CopyState) string {
	if state == directory.CopyMaybeTemporary || state == directory.CopyPresumed {
		return "the copy on " + Quote(m.target.ID) + " may be temporary, because requests are reading from peers " +
			"or L2 there (--l2-prefetch-policy retain avoids temporary copies)"
	}
	return Quote(m.target.ID) + " has missed heartbeats"
}
