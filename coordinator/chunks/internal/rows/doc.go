// Package rows is the storage layer of the chunk table in coordinator/chunks. A Row occupies one cache line and
// describes one chunk of one key family. Each of its Records describes the copies that one holder has of that chunk.
// Rows allocates the rows, and indexes them in a sharded hash table.
//
// Families, holders and sizes appear here only as small integer IDs, which coordinator/chunks assigns and resolves.
// Rows contain no pointers, so they can live outside the Go heap. ../../DESIGN.md explains the layout, and
// docs/glossary.md defines the terms.
//
// Concurrency: the package has no locks. A write must exclude all other reads and writes.
package rows
