package executor

import (
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/turns"
	"github.com/kvctrl/kvctrl/registry"
)

// workerQueues has a FIFO queue for each worker. A command joins the queues of all its workers at once, and keeps its
// place until it ends. Commands therefore reach every rank in the order in which they were accepted. The zero value is
// ready for concurrent use.
type workerQueues struct {
	turns.Queues[queueName, queued]
}

type queueName struct {
	registry.WorkerRef
	incoming bool // the queue of the moves to the worker; see oldDestinations
}

// queued is a command, or a health check if it is the zero value.
type queued struct {
	command *Command
	joined  time.Time
}

type place = turns.Place[queueName, queued]

func (q queued) isClear() bool { return q.command != nil && q.command.Kind == registry.CommandClear }

// isClearing reports whether it is a clear's turn on a worker.
func (q *workerQueues) isClearing(w registry.WorkerRef) bool {
	return q.First(queueName{WorkerRef: w}).isClear()
}

// hasClear reports whether a clear is running on a worker, or waiting for it.
func (q *workerQueues) hasClear(w registry.WorkerRef) bool {
	return q.Contains(queueName{WorkerRef: w}, queued.isClear)
}

// hasFollowers reports whether a command waits behind a place.
func (q *workerQueues) hasFollowers(p *place) bool {
	return q.hasFollower(p, func(*Command, time.Duration) bool { return true })
}

// hasFollower is like hasFollowers, for the commands that match.
func (q *workerQueues) hasFollower(p *place, matches func(c *Command, waited time.Duration) bool) bool {
	return q.HasNeighbor(p, func(other queued) bool {
		return other.command != nil && matches(other.command, time.Since(other.joined))
	})
}
