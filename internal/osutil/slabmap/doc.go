// Package slabmap is a hash table for millions of small records that are keyed by chunk hash.
//
// A Go map of that size has pointers for the garbage collector to follow in every cycle, and makes the heap grow by its
// own size again before a collection starts. A Map keeps its records in pages without pointers, and the pages of a
// large Map lie outside the Go heap. Each record has a 32-bit ID, by which other records can refer to it.
package slabmap
