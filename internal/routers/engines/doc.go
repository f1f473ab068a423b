// Package engines subscribes to the KV events of vLLM engines, and indexes the blocks in the engines' own caches. The
// index answers prefix lookups for GPU memory, and for the other tiers that an engine publishes.
//
// The index is soft state. Every replica subscribes to the engines itself, and nothing is written to the Raft log. A
// replica that starts first reads the batches that remain in each engine's replay buffer, and then follows the live
// events.
//
// An engine has one process per data-parallel rank, and each process publishes its own event stream:
//
//		Engines -> pod (one per engine) -> stream (one per rank) -> rankCache (the rank's part of the shared index)
//
//	  - A stream receives the batches of one rank, and handles replays, event gaps and restarts.
//	  - The index stores each distinct block once, with a list of the ranks and tiers that hold a copy.
//	  - A PrefixStore, if configured, receives the token IDs of LMCache's chunks, which the index assembles from blocks.
//
// A block is vLLM's unit of caching, typically 16 tokens. A chunk is LMCache's unit, typically 256 tokens.
// docs/glossary.md defines the other terms.
//
// Usage:
//
//	e, err := engines.New(engines.Options{File: "engines.yaml"})
//	go e.Serve(ctx)
//	matches := e.Find(&routers.Query{Model: model, Tokens: prompt}, nil)
//
// Goroutines: Serve starts one goroutine per stream, and waits for all of them before it returns. One RWMutex,
// index.mu, guards the index and the set of pods. It is never held during network I/O.
package engines
