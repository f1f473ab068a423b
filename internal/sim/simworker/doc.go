// Package simworker simulates an LMCache worker: everything except the KV data. It speaks
// the protocol of LMCache 0.3.12 to 0.5.7 over real sockets.
//
// A Worker registers (DEALER), sends heartbeats to the address that the controller returns,
// pushes admits and evicts with sequence numbers per location, runs a full sync when told
// to, looks up peers, and serves its command port: clear, pin, compress, decompress, move,
// health. Behind that is a chunk store with a capacity and the eviction order of LMCache's
// CPU cache. Two Workers that know each other (Peers) can move chunks between them. Scripts
// replace answers: they can be late, missing, or any bytes.
//
// A Fleet is a number of Workers with a seeded workload: the same seed stores the same
// prompts in the same order, whatever the timing.
//
//	f, err := simworker.NewFleet(simworker.FleetOptions{Instances: 4, Ranks: 2, Seed: 1,
//		Endpoints: []simworker.Endpoint{{Pull: "127.0.0.1:8300", Reply: "127.0.0.1:8400"}}})
//	err = f.Start(ctx)
//	err = f.Run(ctx, 100) // prompts per second, until ctx ends
//	f.Stop()
//
// Not simulated: disks (a location with a disk's name is only a name), layer-wise mode, the terms in
// the plugin's fence, and LMCache's bugs (ghosts, a source deleted although the target failed).
//
// The package does not import ingest: it only knows the controller through the protocol.
//
// Goroutines of a Worker, all waited for by Stop and Kill: sender, heartbeat, command port, and a
// full sync while one is running.
package simworker
