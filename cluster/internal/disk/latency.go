package disk

import (
	"sync"
	"time"
)

// The meter keeps a debt of time spent in slow writes, and the disk counts as slow from when the debt reaches slowAfter
// until it is zero again. One slow write adds at most maxDebit, so a single stall or a pause of the process is not
// enough. A fast write subtracts half of the time since the previous write. A disk that stalls for less than a third of
// the time therefore never becomes slow, and a repaired disk recovers within 20 s.
const (
	// SlowWrite is the duration above which a small write is slow. Healthy disks need a few milliseconds.
	SlowWrite = 250 * time.Millisecond
	// minBytesPerSecond extends that limit for large writes.
	minBytesPerSecond = 20 << 20

	slowAfter = 5 * time.Second
	maxDebit  = 2 * time.Second
	maxDebt   = 10 * time.Second
)

// Latency describes the recent writes to a log store.
type Latency struct {
	// Write is the moving average of their durations, or the age of a slow write in progress if that is more.
	Write time.Duration
	// Slow is true if writes have been persistently slow.
	Slow bool
	// Suspect is true if some writes were slow. More writes will show whether that lasts.
	Suspect bool
	// Idle is the time since the last write, or 0 during a write.
	Idle time.Duration
}

// latencyMeter times writes. It is safe for concurrent use, and follows only one of several concurrent writes.
type latencyMeter struct {
	mu      sync.Mutex
	began   time.Time     // start of the write in progress, or zero
	limit   time.Duration // the duration above which that write is slow
	cpuWait *cpuWait      // of that write
	ended   time.Time     // end of the previous write
	average time.Duration
	debt    time.Duration
	slow    bool
}

// begin records the start of a write. The caller must call end if it returns true.
func (m *latencyMeter) begin(bytes uint64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.began.IsZero() {
		return false
	}
	m.began = time.Now()
	m.cpuWait = watchCPUWait()
	m.limit = SlowWrite + time.Duration(bytes)*time.Second/minBytesPerSecond
	return true
}

func (m *latencyMeter) end() {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := time.Now()
	took := m.diskTime(now)
	m.cpuWait.stop()
	sincePrevious := now.Sub(m.ended)
	if took > m.limit {
		debit := min(took, maxDebit)
		m.debt = min(m.debt+debit, maxDebt)
	} else {
		credit := min(sincePrevious/2, maxDebit)
		m.debt = max(m.debt-credit, 0)
	}
	staysSlow := m.slow && m.debt > 0
	m.slow = m.debt >= slowAfter || staysSlow
	if m.ended.IsZero() {
		m.average = took
	}
	// The average is weighted by time, so that many fast writes cannot hide the stalls between them.
	period := max(took, sincePrevious)
	weight := min(period.Seconds()/maxDebit.Seconds(), 1)
	m.average += time.Duration(weight * float64(took-m.average))
	m.began = time.Time{}
	m.ended = now
}

// diskTime returns how long the write in progress has taken, apart from its wait for the CPU.
func (m *latencyMeter) diskTime(now time.Time) time.Duration {
	return now.Sub(m.began) - m.cpuWait.total(now)
}

func (m *latencyMeter) read() Latency {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := Latency{Write: m.average, Slow: m.slow, Suspect: m.debt > 0}
	if m.began.IsZero() {
		l.Idle = time.Since(m.ended)
		return l
	}
	// A write in progress counts as soon as it is slow, because it may never end.
	if age := m.diskTime(time.Now()); age > m.limit {
		l.Write = max(l.Write, age)
		l.Suspect = true
		l.Slow = m.slow || m.debt+min(age, maxDebit) >= slowAfter
	}
	return l
}
