package engines

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// promptTokens returns the 40 token IDs of a numbered test prompt. Different prompts share no tokens.
func promptTokens(prompt int) []uint32 { return tokenRange(prompt*10000, 40) }

// storedBlock returns the event that stores block n of a numbered test prompt on the GPU. A block has four tokens.
func storedBlock(prompt, n int) kvevents.Event {
	const blockSize = 4
	hash := uint64(prompt*1000 + n + 1)
	return kvevents.Event{
		Kind:      kvevents.Stored,
		Hashes:    []uint64{hash},
		Parent:    hash - 1,
		HasParent: n > 0,
		Tokens:    promptTokens(prompt)[n*blockSize : (n+1)*blockSize],
		BlockSize: blockSize,
		Medium:    "GPU",
	}
}

// findPrompt looks up a numbered test prompt for the model of fakeTopic.
func findPrompt(e *Engines, prompt int) []routers.PrefixMatch {
	return e.Find(&routers.Query{Tokens: promptTokens(prompt), Model: "llama"}, nil)
}

// writeEnginesFile creates a temporary --vllm-events file, and returns its path.
func writeEnginesFile(t *testing.T, pods map[string]Pod) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "engines.yaml")
	overwriteEnginesFile(t, path, pods)
	return path
}

// overwriteEnginesFile replaces the content of a --vllm-events file.
func overwriteEnginesFile(t *testing.T, path string, pods map[string]Pod) {
	t.Helper()
	content := "pods:\n"
	for address, p := range pods {
		content += fmt.Sprintf("  %q: {events: %q, replay: %q, server: %s, ranks: %d}\n",
			address, p.Events, p.Replay, p.Server, p.Ranks)
	}
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// startServing runs e.Serve in the background. The returned function stops it, and checks its result.
func startServing(t *testing.T, e *Engines) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- e.Serve(ctx) }()
	return func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("got error %v from Serve, want nil", err)
		}
	}
}

// The address and the MP server of the pod in a singlePod.
const (
	singlePodAddress = "10.0.0.1:8000"
	singlePodServer  = "node"
)

// singlePod is a running Engines that subscribes to one fakePublisher.
type singlePod struct {
	*Engines
	t          *testing.T
	numResyncs int // calls to Options.Changed
}

// runWithSinglePod calls test in virtual time with an Engines that is connected to publisher. Afterwards it checks that
// stopping the Engines leaves the index empty.
func runWithSinglePod(t *testing.T, publisher *fakePublisher, hasReplay bool, test func(t *testing.T, s *singlePod)) {
	synctest.Test(t, func(t *testing.T) {
		config := Pod{Events: "tcp://10.0.0.1:5557", Server: singlePodServer}
		if hasReplay {
			config.Replay = "tcp://10.0.0.1:5558"
		}
		s := &singlePod{t: t}
		var err error
		s.Engines, err = newWithTransport(Options{
			File:    writeEnginesFile(t, map[string]Pod{singlePodAddress: config}),
			Changed: func(string) { s.numResyncs++ },
		}, publisher)
		if err != nil {
			t.Fatal(err)
		}
		stop := startServing(t, s.Engines)
		synctest.Wait()
		test(t, s)
		stop()
		if stats := s.Stats(); stats.Blocks+stats.Copies+stats.Processes > 0 {
			t.Errorf("got stats %+v after Serve has returned, want no blocks, copies or processes", stats)
		}
	})
}

// wantGPUPrefix waits until all delivered events are applied, and checks the pod's GPU prefix of a numbered prompt.
func (s *singlePod) wantGPUPrefix(when string, prompt, wantTokens int) {
	s.t.Helper()
	synctest.Wait()
	matches := findPrompt(s.Engines, prompt)
	got := 0
	if len(matches) > 0 {
		got = matches[0].GPU
		holder := routers.Holder{Server: singlePodServer, Pod: singlePodAddress}
		if len(matches) > 1 || matches[0].Holder != holder || matches[0].CPU != got {
			s.t.Errorf("%s: got matches %+v, want one for %+v with equal GPU and CPU prefixes", when, matches, holder)
		}
	}
	if got != wantTokens {
		s.t.Errorf("%s: got a GPU prefix of %d tokens for prompt %d, want %d", when, got, prompt, wantTokens)
	}
}
