// Package trace reads recorded traffic: the lookup logs of MP servers, and request traces.
//
// Neither holds prompts, only hashes that tell which prompts share a prefix. A Trace keeps that knowledge as a
// compressed prefix tree, in which every prompt ends at a node. A conversation adds about one node per turn, whatever
// its length, so a replay costs time and memory per request and not per chunk.
//
//   - files.go, text.go, scanner.go: finding the files, decompressing them, and splitting them into JSON objects
//   - record.go, read.go: the supported formats
//   - detect.go, turns.go: what a trace does not state: its block size, its time unit and its conversations
//   - lifetime.go, shared_logs.go: what logs do not state: which server wrote them, and which ran at the same time
//   - tree.go: the prefix tree
package trace

import (
	"slices"
	"time"
)

// Trace is a sequence of requests. It is read-only, and may be shared by goroutines.
type Trace struct {
	Format             // as given or detected; BlockSize is 0 if the input states it, as lookup logs do
	Requests []Request // sorted by arrival; the first arrives at time 0
	Models   []Model
	// Servers names the MP servers whose lookup logs were read. It is empty for a request trace.
	Servers []string
	// Notes tell the user what was skipped or assumed.
	Notes []string

	nodes         []node
	lifetimes     []lifetime // by server
	conversations int
}

// Request is one request of a trace.
type Request struct {
	Arrival time.Duration
	Length  int32 // of the prompt, in tokens
	Model   int32 // index in Trace.Models
	Server  int32 // index in Trace.Servers of the server that logged the request
	Session int32 // conversations are numbered in the order of their first requests

	leaf int32 // the node that ends with the last full chunk of the prompt
}

// Model is a set of requests that can share chunks.
type Model struct {
	Name      string
	ChunkSize int // in tokens
	// ChunkBytes is the size of a chunk on one rank, or 0 if the input does not tell.
	ChunkBytes int64
}

// Segment is a run of whole chunks that every prompt contains either completely or not at all.
type Segment struct {
	ID         int32 // less than Trace.Segments
	Start, End int32 // positions in the prompt, in tokens
}

// Segments returns an upper bound for the IDs of segments.
func (t *Trace) Segments() int { return len(t.nodes) }

// Path returns the segments that make up the full chunks of a prompt, in order. It reuses the memory of buffer.
func (t *Trace) Path(buffer []Segment, r *Request) []Segment {
	path := buffer[:0]
	for id := r.leaf; t.nodes[id].parent != noNode; id = t.nodes[id].parent {
		n := t.nodes[id]
		path = append(path, Segment{ID: id, Start: t.nodes[n.parent].end, End: n.end})
	}
	slices.Reverse(path)
	return path
}

// Prompt returns synthetic token IDs for a request. Two prompts share exactly the chunks that the trace says they do.
func (t *Trace) Prompt(r *Request) []int64 {
	const vocabulary = 100_000
	prompt := make([]int64, r.Length)
	for _, segment := range t.Path(nil, r) {
		prompt[segment.Start] = int64(segment.ID)
		for i := segment.Start + 1; i < segment.End; i++ {
			prompt[i] = (int64(segment.ID)*7919 + int64(i)) % vocabulary
		}
	}
	return prompt
}

// Duration returns the time from the first request to the last.
func (t *Trace) Duration() time.Duration { return t.Requests[len(t.Requests)-1].Arrival }

// Conversations returns the number of conversations.
func (t *Trace) Conversations() int { return t.conversations }

// Tokens returns the sum of the prompt lengths.
func (t *Trace) Tokens() (sum int64) {
	for i := range t.Requests {
		sum += int64(t.Requests[i].Length)
	}
	return sum
}
