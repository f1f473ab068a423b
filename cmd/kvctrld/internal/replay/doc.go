// Package replay replays a trace against simulated MP servers that report to live replicas, and measures the cache hit
// rate of a router that asks kvctrl. Package routing has the router, and the model that provides the baselines.
//
// The replay runs in trace time. A request queues at the server that the router chooses, takes as long as the prefill
// of its uncached tokens, and is stored when that prefill ends.
//
//   - fleet.go: the simulated servers and their queues
//   - index.go: what the router knows about the caches; client.go: the requests to kvctrl
//   - restart.go: a rolling restart during the replay
//   - benchmark.go: the runs behind kvctrld bench trace
package replay
