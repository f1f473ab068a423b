package hitrate

import (
	"slices"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file keeps the last hour of each server in the ledger. Larger fleets have longer rounds, so the number of
// samples that followers copy per second does not grow with the fleet.

const (
	historyLength = time.Hour
	sampleLength  = time.Minute
)

// serverIncrease is what a server has counted since its previous reading.
type serverIncrease struct {
	tokens figures.Tokens
	// uptime is set if the tokens do not follow the previous sample. It is the time that they cover.
	uptime *time.Duration
}

// noteIncrease records a server's increase in the current round.
func (l *ledger) noteIncrease(server string, increase byModel, uptime *time.Duration) {
	var sum figures.Tokens
	for _, tokens := range increase {
		sum = sum.Plus(tokens)
	}
	if l.increases == nil {
		l.increases = map[string]serverIncrease{}
	}
	l.increases[server] = serverIncrease{tokens: sum, uptime: uptime}
}

// sampleServers advances the clock by the length of the current round, and adds the round's increases to the samples.
func (l *ledger) sampleServers(length time.Duration) {
	roundStart := l.Clock
	l.Clock += max(length.Milliseconds(), 1)
	isRecent := func(s figures.Sample) bool { return s.To > l.Clock-historyLength.Milliseconds() }
	all := make(map[string][]figures.Sample, len(l.Samples))
	for server, samples := range l.Samples {
		if first := slices.IndexFunc(samples, isRecent); first >= 0 {
			all[server] = samples[first:]
		}
	}
	for server, increase := range l.increases {
		all[server] = appendSample(all[server], increase, roundStart, l.Clock)
	}
	l.Samples = all
	l.increases = nil
}

// appendSample returns a server's samples followed by its increase in a round. It does not modify samples, because
// published ledgers share the array.
func appendSample(samples []figures.Sample, increase serverIncrease, roundStart, roundEnd int64) []figures.Sample {
	t := increase.tokens
	sample := figures.Sample{
		From: roundStart, To: roundEnd, Requested: t.Requested, Hit: t.Hit, HitL1: t.HitL1, HitL2: t.HitL2,
	}
	followsPrevious := increase.uptime == nil
	if !followsPrevious {
		covered := min(*increase.uptime, figures.Window)
		sample.From = min(roundStart, roundEnd-covered.Milliseconds())
	}

	samples = slices.Clip(samples)
	if n := len(samples); n > 0 {
		last := samples[n-1]
		if followsPrevious || sample.From < last.To {
			sample.From = last.To
		}
		// Extend the last sample if the two are adjacent, until it has the full length.
		if sample.From == last.To && last.To-last.From < sampleLength.Milliseconds() {
			samples = slices.Clip(samples[:n-1])
			sample = last.Plus(sample)
		}
	}
	return append(samples, sample)
}
