// Package simserver simulates LMCache's MP servers, except for the KV data. It follows the source of LMCache 0.5.7.
//
// A Server registers, has its chunk size confirmed, sends heartbeats, and reports the cache events of its two tiers
// once a second. A failed report is lost, and the next report counts the dropped events. The server's own HTTP port
// serves deletes, prefetches, key listings and GET /status.
//
// A Fleet is a P2P group of Servers with the seeded workload of package simworker.
//
//	f, err := simserver.NewFleet(simserver.FleetOptions{Servers: 4, Seed: 1,
//		Server: simserver.Options{Coordinators: []string{"http://127.0.0.1:9300"}}})
//	err = f.Start(ctx)
//	f.Run(ctx, 100) // prompts per second, until ctx ends
//	err = f.Stop()
//
// # Behavior that a cache manager must handle
//
// The paths refer to lmcache/v1 in LMCache's source.
//
//   - An engine's lookup fetches chunks from L2 or a peer as temporary copies. A temporary copy is reported like any
//     store, and is deleted when its last read lock is released. A prefetch counts it as found and does not make it
//     permanent (distributed/l1_manager/base.py, distributed/storage_controllers/prefetch_controller.py).
//   - A delete skips objects that a request, a prefetch or a peer has locked.
//   - Once a second, a server at its watermark evicts a fifth of its L1 objects. A store or prefetch that does not fit
//     is dropped as a whole (distributed/storage_controllers/eviction_controller.py).
//   - Peers are attached once per heartbeat interval, so a new server cannot fetch anything for some seconds
//     (multiprocess/modules/p2p_controller.py).
//   - Prefetches and P2P lookups cause access events. The end of a request causes an access event for every key of
//     the prompt, even if the server does not hold the key (multiprocess/modules/lookup.py).
//   - A store event has token IDs only if an engine of this server has stored the chunk
//     (mp_coordinator/cache_events.py).
//   - A prefetch job has no deadline, and is dropped only when it is polled after its completion
//     (multiprocess/warm_prefetch.py).
//
// Options add buffer-only servers, hybrid models, servers without token IDs, and engines that span servers.
// Server.HangPrefetches, Server.LoseReports and Server.DelayReports inject faults.
//
// Not simulated: engines that attach later, CacheBlend, Kafka, tags, L2 pools that several servers share, the expiry of
// locks, and the transfer time of an engine's lookup. A lookup of a hybrid model reads all chunks of both object
// groups, not only the window.
//
// Callers: kvctrld simulate, the demo, internal/sim/replay, and tests.
//
// Concurrency: all methods may be called from any goroutine, unless their comments say otherwise. A Server has
// goroutines for its HTTP port, its heartbeats and its reports. Stop and Kill wait for them.
package simserver
