// Package hugemem allocates memory outside of Go's heap, in pages of 2 MB if the kernel
// supports them. It is meant for a few large tables without pointers that are read at
// random. The garbage collector neither counts nor scans this memory, and because of the
// large pages, the processor needs no page-table walks that miss the cache.
//
// The memory stays mapped as long as the region is referenced, including freed blocks;
// after that it is unmapped. A slice of the memory does not count as a reference: code that
// reads it must also hold the region.
package hugemem
