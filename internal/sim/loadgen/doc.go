// Package loadgen generates load on a controller or coordinator, and measures its throughput and latency from outside.
// It uses only REST and LMCache's protocol, so it works with both LMCache and kvctrld.
//
// Lookups sends prepared requests over a few keep-alive connections, in a closed loop or at a fixed rate. Events
// simulates workers that send admits and evicts, and counts only the operations that the controller has applied. Stores
// simulates the reports of MP servers.
//
// The generator shares a machine with the system under test, so it simulates only what a controller can observe: its
// workers share connections, and have no cache, no heartbeats and no command handling. Package simworker has complete
// workers.
package loadgen
