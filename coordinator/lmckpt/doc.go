// Package lmckpt imports the state files of LMCache's MP coordinator into a new cluster. The checkpoint file
// (--checkpoint-path) holds chunk placements and event stream positions. The metadata file (--metadata-path) holds
// quotas and pins. The package never writes these files.
//
// Read parses both files, and Start commits their contents to the Raft log as a sequence of numbered steps. Each step
// is idempotent, so an interrupted import can be resumed. Log entries and the logger's name call the import a
// "warm start".
//
// LMCache 0.5.6 to 0.5.8 write format version 1 of both files. Neither file records the chunk size with which the
// hashes were computed. Since LMCache 0.5.8, a key can have tags.
package lmckpt
