// Package replay replays a recorded request trace against simulated MP servers with limited memory, and measures the
// cache hit rate of routing policies.
//
// The replay runs in trace time. A request queues at the server that a Policy chooses, takes as long as the prefill of
// its uncached tokens, and is stored when that prefill ends.
//
//   - trace*.go: reading a trace, and detecting its block size and time unit
//   - fleet.go: the simulated servers and their queues
//   - policy.go: the routing policies; client.go: the requests to kvctrl
//   - restart.go: a rolling restart during the replay
//   - benchmark.go: the runs behind kvctrld bench trace
//
// Callers: kvctrld bench trace.
package replay
