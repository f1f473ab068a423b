// Package chunks implements the directory's in-memory index of KV cache chunks. A Table records which MP servers and
// shared pools hold each chunk, the size of each copy, how often the chunk was read, and when it was last used. The
// table is part of the replicated state: one goroutine applies Raft entries to it while any number of goroutines read.
//
// # Terms
//
// docs/glossary.md defines chunk, rank, tier, pool and the other general terms. This package adds the following:
//
//   - A key (Key) identifies one GPU rank's part of a chunk, and a placement is one stored copy of a key.
//   - A namespace is a model, a tenant and a set of tags.
//   - An object group is a set of model layers that LMCache stores as one object. Most models have only group 0. A
//     hybrid model has one group for each kind of layer, such as full attention and sliding window.
//   - A key family (Family) is the set of keys that differ only in chunk hash and in rank, within one block of 16
//     ranks. A rank mask is a uint16 with one bit for each rank of the block.
//   - A holder (Holder) is one incarnation of a server in one tier and backend.
//   - An owner is a server with all of its private tiers, or a shared pool.
//   - An engine layout ([]RankSet) lists the object groups and ranks that one kind of engine stores for each chunk.
//   - A row is the table's entry for one chunk of one family. A row has one record for each holder and size.
//   - A placement is visible unless its server is hidden (Table.Hide) or was dropped (Table.Drop). Queries return only
//     visible placements, unless they state otherwise.
//
// # Usage
//
//	t := chunks.New(chunks.Options{})
//	t.Store(holder, families, runs)        // writer: apply a batch of cache events, in log order
//	t.Lookup(family, hashes, &found)       // any goroutine: find all ranks of each chunk
//	t.Drop(instance)                       // writer: remove a server's L1 without visiting its rows
//	t.Sweep(1024)                          // writer: garbage-collect the next 1024 rows
//	s := t.Snapshot()                      // writer: take a copy-on-write snapshot in O(holders)
//	for p := range s.Pages() { l.Load(p) } // any goroutine: load the snapshot into the Loader l
//	s.Release()
//
// DESIGN.md explains the data structure, the invariants and the measured costs.
package chunks
