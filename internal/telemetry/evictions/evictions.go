// Package evictions defines the summary that stands in for eviction rounds in the list of operations. With a storage
// limit, there is a round every few seconds.
//
// Callers: registry computes the summary, httpapi/replica serves it, and the CLI prints it.
package evictions

// Summary describes the eviction rounds in the operation history. Times are in Unix microseconds.
type Summary struct {
	Rounds int `json:"rounds"`
	// Failed counts the rounds that have ended with a status other than done.
	Failed int   `json:"failed_rounds"`
	Keys   int64 `json:"keys"`
	First  int64 `json:"first_us"`
	Last   int64 `json:"last_us"`
	// LastFailure is the operation ID of the newest failed round.
	LastFailure string `json:"-"`
}

// Summarize returns the summary of the rounds in a *registry.Registry that have the given status, or of all rounds if
// status is empty. Package registry sets it, so as not to extend its public API.
var Summarize func(registry any, status string) Summary
