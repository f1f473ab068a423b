package disk

import (
	"runtime"
	"sync"
	"time"
)

const (
	// cpuProbeInterval is how often a cpuWait samples. Most writes end before the first sample.
	cpuProbeInterval = 20 * time.Millisecond
	// maxReschedules is roughly how often one write waits for the CPU. The estimate is limited to that many of the
	// longest delay. Otherwise, the timer's delays during a long wait for the disk would add up and hide a slow disk.
	maxReschedules = 8
)

// cpuWait estimates how long a write has waited for the CPU instead of the disk. A write consists of several system
// calls, and its goroutine must be scheduled again after each. That delay cannot be measured directly. But on an
// overloaded machine, or in a paused process, a timer fires just as late, so cpuWait runs a timer during the write and
// adds up its delays.
//
// Concurrency: any goroutine may call the methods. The timer runs until stop is called.
type cpuWait struct {
	mu    sync.Mutex
	timer *time.Timer
	due   time.Time // when the timer should fire next, or zero after stop

	sum     time.Duration // the total of the timer's delays
	longest time.Duration // the longest of them
}

func watchCPUWait() *cpuWait {
	w := &cpuWait{due: time.Now().Add(cpuProbeInterval)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(cpuProbeInterval, w.sample)
	return w
}

// sample records how late the timer has fired, and restarts it.
func (w *cpuWait) sample() {
	// A timer's goroutine runs ahead of the run queue. Yield, to wait like one that returns from a system call.
	runtime.Gosched()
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
