package disk

import (
	"runtime"
	"sync"
	"time"
)

const (
	// cpuProbeInterval is how often a cpuWait samples. Most writes end before the first sample.
	cpuProbeInterval = 20 * time.Millisecond
	// maxReschedules is about how often a write has to be scheduled again. Further delays of the timer coincide with
	// the wait for the disk, and must not hide it.
	maxReschedules = 8
)

// cpuWait estimates how long a write has waited for the CPU instead of the disk. A write consists of several system
// calls, and must be scheduled again after each. On an overloaded machine, or in a paused process, a timer is just as
// late, so its delays are added up.
//
// Concurrency: any goroutine may call the methods. The timer runs until stop is called.
type cpuWait struct {
	mu    sync.Mutex
	timer *time.Timer
	due   time.Time // of the next sample, or zero after stop
	// sum and longest are of the samples' delays.
	sum, longest time.Duration
}

func watchCPUWait() *cpuWait {
	w := &cpuWait{due: time.Now().Add(cpuProbeInterval)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(cpuProbeInterval, w.sample)
	return w
}

func (w *cpuWait) sample() {
	runtime.Gosched() // A timer's goroutine skips the run queue, which one that returns from a system call does not.
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.due.IsZero() {
		return
	}
	now := time.Now()
	delay := max(now.Sub(w.due), 0)
	w.sum += delay
	w.longest = max(w.longest, delay)
	w.due = now.Add(cpuProbeInterval)
	w.timer.Reset(cpuProbeInterval)
}

// total returns the wait until now, including the delay of a sample that is overdue.
func (w *cpuWait) total(now time.Time) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	overdue := max(now.Sub(w.due), 0)
	return min(w.sum+overdue, maxReschedules*max(w.longest, overdue))
}

func (w *cpuWait) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer.Stop()
	w.due = time.Time{}
}
