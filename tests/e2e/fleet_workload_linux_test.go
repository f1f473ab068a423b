package e2e

import (
	"cmp"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
)

// traceModel has a name of realistic length, because every event repeats it.
const traceModel = "meta-llama/Llama-3.3-70B-Instruct"

// tracedRequest is a request of a trace, with the server that its conversation uses.
type tracedRequest struct {
	server   int
	arrival  time.Duration
	segments []trace.Segment
}

// readTrace reads the files that match a pattern. Without a pattern, it returns short synthetic conversations.
func readTrace(t testing.TB, pattern string) *trace.Trace {
	synthetic := tracetest.Conversations(tracetest.Options{Requests: 5000, Active: 20, SessionIDs: true})
	read, err := trace.Read(strings.NewReader(synthetic), trace.Format{BlockSize: tracetest.BlockSize})
	if pattern != "" {
		paths, _ := filepath.Glob(pattern)
		if len(paths) == 0 {
			t.Fatalf("no file matches %s", pattern)
		}
		read, err = trace.ReadFiles(t.Context(), paths, trace.Format{}, func(float64) {})
	}
	if err != nil {
		t.Fatal(err)
	}
	return read
}

// sampleRequests returns n requests from whole conversations, which it picks at random with a fixed seed. It does not
// take the start of the trace, because that consists of first turns. The conversations are staggered, so that new ones
// evict those that have ended.
func sampleRequests(source *trace.Trace, n, servers int) (sample []tracedRequest) {
	conversations := make([][]*trace.Request, source.Conversations())
	for i, r := range source.Requests {
		conversations[r.Session] = append(conversations[r.Session], &source.Requests[i])
	}
	shuffled := rand.New(rand.NewPCG(1, 2)).Perm(len(conversations))
	for i, chosen := range shuffled {
		// Spread the starts of the conversations over three times the duration of the trace.
		delayPerRequest := 3 * source.Duration() / time.Duration(n)
		start := delayPerRequest * time.Duration(len(sample))
		for _, r := range conversations[chosen] {
			if segments := source.Path(nil, r); len(segments) > 0 && len(sample) < n {
				request := tracedRequest{server: i % servers, arrival: start + r.Arrival, segments: segments}
				sample = append(sample, request)
			}
		}
	}
	slices.SortStableFunc(sample, func(a, b tracedRequest) int { return cmp.Compare(a.arrival, b.arrival) })
	return sample
}

func (r tracedRequest) tokens() int { return int(r.segments[len(r.segments)-1].End) }

// prompt returns random token IDs, which compress worse than text. Prompts with different seeds share nothing.
func (r tracedRequest) prompt(seed uint64) []int64 {
	prompt := make([]int64, 0, r.tokens())
	for _, s := range r.segments {
		prompt = append(prompt, randomPrompt(rand.New(rand.NewPCG(seed, uint64(s.ID))), int(s.End-s.Start))...)
	}
	return prompt
}

// queryBody returns the body of POST /query for a prompt.
func queryBody(model string, prompt []int64) []byte {
	const overhead, bytesPerToken = 100, 7 // estimates, to avoid growing the buffer
	body := make([]byte, 0, overhead+bytesPerToken*len(prompt))
	body = append(body, `{"model_name":"`+model+`","token_ids":[`...)
	for _, id := range prompt {
		body = append(strconv.AppendInt(body, id, 10), ',')
	}
	body = body[:len(body)-1] // Drop the last comma.
	return append(body, "]}"...)
}

// l1Capacity returns an L1 size in chunks that holds two thirds of what a server stores, and any one of its prompts.
func l1Capacity(requests []tracedRequest, server int) int {
	seen := map[int32]bool{}
	var distinct, longest int // in tokens
	for _, r := range requests {
		if r.server != server {
			continue
		}
		longest = max(longest, r.tokens())
		for _, s := range r.segments {
			if !seen[s.ID] {
				seen[s.ID] = true
				distinct += int(s.End - s.Start)
			}
		}
	}
	return max(distinct*2/3, longest*3/2) / tokensPerChunk
}
