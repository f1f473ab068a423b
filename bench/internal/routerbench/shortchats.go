package main

import (
	"bytes"
	"encoding/json"
	"math/rand/v2"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// generateShortChats returns a trace of short conversations that share one system prompt. The traffic ramps up during
// the warm-up, so one engine caches the system prompt first, as in a new deployment.
func generateShortChats() (*trace.Trace, error) {
	const (
		systemTokens     = 1024
		minTurn, maxTurn = 100, 1500 // the tokens that a turn adds
		maxTurns         = 5
		interval         = 150 * time.Millisecond // between conversations; newWorkload randomizes their starts
		pause            = 20 * time.Second       // between the turns of a conversation
	)
	chunkTokens := shortChats.chunkTokens()
	random := rand.New(rand.NewPCG(1, 0))
	var text bytes.Buffer
	for session := 1; time.Duration(session)*interval < duration+time.Minute; session++ {
		start := time.Duration(session) * interval
		if progress := float64(start) / float64(warmUp); random.Float64() > progress*progress {
			continue
		}
		length := systemTokens
		for turn := range 1 + random.IntN(maxTurns) {
			length += minTurn + random.IntN(maxTurn-minTurn+1)
			chunks := make([]int, length/chunkTokens)
			for i := range chunks {
				chunks[i] = i
				if i >= systemTokens/chunkTokens {
					chunks[i] += session << 8
				}
			}
			err := json.NewEncoder(&text).Encode(map[string]any{
				"timestamp": (start + time.Duration(turn)*pause).Milliseconds(), "session_id": session,
				"input_length": length, "hash_ids": chunks,
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return trace.Read(&text, trace.Format{BlockSize: chunkTokens, ChunkSize: chunkTokens})
}
