// Package lmckpt reads what LMCache's own MP coordinator leaves on disk, so that a new cluster
// begins with it: the checkpoint (--checkpoint-path) has where chunks are, the metadata
// (--metadata-path) quotas and pins. It never writes them.
//
// Usage:
//
//	known, err := lmckpt.ReadCheckpoint(file)
//	for batches := range lmckpt.Steps(known.Batches(memory), size) { … } // for coordinator.EncodeWarm
//
// Both files are of one moment, and of format version 1 in LMCache 0.5.6 to 0.5.8. Neither says
// with which chunk size the hashes were made. Since 0.5.8, a key can have tags.
//
// Callers: internal/app.
package lmckpt
