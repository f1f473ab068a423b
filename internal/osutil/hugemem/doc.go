// Package hugemem allocates memory outside the Go heap, backed by 2 MB transparent huge pages if the kernel supports
// them. It is intended for a few large, pointer-free tables with random access. The garbage collector neither counts
// nor scans this memory, and huge pages reduce TLB misses.
//
// All memory of a Region, including freed blocks, stays mapped until the Region is garbage collected. A slice of the
// memory does not keep the Region alive, so code that uses a block must also hold a reference to the Region.
package hugemem
