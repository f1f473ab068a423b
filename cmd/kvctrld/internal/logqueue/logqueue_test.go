package logqueue

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// reader stands for the program that reads the log. The tests run in virtual time.
type reader struct {
	delay   time.Duration // for each line
	reading chan struct{} // It is stuck until this is closed.

	mu    sync.Mutex
	lines []string
}

// newStuckReader returns a reader that takes no line until resume is called, and a Writer for it.
func newStuckReader(delay time.Duration) (*reader, *Writer) {
	r := &reader{delay: delay, reading: make(chan struct{})}
	return r, New(r, func(lines int) { fmt.Fprintf(r, "dropped %d", lines) })
}

func newReader(delay time.Duration) (*reader, *Writer) {
	r, w := newStuckReader(delay)
	r.resume()
	return r, w
}

func (r *reader) resume() { close(r.reading) }

func (r *reader) Write(line []byte) (int, error) {
	<-r.reading
	time.Sleep(r.delay)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = append(r.lines, string(line))
	return len(line), nil
}

func (r *reader) received() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.lines)
}

const lineBytes = 1024

// writeLines writes numbered lines from one buffer, as a logger does, and returns them.
func writeLines(w *Writer, count int) (lines []string) {
	var buffer []byte
	for i := range count {
		buffer = fmt.Appendf(buffer[:0], "%*d", lineBytes, i)
		lines = append(lines, string(buffer))
		_, _ = w.Write(buffer)
	}
	return lines
}

// The process may crash right after any line.
func TestWrite_ReturnsAfterTheLineIsWritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := newReader(100 * time.Microsecond)
		for i := range 2000 {
			fmt.Fprint(w, i)
			if got := len(r.received()); got != i+1 {
				t.Fatalf("the reader has %d lines after %d writes", got, i+1)
			}
			time.Sleep(5 * time.Millisecond)
		}
	})
}

func TestWrite_KeepsALineThatExceedsTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := newReader(time.Millisecond)
		want := []string{strings.Repeat("x", 2*maxQueuedBytes), "next"}
		for _, line := range want {
			fmt.Fprint(w, line)
		}
		if got := r.received(); !slices.Equal(got, want) {
			t.Errorf("got %.20q, want both lines", got)
		}
	})
}

func TestWrite_LosesNothingDuringAShortStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := newStuckReader(0)
		want := writeLines(w, maxQueuedBytes/lineBytes)
		r.resume()
		w.Flush()
		if got := r.received(); !slices.Equal(got, want) {
			t.Errorf("got %d lines, want all %d in order", len(got), len(want))
		}
	})
}

func TestWrite_DropsAndCountsLinesWhileTheReaderIsStuck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const count, kept = 5000, 1 + maxQueuedBytes/lineBytes // One line is being written.
		r, w := newStuckReader(time.Microsecond)
		began := time.Now()
		lines := writeLines(w, count)
		if waited := time.Since(began); waited > 2*maxWait {
			t.Errorf("the writes took %s, want about %s", waited, maxWait)
		}

		r.resume()
		time.Sleep(time.Second)
		want := append(lines[:kept], fmt.Sprint("dropped ", count-kept))
		if got := r.received(); !slices.Equal(got, want) {
			t.Fatalf("got %d lines, want the first %d and then %q, without another write", len(got), kept, want[kept])
		}

		fmt.Fprint(w, "after")
		if got := r.received()[len(want):]; !slices.Equal(got, []string{"after"}) {
			t.Errorf("got %q right after the next write, want that line", got)
		}
	})
}

// Whatever the reader's pace, logging takes a small share of the time, and each line is written or counted.
func TestWrite_SlowReaderDoesNotSetThePace(t *testing.T) {
	for _, delay := range []time.Duration{time.Millisecond, maxWait - time.Millisecond, 2 * maxWait, time.Minute} {
		t.Run(delay.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const callers, linesEach, interval = 100, 100, 100 * time.Millisecond
				r, w := newReader(delay)
				turn := make(chan struct{}, 1) // the logger's lock, in a form that virtual time supports
				began := time.Now()
				var running sync.WaitGroup
				for range callers {
					running.Go(func() {
						for range linesEach {
							called := time.Now()
							turn <- struct{}{}
							writeLines(w, 1)
							<-turn
							if waited := time.Since(called); waited > 2*maxWait {
								t.Errorf("a line took %s, want about %s at most", waited, maxWait)
							}
							time.Sleep(interval)
						}
					})
				}
				running.Wait()
				if took, limit := time.Since(began), linesEach*interval*11/10; took > limit {
					t.Errorf("the callers took %s, want at most %s", took, limit)
				}
				time.Sleep(callers * linesEach * delay)
				if got := countLines(r.received()); got != callers*linesEach {
					t.Errorf("%d lines were written or reported as dropped, want %d", got, callers*linesEach)
				}
			})
		})
	}
}

// countLines adds up the lines that were written and those that were reported as dropped.
func countLines(received []string) (total int) {
	for _, line := range received {
		var dropped int
		if _, err := fmt.Sscanf(line, "dropped %d", &dropped); err == nil {
			total += dropped
		} else {
			total++
		}
	}
	return total
}

func TestWrite_ConcurrentCallersLoseNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := newReader(0)
		var running sync.WaitGroup
		for range 200 {
			running.Go(func() { writeLines(w, 20) })
		}
		running.Wait()
		if got := len(r.received()); got != 200*20 {
			t.Errorf("got %d lines, want %d", got, 200*20)
		}
	})
}

func TestFlush_WaitsForASlowReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := newReader(100 * time.Millisecond)
		want := writeLines(w, 10)
		w.Flush()
		if got := r.received(); !slices.Equal(got, want) {
			t.Errorf("got %d lines, want %d", len(got), len(want))
		}
	})
}

func TestFlush_GivesUpOnAStuckReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := newStuckReader(0)
		defer r.resume()
		writeLines(w, 1)
		began := time.Now()
		w.Flush()
		if waited := time.Since(began); waited != flushTimeout {
			t.Errorf("Flush took %s, want %s", waited, flushTimeout)
		}
	})
}
