// Package plan separates the leader's decisions about MP servers from the I/O that carries them out.
//
// A Planner is a step function from time and observations to actions. It reads no clock, has no parallelism, sends
// nothing, and does not depend on the iteration order of a map, so the same observations always yield the same
// actions. It may read the directory, as etcd's raft package reads its Storage. A leader change discards the planner,
// and the next leader builds a new one from the replicated state.
//
// A driver performs the actions and feeds the results back. Driver is the one used in production; the simulation has
// another. Planners are written as sequential code, which an Agenda runs as a Task.
package plan

import "time"

// Planner decides what to do next. A driver never calls Step concurrently.
type Planner interface {
	// Step consumes one observation and returns the actions to start, in order. now is the leader's own clock, which
	// is monotonic. It must not be compared with a timestamp from another machine or from the replicated state.
	Step(now time.Time, o Observation) []Action
}

// Action is a pointer to one of the action structs of this package. The driver owns it until it has filled in the
// result fields and delivered Done. Every action except Cancel and Exit gets exactly one Done.
type Action interface{ action() }

// Observation is Start, Done, Barrier, Events or End.
type Observation interface{ observation() }

// Start is the first observation of every planner.
type Start struct{}

// Done reports that an action has ended and that its result fields are set.
type Done struct{ Action Action }

// Barrier reports that a barrier entry has been committed for a Delete: this replica is the leader, its directory is
// current, and all earlier Events have been delivered. The planner must set Deletion or Veto during this step.
type Barrier struct{ Delete *Delete }

// End is the last observation of every planner, whether it has exited, has panicked or is being discarded. It lets the
// planner stop its tasks. The driver ignores the actions of this step.
type End struct{}

func (Start) observation()   {}
func (Done) observation()    {}
func (Barrier) observation() {}
func (Events) observation()  {}
func (End) observation()     {}
