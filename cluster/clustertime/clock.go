// Package clustertime provides the time that replicas write to the log and compare with replicated deadlines.
//
// Cluster time runs on the process's monotonic clock. It is corrected only when the wall clocks of a majority of the
// voters are all ahead of it or all behind it, and then only as far as the nearest of them. With all voters present,
// that is the median. A minority of wrong clocks cannot move it, whichever replica leads.
//
// The package does no I/O. Package cluster collects the samples, and other components get the Clock as an option.
package clustertime

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// MaxSkew is the largest difference from cluster time that a correct clock may have.
	MaxSkew = 2 * time.Second
	// SoleVoterHold is how long a cluster of one ignores a jump of its clock, which no other replica can confirm. A
	// brief jump then has no effect, and an operator has time to react to a lasting one.
	SoleVoterHold = time.Hour

	// slewDivisor limits the rate of corrections up to MaxSkew to 5%, so that they never make the time run backward.
	slewDivisor = 20
	// tieBreakDelay is how long a starting cluster whose clocks disagree waits for more voters.
	tieBreakDelay = 3 * time.Second
)

// Clock is one replica's view of cluster time. It is safe for concurrent use. A nil Clock is the system's clock.
type Clock struct {
	wall   func() time.Time
	line   atomic.Pointer[timeline] // nil until the clock is synchronized
	synced chan struct{}
	alone  atomic.Bool // whether the cluster had a single voter at the last call of Adjust

	mu            sync.Mutex // serializes changes of line, and guards the fields below
	disputedSince time.Time  // when Adjust first had to put off a decision; zero if it has not
}

// timeline maps the monotonic clock to cluster time.
type timeline struct {
	origin time.Time     // a reading of the monotonic clock
	start  time.Time     // cluster time at origin
	slew   time.Duration // correction that is applied gradually from origin on
}

func (l *timeline) at(local time.Time) time.Time {
	elapsed := local.Sub(l.origin)
	limit := max(elapsed, 0) / slewDivisor
	return l.start.Add(elapsed + min(max(l.slew, -limit), limit))
}

// New returns a Clock that shows the given wall clock until it is synchronized.
func New(wall func() time.Time) *Clock {
	return &Clock{wall: wall, synced: make(chan struct{})}
}

// Now returns the cluster time. It steps when a majority of the clocks does, so it is no substitute for the monotonic
// clock in timeouts.
func (c *Clock) Now() time.Time {
	if c == nil {
		return time.Now()
	}
	if l := c.line.Load(); l != nil {
		return l.at(time.Now())
	}
	return c.Wall()
}

// NotBeforeWall returns the time from which a new deadline or age counts, given the cluster time now.
//
// That is now, unless the clock of a cluster of one has jumped forward, as it does after a suspend. Cluster time then
// lags until SoleVoterHold ends or the replica restarts, and a deadline that counted from it would pass as soon as it
// catches up. The result is therefore the wall clock. If that is wrong, the deadline is only late.
func (c *Clock) NotBeforeWall(now time.Time) time.Time {
	if c == nil || !c.alone.Load() {
		return now
	}
	if wall := c.Wall(); wall.After(now) {
		return wall
	}
	return now
}

// Wall returns the time of this machine's wall clock, without a monotonic reading.
func (c *Clock) Wall() time.Time { return c.wall().Round(0) }

// Synced reports whether Now is cluster time. Until a starting replica has heard from the others, it is only the local
// wall clock.
func (c *Clock) Synced() bool { return c == nil || c.line.Load() != nil }

// WhenSynced returns a channel that is closed once Synced is true.
func (c *Clock) WhenSynced() <-chan struct{} { return c.synced }

// Sample is a reading of one replica's clocks.
type Sample struct {
	// At is the time of the reading on the local monotonic clock, and Error bounds how far off the reading can be.
	At    time.Time
	Error time.Duration
	// Wall is the replica's wall clock.
	Wall time.Time
	// Cluster is the replica's cluster time, or zero if it has none.
	Cluster time.Time
}

// Sample reads this replica's clocks.
func (c *Clock) Sample() Sample {
	s := Sample{At: time.Now(), Wall: c.Wall()}
	s.Error = time.Since(s.At) // The goroutine may have been suspended between the readings.
	if l := c.line.Load(); l != nil {
		s.Cluster = l.at(s.At)
	}
	return s
}

