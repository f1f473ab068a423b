// Package loadgen puts a controller under load and measures it from outside. It works with
// LMCache's own controller and with kvctrld, because it only uses REST and LMCache's
// protocol.
//
// Lookups sends prepared requests over a few keep-alive connections, either one after the
// other or at a given rate. Events simulates workers that admit and evict in numbered
// batches; only operations that the controller shows as applied count.
//
// The package shares the machine with the controller that it measures, so it is as light as
// possible, and only as faithful as a controller can notice: its workers share connections,
// and have no cache, no heartbeat and no answers to commands. Package simworker has
// faithful ones.
//
// Callers: kvctrld bench, and a benchmark in e2e that needs load in the background.
package loadgen
