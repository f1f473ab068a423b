// Package mpmodel is a model of the cache in an LMCache MP server, without the KV data. It follows the source of
// LMCache 0.5.7.
//
// The model is pure: methods take the current time, start no goroutines and iterate in a fixed order, so the same calls
// always produce the same events. Package simserver puts it behind an HTTP port, and the deterministic simulation
// drives it from an event queue.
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
//   - With lazy allocation, L1 grows after the start, and the watermark applies to its current size
//     (lazy_memory_allocator.py).
//   - A server attaches the peers that the coordinator lists with an mq_port, and drops a peer after it has been
//     missing from four polls, or at once if its address has become invalid (multiprocess/modules/p2p_controller.py).
//   - On SIGTERM, a server closes its HTTP port, and serves its peers until its deregistration has been answered
//     (multiprocess/http_server.py).
//   - While a stopped peer is attached, each lookup or prefetch that misses L1 blocks the only prefetch thread for 3 s.
//     L1 hits wait in the same queue (distributed/l2_adapters/p2p_l2_adapter.py).
//   - Everything that a load requests from one peer fails if the transfer exceeds the load timeout. The transfer is not
//     cancelled, and keeps its share of the link (p2p_l2_adapter.py).
//   - Prefetches and P2P lookups cause access events. The end of a request causes an access event for every key of
//     the prompt, even if the server does not hold the key (multiprocess/modules/lookup.py).
//   - A store event has token IDs only if an engine of this server has stored the chunk
//     (mp_coordinator/cache_events.py).
//   - A prefetch needs a connected engine of its model, and loads nothing of a model with a sliding window. It has no
//     deadline, and is dropped only when it is polled after its completion (multiprocess/warm_prefetch.py).
//   - The recurrent state of a model is stored only for the last chunk of a store (lmcache_driven_transfer.py).
//
// Not modeled: CacheBlend, tags, L2 pools that several servers share, the expiry of locks, and the transfer time of an
// engine's lookup. A lookup of a model with a sliding window reads all chunks of both object groups.
//
// Concurrency: a Server calls into its peers, so the caller must serialize all calls to the servers of a P2P group.
package mpmodel
