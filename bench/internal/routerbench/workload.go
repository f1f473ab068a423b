package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// chunkSize is the number of tokens that stand for a chunk, and the routers' block size. Shrinking the prompts in this
// way saves CPU time, and changes no hit rate.
const chunkSize = 4

// workload is a set of conversations that were drawn from a trace.
type workload struct {
	trace       *trace.Trace
	chunkTokens int32
	seed        uint64
	requests    []request // sorted by arrival
}

type request struct {
	*trace.Request
	arrival time.Duration
	// traceCopy is the copy of the trace that the request comes from. Different copies share no prefix.
	traceCopy    int
	conversation int // unique across all copies
}

// newWorkload draws a share of a trace's conversations, from several copies of the trace if load exceeds 1. The pauses
// within a conversation stay as they are. With one seed, a higher load has all conversations of a lower one.
func newWorkload(t *trace.Trace, kind traffic, load float64, seed uint64) *workload {
	w := &workload{trace: t, chunkTokens: int32(kind.chunkTokens()), seed: seed}
	maxShift := maxTimeShift(kind)
	for traceCopy := 0; float64(traceCopy) < load; traceCopy++ {
		for i := range t.Requests {
			r := request{Request: &t.Requests[i], traceCopy: traceCopy}
			r.conversation = traceCopy*len(t.Requests) + int(r.Session)
			// All requests of a conversation draw the same numbers, so they are selected and shifted together.
			random := rand.New(rand.NewPCG(seed, uint64(r.conversation)))
			if float64(traceCopy)+random.Float64() >= load {
				continue
			}
			shift := time.Duration(random.Float64()*float64(2*maxShift)) - maxShift
			r.arrival = r.Arrival + shift
			if r.Arrival <= time.Hour && r.arrival >= 0 && r.arrival < duration {
				w.requests = append(w.requests, r)
			}
		}
	}
	slices.SortStableFunc(w.requests, func(a, b request) int { return cmp.Compare(a.arrival, b.arrival) })
	return w
}

// maxTimeShift returns how far a conversation may be moved in time, in either direction.
func maxTimeShift(kind traffic) time.Duration {
	if kind == agents {
		// All sessions of this trace begin at time 0. Staggering their first hours gives a steady rate of requests.
		return time.Hour
	}
	// The chat traces have coarse timestamps, so without a shift, their requests would arrive in bursts.
	return time.Minute
}

// chunks returns a number for each full chunk of a prompt. Two prompts share the chunks before their first difference.
func (w *workload) chunks(r request) []int64 {
	ids := make([]int64, 0, r.Length/w.chunkTokens)
	for _, segment := range w.trace.Path(nil, r.Request) {
		id := int64(1 + r.traceCopy*w.trace.Segments() + int(segment.ID))
		for range (segment.End - segment.Start) / w.chunkTokens {
			ids = append(ids, id)
		}
	}
	return ids
}

// prompt returns the shrunk prompt of a request. The first token of a chunk is its number, and all others are 0.
func (w *workload) prompt(r request) []int64 {
	tokens := make([]int64, max(r.Length*chunkSize/w.chunkTokens, 1))
	for i, id := range w.chunks(r) {
		tokens[i*chunkSize] = id
	}
	return tokens
}

// appendTrace appends the requests in Mooncake's format.
func (w *workload) appendTrace(out *bytes.Buffer) error {
	const maxChunks = 1 << 16 // per prompt
	for n, r := range w.requests {
		ids := w.chunks(r)
		for i := range ids {
			ids[i] = ids[i]*maxChunks + int64(i)
		}
		if r.Length%w.chunkTokens > 0 {
			ids = append(ids, int64(-1-n))
		}
		err := json.NewEncoder(out).Encode(map[string]any{
			"timestamp": r.arrival.Milliseconds(), "session_id": r.conversation,
			"input_length": r.Length, "hash_ids": ids,
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// parseSamples returns a scenario for each element of a list such as "agents:0.2,chat:0.75".
func parseSamples(list string) (samples []scenario, err error) {
	const maxLoad = 100
	for label := range strings.SplitSeq(list, ",") {
		kind, number, _ := strings.Cut(label, ":")
		load, err := strconv.ParseFloat(number, 64)
		isKnown := slices.Contains([]traffic{chat, agents, shortChats}, traffic(kind))
		if err != nil || !isKnown || !(load > 0 && load <= maxLoad) {
			return nil, fmt.Errorf("-samples has %q, want chat, agents or short with a load, such as chat:0.75", label)
		}
		samples = append(samples, scenario{label: label, traffic: traffic(kind), load: load})
	}
	return samples, nil
}

// writeWorkloads writes a file CASE-SEED.jsonl for each scenario and seed.
func writeWorkloads(dir string, cases []scenario, traces map[traffic]*trace.Trace, seeds int) error {
	for _, s := range cases {
		for seed := 1; seed <= seeds; seed++ {
			var out bytes.Buffer
			if err := newWorkload(traces[s.traffic], s.traffic, s.load, uint64(seed)).appendTrace(&out); err != nil {
				return err
			}
			path := filepath.Join(dir, fmt.Sprintf("%s-%d.jsonl", s.label, seed))
			if err := os.WriteFile(path, out.Bytes(), 0o666); err != nil {
				return err
			}
		}
	}
	return nil
}
