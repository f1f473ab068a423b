// Package wire parses and writes the high-volume JSON of LMCache's MP coordinator API: the cache events that MP
// servers send, lookup requests, and lookup responses.
//
// Events have two parsers. The scanner (scan.go) is the fast path, and accepts every valid body. The decoder
// (decode.go) handles the rest, and reports validation errors as LMCache does. Both feed a chunkGrouper
// (group.go), which builds the compact batches of the Raft log. DESIGN.md gives the reasons, and docs/glossary.md
// defines the terms.
package wire
