package jobs

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// observedCopy is a copy in a server's L1 that a job is watching, with the evidence of whether it is permanent. A job
// must discard it when the server deletes the chunk.
type observedCopy struct {
	server   string
	since    time.Time // when the observation began
	evidence directory.Evidence
}

// observeCopy begins to observe a copy. baseline is the server's latest count of temporary keys, or
// directory.UnknownCount.
func observeCopy(server string, baseline int64, now time.Time) *observedCopy {
	return &observedCopy{
		server:   server,
		since:    now,
		evidence: directory.Evidence{Baseline: baseline, FewestTemporary: directory.UnknownCount},
	}
}

// isPresent reports whether the server's reports, or a prefetch since its latest loss of events, show that it has the
// copy. The copy may still be temporary.
func (c *observedCopy) isPresent(standing directory.Standing) bool {
	state := standing.Confirm(c.evidence)
	return state == directory.CopyConfirmed || state == directory.CopyPresumed || state == directory.CopyMaybeTemporary
}

// confirm updates the evidence, and returns whether the copy is confirmed or why not. Call it only while the server's
// stream is current, and subtract the stream's delay from now. Samples newer than directory.ReportLag are ignored,
// because the matching delete events may not have arrived.
func (c *observedCopy) confirm(standing directory.Standing, samples temporarySamples,
	now time.Time) directory.CopyState {
	c.evidence.Age = now.Sub(c.since)
	if c.evidence.FewestTemporary != 0 {
		c.evidence.FewestTemporary = samples.fewest(c.since, now.Add(-directory.ReportLag))
	}
	return standing.Confirm(c.evidence)
}

// temporarySamples holds a server's recent counts of temporary keys, oldest first.
type temporarySamples []temporarySample

// temporarySample is the number of temporary keys that a server had at some moment between two times.
type temporarySample struct {
	requested, received time.Time
	count               int64
}

// maxSamples limits the samples that are kept for one server.
const maxSamples = 128

// add appends the count from a status, if it has one, and drops the oldest samples beyond maxSamples.
func (s temporarySamples) add(status *plan.Status) temporarySamples {
	if status.TemporaryKeys == directory.UnknownCount {
		return s
	}
	sample := temporarySample{requested: status.Requested, received: status.Received, count: status.TemporaryKeys}
	return append(s[max(0, len(s)+1-maxSamples):], sample)
}

// fewest returns the lowest count that was sampled entirely between from and to, or directory.UnknownCount.
func (s temporarySamples) fewest(from, to time.Time) int64 {
	fewest := int64(directory.UnknownCount)
	for _, sample := range s {
		within := !sample.requested.Before(from) && !sample.received.After(to)
		if within && (fewest == directory.UnknownCount || sample.count < fewest) {
			fewest = sample.count
		}
	}
	return fewest
}
