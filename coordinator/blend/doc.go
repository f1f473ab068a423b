// Package blend finds stored chunks at any position in a prompt, not only in its prefix. It implements the lookup for
// LMCache's CacheBlend (POST /directory/blend-lookup).
//
// The search is Rabin-Karp. An Index maps the fingerprint of a token sequence to the chunks with that sequence. A
// Finder computes a rolling fingerprint at each position of a prompt, and compares the tokens wherever the index has
// the fingerprint. A fingerprint collision therefore never causes a false match.
//
// Usage:
//
//	x := &blend.Index{}
//	x.Add(&blend.Chunk{Hash: hash, Tokens: packed, Width: width})
//	matches := finder.Find([]*blend.Index{x}, prompt, chunkSize, 1, usable, nil)
package blend
