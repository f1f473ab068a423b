// Package logqueue keeps a slow or stuck reader of the log, such as journald or a container runtime, from stalling the
// process that writes it. Raft and commands log as they work, so a blocking write would stop both.
package logqueue

import (
	"bytes"
	"io"
	"sync"
	"time"
)

const (
	// maxWait is the longest that a Write waits for its line. It is well below Raft's election timeout.
	maxWait = 50 * time.Millisecond
	// waitRatio limits all waits together to one part in this many of the elapsed time. A limit per line is not enough:
	// callers take turns, so a reader that stays just below it would set the pace of the whole process.
	waitRatio = 20
	// maxQueuedBytes is the backlog at which lines are dropped.
	maxQueuedBytes = 1 << 20
	// flushTimeout is the longest that Flush waits.
	flushTimeout = 2 * time.Second
)

// Writer writes lines to a destination that may block. While the destination keeps up, Write returns only after the
// line has been written, so that a crash does not lose it. Otherwise, lines wait in a queue. Once that is full, they
// are dropped until the destination has caught up.
//
// Concurrency: all methods may be called from any goroutine. A Writer runs one goroutine while it has unwritten lines,
// and none otherwise.
type Writer struct {
	dest          io.Writer
	reportDropped func(lines int)

	mu          sync.Mutex
	queue       [][]byte
	queuedBytes int
	dropped     int           // lines that were dropped after the last one in queue
	drained     chan struct{} // closed when the running drain ends; nil if there is none
	credit      time.Duration // how long Write may still wait, as of creditedAt
	creditedAt  time.Time
}

// New returns a Writer for dest. It calls reportDropped at the place of the lines that it has dropped. That function
// may write to dest directly, and may block.
func New(dest io.Writer, reportDropped func(lines int)) *Writer {
	return &Writer{dest: dest, reportDropped: reportDropped, credit: maxWait, creditedAt: time.Now()}
}

// Write takes one line, and never fails. The line is written whole, with one call, or dropped whole.
func (w *Writer) Write(line []byte) (int, error) {
	if drained, patience := w.enqueue(line); patience > 0 {
		w.charge(wait(drained, patience))
	}
	return len(line), nil
}

// Flush waits until all lines have been written, or for flushTimeout. Call it before the process exits.
func (w *Writer) Flush() {
	w.mu.Lock()
	drained := w.drained
	w.mu.Unlock()
	if drained != nil {
		wait(drained, flushTimeout)
	}
}

// enqueue queues or drops a line. It returns how long the caller may wait for the queue to drain.
func (w *Writer) enqueue(line []byte) (drained <-chan struct{}, patience time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.dropped > 0 || w.queuedBytes >= maxQueuedBytes {
		w.dropped++
		return nil, 0
	}
	w.queue = append(w.queue, bytes.Clone(line))
	w.queuedBytes += len(line)
	if w.drained == nil {
		w.drained = make(chan struct{})
		go w.drain()
	}
	now := time.Now()
	w.credit = min(w.credit+now.Sub(w.creditedAt)/waitRatio, maxWait)
	w.creditedAt = now
	return w.drained, w.credit
}

// charge deducts a wait from the credit. The debt is limited, because the process may have been frozen during the wait.
func (w *Writer) charge(waited time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.credit = max(w.credit-waited, -maxWait)
}

// drain writes lines and reports the dropped ones, until none are left.
func (w *Writer) drain() {
	for {
		line, dropped, ok := w.next()
		switch {
		case !ok:
			return
		case dropped > 0:
			w.reportDropped(dropped)
		default:
			_, _ = w.dest.Write(line) // There is nowhere to report a failure.
		}
	}
}

// next takes the oldest line or, after the last one, the number of dropped lines. If there is neither, it ends the
// drain and returns false.
func (w *Writer) next() (line []byte, dropped int, ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case len(w.queue) > 0:
		line = w.queue[0]
		w.queue[0] = nil
		w.queue = w.queue[1:]
		w.queuedBytes -= len(line)
		return line, 0, true
	case w.dropped > 0:
		dropped = w.dropped
		w.dropped = 0
		return nil, dropped, true
	}
	close(w.drained)
	w.drained = nil
	return nil, 0, false
}

// wait blocks until done is closed or the timeout has passed, and returns how long that took.
func wait(done <-chan struct{}, timeout time.Duration) time.Duration {
	began := time.Now()
	select {
	case <-done:
	case <-time.After(timeout):
	}
	return time.Since(began)
}
