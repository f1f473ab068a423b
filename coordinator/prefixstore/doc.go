// Package prefixstore keeps the token IDs and the parent of chunks at one replica.
//
// The prefix tree is in memory (index.go). Token IDs are in a file of fixed-size segments (segments.go, file.go). The
// store is not covered by the state digest. At startup, a replica restores it from the newest snapshot, which refers to
// the file (checkpoint.go), and from the Raft log. See coordinator/DESIGN.md, "The prefix store".
//
// # Terms
//
// The comments in this package use these terms:
//   - A chunk is a run of consecutive tokens of a prompt. The chunk's hash is computed from its token IDs and the hash
//     of its parent, which is the preceding chunk. The first chunk of a prompt has an empty parent.
//   - The content of a chunk is its token IDs, its parent and its offset, which is the position of its first token in
//     the prompt.
//   - A report is a batch of cache events from an LMCache MP server. The replica that receives a report proposes it to
//     the Raft log, and every replica stores the content when it applies the entry (put.go).
//   - A placeholder is a node of the prefix tree without token IDs, such as a parent whose content has not arrived.
//   - An orphan is a chunk with token IDs whose parent is unknown (orphans.go). To link a chunk is to record its
//     parent, which may be the empty parent.
//   - The link clock, Store.linkClock, is a logical clock that advances by one each time a chunk is linked.
//   - A chunk is in use while a server caches it or a pin refers to it (see Source).
//   - A collection cycle is one run of the mark-and-sweep garbage collector, Store.Collect. A cycle marks the chunks in
//     use, and then removes the leaves that were not marked in recent cycles. Cycles are numbered, and retention is
//     measured in cycles. Store.Serve starts a cycle 10 seconds to 2 minutes after the previous one.
//   - The backlog is the queue of full segments that wait to be written to the file.
//   - A slot is the space for one segment in the file.
//   - A checkpoint is the list of the store's chunks in the companion file of a local snapshot. It pins the slots that
//     it refers to, which are not reused while the snapshot exists.
//   - A fragment is a chunk that CacheBlend can match at any position of a prompt (fragments.go).
package prefixstore
