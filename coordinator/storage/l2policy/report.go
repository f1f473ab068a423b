package l2policy

import (
	"maps"
	"slices"
	"time"
)

// Report is what the leader knows about eviction. It is not replicated, and starts empty in each term.
type Report struct {
	// Leader is the leader's node ID, and Policy its own policy.
	Leader string `json:"leader"`
	Policy Policy `json:"policy"`
	// Dissent maps the node ID of each replica with a different policy to that policy.
	Dissent map[string]string `json:"dissent,omitempty"`
	// Pools lists, in no particular order, the pools that have had evictions or need them.
	Pools []PoolReport `json:"pools,omitempty"`
}

// PoliciesOf returns the distinct policies in a report, the leader's first.
func PoliciesOf(r Report) Policies {
	all := Policies{r.Policy}
	for _, text := range slices.Compact(slices.Sorted(maps.Values(r.Dissent))) {
		all = append(all, Parse(text))
	}
	return all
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

	// UnservedBytes is the size of the chunks that are not evicted because the fleet has never served their models.
	// UnservedModels names the first few of those.
	UnservedBytes  int64    `json:"unserved_bytes,omitempty"`
	UnservedModels []string `json:"unserved_models,omitempty"`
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
	Paused       Cause = "paused"        // the replicas' states differ, so that no deletes are sent
	RequestsFail Cause = "requests_fail" // delete requests fail
	Unreported   Cause = "unreported"    // deletes are not answered, or are confirmed but not reported
	Ineffective  Cause = "ineffective"   // a scan has found the files that were deleted
)
