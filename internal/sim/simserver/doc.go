// Package simserver simulates LMCache's MP servers, except for the KV data. Package mpmodel models the cache, and lists
// the behavior that it reproduces. This package adds the process around it.
//
// A Server registers, has its chunk size confirmed, sends heartbeats, polls the coordinator for P2P peers, and reports
// its cache events once a second. A failed report is lost, and the next report counts the dropped events. The server's
// own HTTP port serves deletes, prefetches, key listings and GET /status.
//
// A Fleet is a P2P group of Servers with the seeded workload of package simworker.
//
//	f, err := simserver.NewFleet(simserver.FleetOptions{Servers: 4, Seed: 1,
//		Server: simserver.Options{Coordinators: []string{"http://127.0.0.1:9300"}}})
//	err = f.Start(ctx)
//	f.Run(ctx, 100) // prompts per second, until ctx ends
//	err = f.Stop()
//
// Options add buffer-only servers, hybrid and recurrent models, lazy L1 allocation, servers without token IDs, and
// engines that span servers. Server.HangPrefetches, Server.LoseReports, Server.DelayReports and Engine.Disconnect
// inject faults.
//
// Concurrency: all methods may be called from any goroutine, unless their comments say otherwise. The servers of a
// Fleet share one mutex. A Server has goroutines for its HTTP port, its heartbeats, its peer discovery and its reports.
// Stop and Kill wait for them.
package simserver
