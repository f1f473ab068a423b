package simulation

import (
	"container/heap"
	"hash/fnv"
	"math/rand/v2"
	"time"
)

// queue runs events in the order of their times, and events with equal times in the order of their scheduling.
type queue struct {
	now       time.Duration // true time since the start of the run
	events    eventHeap
	scheduled uint64
	// goroutines is nil unless production goroutines take part in the run.
	goroutines *goroutines
}

type event struct {
	at  time.Duration
	seq uint64
	run func()
}

// after schedules a function.
func (q *queue) after(delay time.Duration, run func()) {
	q.scheduled++
	heap.Push(&q.events, &event{at: q.now + max(delay, 0), seq: q.scheduled, run: run})
}

// every calls step after each delay, until step returns false.
func (q *queue) every(delay func() time.Duration, step func() bool) {
	q.after(delay(), func() {
		if step() {
			q.every(delay, step)
		}
	})
}

// runUntil runs events up to a time. It stops early, and returns true, as soon as done does.
func (q *queue) runUntil(end time.Duration, done func() bool) bool {
	for !done() {
		nextAt := end
		isDue := len(q.events) > 0 && q.events[0].at <= end
		if isDue {
			nextAt = q.events[0].at
		}
		if q.goroutines != nil && q.goroutines.advance(nextAt) {
			continue
		}
		if !isDue {
			q.now = max(q.now, end)
			return false
		}
		next := heap.Pop(&q.events).(*event)
		q.now = next.at
		next.run()
	}
	return true
}

type eventHeap []*event

func (h eventHeap) Len() int      { return len(h) }
func (h eventHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *eventHeap) Push(e any)   { *h = append(*h, e.(*event)) }

func (h eventHeap) Less(i, j int) bool {
	return h[i].at < h[j].at || (h[i].at == h[j].at && h[i].seq < h[j].seq)
}

func (h *eventHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// random is the random stream of one actor. A change to a planner therefore leaves the workload and the faults of a
// seed mostly as they were.
type random struct{ *rand.Rand }

func newRandom(seed uint64, actor string) random {
	name := fnv.New64a()
	name.Write([]byte(actor))
	return random{rand.New(rand.NewPCG(seed, name.Sum64()))}
}

func (r random) oneIn(n int) bool { return r.IntN(n) == 0 }

// between returns a duration in a closed range.
func (r random) between(low, high time.Duration) time.Duration {
	return low + time.Duration(r.Int64N(int64(high-low)+1))
}

// delays returns a source of durations for queue.every.
func (r random) delays(low, high time.Duration) func() time.Duration {
	return func() time.Duration { return r.between(low, high) }
}

// clockOffset returns an offset of up to a day in either direction. Seconds, minutes and hours are equally likely.
func (r random) clockOffset() time.Duration {
	limit := pick(r, []time.Duration{10 * time.Second, 10 * time.Minute, 24 * time.Hour})
	return r.between(-limit, limit)
}

func pick[T any](r random, choices []T) T { return choices[r.IntN(len(choices))] }

func fixed(d time.Duration) func() time.Duration { return func() time.Duration { return d } }
