package plan

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file holds the actions of the L1 repair.

// L1Census is a snapshot of the key counts and eviction settings of a server's L1, from its GET /status.
type L1Census struct {
	// ResidentKeys counts the readable keys, including temporary copies.
	ResidentKeys int64
	// LockedKeys counts the keys that have a read lock and therefore cannot be evicted.
	LockedKeys int64
	// LockTTL is the time after which a read lock expires.
	LockTTL time.Duration
	// LRU is false if the server has an eviction policy other than LRU.
	LRU bool
	// ServerTime is the time of the response by the server's clock, or zero if unknown. It can be up to
	// two seconds early, because the server truncates it and refreshes it once a second.
	ServerTime time.Time
}

// CountL1 obtains the census of a server's L1. The server counts its keys between the step that starts the action and
// the step that receives its Done.
type CountL1 struct {
	Server directory.Server

	Census L1Census
	Err    error
}

// ProbeL1 prefetches a prompt and waits for the result. Like any prefetch, it marks the keys as recently used and loads
// missing ones from L2 or a peer.
type ProbeL1 struct {
	Server directory.Server
	Prompt Prompt

	FoundAll bool  // the server then had all keys of the prompt in L1
	Err      error // an *Error if the server has rejected the request
}

// AwaitBatch is done when a batch of cache events has been queued for an L1 repair. It only saves latency: the planner
// also polls.
type AwaitBatch struct {
	_ byte // Actions are identified by address, which an empty struct would share with others.
}

func (*CountL1) action()    {}
func (*ProbeL1) action()    {}
func (*AwaitBatch) action() {}
