// Package lmcache implements LMCache's protocol: the messages between cache controller,
// workers and orchestrators in all releases from 0.3.3 onward, and the chunk hashes that
// turn tokens into the keys in these messages. It is pure: it does no I/O, reads no clock,
// starts no goroutine, logs nothing, and knows nothing of this program's state, sockets or
// cluster. Everything in it may be called from any goroutine, except where a type says
// otherwise.
//
// # Messages
//
// Receivers (package ingest for the worker sockets, package executor for a worker's
// responses, the simulated workers for the other side) pass every frame to Decode and switch
// on the type:
//
//	m, err := lmcache.Decode(frame)
//	if err != nil {
//		drops.Count(lmcache.ReasonOf(err)) // one bad frame never stops the rest
//		return
//	}
//	switch m := m.(type) {
//	case *lmcache.BatchedKVOperationMsg:
//		...
//	}
//
// A receiver on a worker socket must do two things itself: refuse the messages for which
// IsOrchestrator is true, and refuse or ignore those of the other planes (PlaneOf). Senders
// call Append; the simulator uses AppendWith to write what older workers send.
//
// Decode knows the names of all fields in all releases. An unknown field is skipped, a
// missing one gets its default or is an error, and a value of the wrong type is an error.
// This is what LMCache's own decoder does; DESIGN.md lists the deviations.
//
// # Hashes
//
// A Profile is one variant of LMCache's hashing; NewHasher and Chain compute the keys of a
// prompt with it. AutoCandidates lists the profiles to try when the variant is not known.
// The callers are lookups (package internal/prompt/promptkeys). DESIGN.md has the reasons.
//
// # Glossary
//
//   - message: one map on the wire, named by its field "type".
//   - frame: the bytes of one message, one part of a ZeroMQ message.
//   - generation: releases whose messages have the same bytes (Gen).
//   - plane: the sender and receiver of a message (Plane).
//   - chunk, key: a chunk is a sequence of tokens whose KV cache is stored as one piece;
//     its key is the 64-bit pattern of its hash, whatever form that had on the wire.
package lmcache
