package executor

import (
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// workerQueues has a FIFO queue for each worker. A command joins the queues of all its workers at once, and keeps its
// place until it ends. Commands therefore reach every rank in the order in which they were accepted, and cannot
// deadlock. The zero value is ready for concurrent use.
type workerQueues struct {
	mu     sync.Mutex
	byName map[queueName][]*place
}

type queueName struct {
	registry.WorkerRef
	incoming bool // the queue of the moves to the worker; see oldDestinations
}

// place is the position of a command or a health check in its queues.
type place struct {
	command *Command // nil for a health check
	joined  time.Time
	names   []queueName
	behind  int           // the number of queues in which it is not first
	first   chan struct{} // closed when it is first in all
}

func (p *place) isFirst() bool { return isClosed(p.first) }

func (p *place) isClear() bool { return p.command != nil && p.command.Kind == registry.CommandClear }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// join takes the last place in the queues. The caller must call leave.
func (q *workerQueues) join(c *Command, names ...queueName) *place {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.byName == nil {
		q.byName = map[queueName][]*place{}
	}
	p := &place{command: c, joined: time.Now(), names: names, first: make(chan struct{})}
	for _, name := range names {
		p.behind += min(len(q.byName[name]), 1)
		q.byName[name] = append(q.byName[name], p)
	}
	if p.behind == 0 {
		close(p.first)
	}
	return p
}

// leave gives up a place. It is idempotent.
func (q *workerQueues) leave(p *place) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, name := range p.names {
		i := slices.Index(q.byName[name], p)
		rest := slices.Delete(q.byName[name], i, i+1)
		if len(rest) == 0 {
			delete(q.byName, name)
			continue
		}
		q.byName[name] = rest
		if next := rest[0]; i == 0 {
			next.behind--
			if next.behind == 0 {
				close(next.first)
			}
		}
	}
	p.names = nil
}

// isClearing reports whether it is a clear's turn on a worker.
func (q *workerQueues) isClearing(w registry.WorkerRef) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	queue := q.byName[queueName{WorkerRef: w}]
	return len(queue) > 0 && queue[0].isClear()
}

// hasClear reports whether a clear is running on a worker, or waiting for it.
func (q *workerQueues) hasClear(w registry.WorkerRef) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.ContainsFunc(q.byName[queueName{WorkerRef: w}], (*place).isClear)
}

// hasFollowers reports whether a command waits behind a place.
func (q *workerQueues) hasFollowers(p *place) bool {
	return q.hasFollower(p, func(*Command, time.Duration) bool { return true })
}

// hasFollower is like hasFollowers, for the commands that match.
func (q *workerQueues) hasFollower(p *place, matches func(c *Command, waited time.Duration) bool) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	return slices.ContainsFunc(p.names, func(name queueName) bool {
		return slices.ContainsFunc(q.byName[name], func(other *place) bool {
			return other != p && other.command != nil && matches(other.command, now.Sub(other.joined))
		})
	})
}
