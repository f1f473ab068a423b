package cli

import (
	"strings"
	"testing"
)

func TestMPCommands_SayThatTheyDoNotCoverEngines(t *testing.T) {
	const onlyEngines, both, onlyServers = `,"workers":1`, `,"workers":1,"servers":1`, `,"servers":1`
	for _, tt := range []struct{ fleet, command, wantAdvice string }{
		{onlyEngines, "pin --tokens 0..255", "kvctrld pin INSTANCE"},
		{onlyEngines, "pins", "kvctrld events"},
		{onlyEngines, "storage", "kvctrld instances"},
		{onlyEngines, "delete vllm-0 --tokens 0..255", "kvctrld clear INSTANCE"},
		{onlyEngines, "prefetch vllm-0 --tokens 0..255", "kvctrld move"},
		{onlyEngines, "pin vllm-0 --tokens 0..255", ""},
		{both, "pin --tokens 0..255 --model m --ranks 1", "kvctrld pin INSTANCE"},
		{both, "purge --model m --dry-run", "kvctrld clear INSTANCE"},
		{both, "unpin --id p", "kvctrld unpin INSTANCE"},
		{both, "quota tenant 1GiB", "max_local_cpu_size"},
		{both, "storage", ""},
		{onlyServers, "pin --tokens 0..255", ""},
	} {
		replica := startCountingReplica(t, statusJSON("c", "n1", tt.fleet))
		_, _, stderr := kvctrld(append(strings.Fields(tt.command), "--addr", replica.URL)...)
		_, advice, warned := strings.Cut(stderr, "covers only MP servers")
		if warned != (tt.wantAdvice != "") || !strings.Contains(advice, tt.wantAdvice) {
			t.Errorf("%s with %s: got stderr %q, want the advice %q", tt.command, tt.fleet, stderr, tt.wantAdvice)
		}
	}
}