// Offset returns how far a sampled wall clock is ahead of cluster time, and whether that certainly exceeds MaxSkew in
// either direction. It returns 0 before the clock is synchronized.
func (c *Clock) Offset(s Sample) (offset time.Duration, skewed bool) {
	l := c.line.Load()
	if l == nil {
		return 0, false
	}
	offset = s.Wall.Sub(l.at(s.At))
	return offset, offset.Abs() > MaxSkew+s.Error
}

// Adjust corrects the clock, and returns the size of the step if it made one. voters has at most one recent sample of
// each voter, of which quorum are a majority. notBefore is a time that has probably passed, such as that of the last
// log entry. It breaks the tie when a cluster starts with clocks that disagree.
func (c *Clock) Adjust(voters []Sample, quorum int, notBefore time.Time) (step time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.alone.Store(quorum == 1)
	now := time.Now()
	earliest, latest, hasQuorum := majorityRange(voters, quorum, now)

	l := c.line.Load()
	if l == nil {
		wall := c.Wall()
		start, ok := adopt(voters, wall, now)
		switch {
		case ok:
		case !hasQuorum:
			return 0
		case latest.Sub(earliest) <= 2*MaxSkew:
			start = wall
		case !c.disputedFor(tieBreakDelay):
			return 0
		case earliest.Before(notBefore.Add(-MaxSkew)):
			start = latest
		default:
			start = earliest // Time that is too early ends no lease.
		}
		if hasQuorum && (quorum > 1 || !ok) {
			start = clamp(start, earliest, latest)
		}
		c.begin(now, start)
		return 0
	}
	if !hasQuorum {
		return 0
	}

	current := l.at(now)
	correction := clamp(current, earliest, latest).Sub(current)
	if correction.Abs() <= MaxSkew {
		c.disputedSince = time.Time{}
		c.line.Store(&timeline{origin: now, start: current, slew: correction})
		return 0
	}
	if quorum == 1 && !c.disputedFor(SoleVoterHold) {
		return 0
	}
	c.disputedSince = time.Time{}
	c.line.Store(&timeline{origin: now, start: current.Add(correction)})
	return correction
}

// Assume starts cluster time from the local wall clock if it has not started yet. It is the last resort of a replica
// that cannot get enough samples.
func (c *Clock) Assume() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.line.Load() == nil {
		c.begin(time.Now(), c.Wall())
	}
}

func (c *Clock) begin(now, start time.Time) {
	c.disputedSince = time.Time{}
	c.line.Store(&timeline{origin: now, start: start})
	close(c.synced)
}

// disputedFor reports whether the current dispute has lasted for d.
func (c *Clock) disputedFor(d time.Duration) bool {
	if c.disputedSince.IsZero() {
		c.disputedSince = time.Now()
	}
	return time.Since(c.disputedSince) >= d
}

// majorityRange returns the times that no majority contradicts at now: a majority of the clocks is certainly ahead of
// any time before earliest, and certainly behind any time after latest.
func majorityRange(voters []Sample, quorum int, now time.Time) (earliest, latest time.Time, ok bool) {
	if quorum < 1 || len(voters) < quorum {
		return earliest, latest, false
	}
	var lower, upper []time.Time
	for _, s := range voters {
		wall := s.Wall.Add(now.Sub(s.At))
		lower = append(lower, wall.Add(-s.Error))
		upper = append(upper, wall.Add(s.Error))
	}
	slices.SortFunc(lower, time.Time.Compare)
	slices.SortFunc(upper, time.Time.Compare)
	return lower[len(lower)-quorum], upper[quorum-1], true
}

// adopt returns the cluster time of the voter with the most precise sample. It returns wall if that agrees with the
// sample, because the local clock has no measurement error.
func adopt(voters []Sample, wall, now time.Time) (t time.Time, ok bool) {
	var best Sample
	for _, s := range voters {
		if !s.Cluster.IsZero() && (!ok || s.Error < best.Error) {
			best = s
			ok = true
		}
	}
	if !ok {
		return t, false
	}
	t = best.Cluster.Add(now.Sub(best.At))
	if wall.Sub(t).Abs() <= best.Error {
		return wall, true
	}
	return t, true
}

func clamp(t, earliest, latest time.Time) time.Time {
	switch {
	case t.Before(earliest):
		return earliest
	case t.After(latest):
		return latest
	}
	return t
}
