package l2policy

import "time"

// Report is what the leader knows about eviction. It is not replicated, and starts empty in each term.
type Report struct {
	// Leader is the leader's node ID, and Policy is what it enforces.
	Leader string `json:"leader"`
	Policy Policy `json:"policy"`
	// Dissent maps the node ID of each replica with a different policy to that policy.
	Dissent map[string]string `json:"dissent,omitempty"`
	// Pools lists, in no particular order, the pools that have had evictions or need them.
	Pools []PoolReport `json:"pools,omitempty"`
}

// PoolReport describes eviction in one pool.
type PoolReport struct {
	Instance string `json:"instance"` // empty for a shared pool
	Backend  string `json:"backend"`

	Evicted Evictions `json:"evicted"`
	// LastEvicted is the cluster time of the latest eviction, or zero.
	LastEvicted time.Time `json:"last_evicted,omitzero"`

	// LimitStall says why the pool stays above its limit, and ExpiryStall why its idle chunks are not deleted.
	LimitStall  *Stall `json:"limit_stall,omitempty"`
	ExpiryStall *Stall `json:"expiry_stall,omitempty"`
}

// Evictions holds the amounts that have been deleted for each reason.
type Evictions struct {
	Limit Amount `json:"limit"`
	Idle  Amount `json:"idle"`
	Quota Amount `json:"quota"`
}

// Amount is a number of keys and their total size.
type Amount struct {
	Keys  int64 `json:"keys"`
	Bytes int64 `json:"bytes"`
}

// Stall explains why an eviction makes no progress.
type Stall struct {
	Cause Cause `json:"cause"`
	// Error is the error of the latest request, for RequestsFail.
	Error string `json:"error,omitempty"`
}

// Cause is the kind of a Stall.
type Cause string

// The causes of a stall.
const (
	NoServer     Cause = "no_server"     // no registered server mounts the pool
	Pinned       Cause = "pinned"        // the remaining chunks are pinned
	RequestsFail Cause = "requests_fail" // delete requests fail
	Unreported   Cause = "unreported"    // deletes are not answered, or are confirmed but not reported
)
