package trace

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
)

func sessions(t *Trace) (numbers []int32) {
	for _, request := range t.Requests {
		numbers = append(numbers, request.Session)
	}
	return numbers
}

// Each trace has two turns of session a, with one request of session b in between. See describe for the notation of the
// expected requests.
func TestRead_UnderstandsAgentTraces(t *testing.T) {
	const (
		aiperf = `
{"session_id":"a","input_length":1000,"output_length":100,"hash_ids":[0,1],"timestamp":0.0,"group_id":0}
{"session_id":"a","input_length":500,"output_length":9,"hash_ids":[2],"delay":2000.0}
{"session_id":"b","input_length":600,"output_length":9,"hash_ids":[0,3],"timestamp":1000.0,"group_id":0}`
		// The second turn has 1600 tokens: the first prompt, its output of 100, and 500 new ones.
		incremental = "[0s 1000 [{1 0 512} {2 512 768}] 1s 600 [{1 0 512}] " +
			"2s 1600 [{1 0 512} {2 512 768} {3 768 1536}]]"

		conversations = `{"id":"a","block_size":256,"requests":[
			{"t":0.0,"model":"m","in":600,"out":1,"hash_ids":[1,2]}, {"t":2.0,"model":"m","in":800,"hash_ids":[1,2,3]}]}
			{"id":"b","block_size":256,"requests":[{"t":1.0,"model":"m","in":300,"hash_ids":[1]}]}`
	)
	withTimestamps := strings.NewReplacer(`"delay":2000.0`, `"timestamp":2000`, `,"group_id":0`, "").Replace(aiperf)
	for name, tt := range map[string]struct {
		text  string
		turns Turns
		want  string
	}{
		"AIPerf":                 {text: aiperf, want: incremental},
		"AIPerf with timestamps": {text: strings.Replace(aiperf, `"delay"`, `"timestamp"`, 1), want: incremental},
		"incremental by flag":    {text: withTimestamps, turns: IncrementalTurns, want: incremental},
		"whole prompts with a delay": {
			text: strings.Replace(aiperf, `500,"output_length":9,"hash_ids":[2]`, `1600,"hash_ids":[0,4,5,6]`, 1),
			want: "[0s 1000 [{1 0 512} {2 512 768}] 1s 600 [{1 0 512}] 2s 1600 [{1 0 512} {3 512 1536}]]",
		},
		"conversations with their own hash IDs": {
			text: conversations, want: "[0s 600 [{1 0 512}] 1s 300 [{3 0 256}] 2s 800 [{1 0 512} {4 512 768}]]",
		},
		"conversations with global hash IDs": {
			text: strings.ReplaceAll(conversations, `"id"`, `"hash_id_scope":"global","id"`),
			want: "[0s 600 [{1 0 256} {2 256 512}] 1s 300 [{1 0 256}] 2s 800 [{1 0 256} {2 256 512} {3 512 768}]]",
		},
	} {
		trace := mustRead(t, tt.text, Format{Turns: tt.turns})
		if got, numbers := describe(trace), fmt.Sprint(sessions(trace)); got != tt.want || numbers != "[0 1 0]" {
			t.Errorf("%s: got %s in the sessions %s, want %s in [0 1 0]", name, got, numbers, tt.want)
		}
	}
}

func TestRead_InfersConversationsDespiteASystemPrompt(t *testing.T) {
	for _, requests := range []int{20, 200, 5000} {
		options := tracetest.Options{Requests: requests, Active: 3}
		inferred := sessions(mustRead(t, tracetest.Conversations(options), Format{}))
		options.SessionIDs = true
		stated := sessions(mustRead(t, tracetest.Conversations(options), Format{}))
		if fmt.Sprint(inferred) != fmt.Sprint(stated) {
			t.Errorf("%d requests: got the sessions %v, want %v", requests, inferred[:20], stated[:20])
		}
	}
}
