package engines

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// The values of the hasReplay parameter of runWithSinglePod.
const withReplay, withoutReplay = true, false

func TestStream_ReplaysBufferedBatchesOnConnect(t *testing.T) {
	for _, replayOmitsTopic := range []bool{false, true} {
		publisher := newFakePublisher(100)
		publisher.replayOmitsTopic = replayOmitsTopic
		publisher.publish(storedBlock(1, 0), storedBlock(1, 1))
		publisher.publish(storedBlock(1, 2))
		runWithSinglePod(t, publisher, withReplay, func(t *testing.T, s *singlePod) {
			wantKnown := func(when, model string, want bool) {
				t.Helper()
				if got := s.Knows(model); got != want {
					t.Errorf("%s: got Knows(%q) = %t, want %t", when, model, got, want)
				}
			}
			s.wantGPUPrefix("after the replay", 1, 12)
			wantKnown("after the replay", "llama", true)
			wantKnown("after the replay", "other", replayOmitsTopic) // without a topic, the pod may run any model

			publisher.publish(storedBlock(1, 3))
			s.wantGPUPrefix("after a live batch", 1, 16)
			wantKnown("after a live batch", "llama", true)
			wantKnown("after a live batch", "other", false)
		})
	}
}

func TestStream_FillsEventGapFromReplayOrDistrustsGPUBlocks(t *testing.T) {
	for name, test := range map[string]struct {
		hasReplay  bool
		bufferSize int
		// wantAffected is the prefix of the prompt whose third block was dropped. wantOther is that of another prompt.
		wantAffected, wantOther int
		wantGaps                uint64
	}{
		"replay fills the gap":    {hasReplay: true, bufferSize: 100, wantAffected: 16, wantOther: 4},
		"replay buffer too small": {hasReplay: true, bufferSize: 1, wantGaps: 1},
		"no replay socket":        {bufferSize: 100, wantGaps: 1},
	} {
		t.Run(name, func(t *testing.T) {
			publisher := newFakePublisher(test.bufferSize)
			runWithSinglePod(t, publisher, test.hasReplay, func(t *testing.T, s *singlePod) {
				publisher.publish(storedBlock(1, 0), storedBlock(1, 1), storedBlock(2, 0))
				s.wantGPUPrefix("before the gap", 1, 8)

				publisher.publishAndDrop(storedBlock(1, 2))
				publisher.publishAndDrop()
				publisher.publish(storedBlock(1, 3))
				s.wantGPUPrefix("after the gap", 1, test.wantAffected)
				s.wantGPUPrefix("after the gap", 2, test.wantOther)

				publisher.publish(storedBlock(2, 1))
				s.wantGPUPrefix("after the prompt is continued", 2, 8)
				if stats := s.Stats(); stats.Gaps != test.wantGaps || stats.Connected != 1 {
					t.Errorf("got %d gaps and %d connections, want %d and 1",
						stats.Gaps, stats.Connected, test.wantGaps)
				}
			})
		})
	}
}

// vLLM up to 0.32 sends about a thousand messages of a replay response, and drops most or all of the rest.
func TestStream_RepeatsTruncatedReplayUntilComplete(t *testing.T) {
	const bufferSize = 90
	for _, strayFromEnd := range []int{0, 1, 10} {
		publisher := newFakePublisher(bufferSize)
		publisher.replayLimit = 20
		publisher.strayFromEnd = strayFromEnd
		for prompt := range 100 {
			publisher.publish(storedBlock(prompt, 0))
		}
		runWithSinglePod(t, publisher, withReplay, func(t *testing.T, s *singlePod) {
			time.Sleep(8 * replayIdleTimeout)
			synctest.Wait()
			if stats := s.Stats(); stats.Blocks != bufferSize || stats.Gaps != 0 {
				t.Errorf("got %d blocks and %d gaps, want %d and 0", stats.Blocks, stats.Gaps, bufferSize)
			}
			publisher.publishAndDrop(storedBlock(100, 0))
			publisher.publish(storedBlock(101, 0))
			s.wantGPUPrefix("after a later gap", 100, 4)
		})
	}
}

func TestStream_DropsBlocksWhenSequenceNumbersRestart(t *testing.T) {
	for _, hasReplay := range []bool{withoutReplay, withReplay} {
		publisher := newFakePublisher(100)
		runWithSinglePod(t, publisher, hasReplay, func(t *testing.T, s *singlePod) {
			publisher.publish(storedBlock(1, 0))
			publisher.publish(storedBlock(1, 1))
			s.wantGPUPrefix("before the restart", 1, 8)

			publisher.restart()
			time.Sleep(time.Second)
			s.wantGPUPrefix("before the new process has published", 1, 8)

			publisher.publish(storedBlock(2, 0))
			s.wantGPUPrefix("after the first batch of the new process", 1, 0)
			s.wantGPUPrefix("after the first batch of the new process", 2, 4)
			if stats := s.Stats(); stats.Restarts != 1 || stats.Gaps != 0 {
				t.Errorf("got %d restarts and %d gaps, want 1 and 0", stats.Restarts, stats.Gaps)
			}

			publisher.publish(storedBlock(2, 1))
			s.wantGPUPrefix("after the second batch of the new process", 2, 8)
		})
	}
}

func TestStream_KeepsBlocksOfUnreachableEngineUntilTimeoutOrRefusal(t *testing.T) {
	const reconnectTime = 2 * maxReconnectDelay
	publisher := newFakePublisher(100)
	runWithSinglePod(t, publisher, withReplay, func(_ *testing.T, s *singlePod) {
		publisher.publish(storedBlock(1, 0))
		publisher.disconnect(syscall.EHOSTUNREACH)
		time.Sleep(absenceTimeout / 2)
		s.wantGPUPrefix("during a short outage", 1, 4)

		publisher.publish(storedBlock(1, 1))
		publisher.disconnect(nil)
		time.Sleep(reconnectTime)
		s.wantGPUPrefix("after the short outage", 1, 8)

		publisher.disconnect(syscall.EHOSTUNREACH)
		time.Sleep(absenceTimeout + reconnectTime)
		s.wantGPUPrefix("during a long outage", 1, 0)

		publisher.disconnect(nil)
		time.Sleep(reconnectTime)
		s.wantGPUPrefix("after the long outage", 1, 8)

		publisher.disconnect(syscall.ECONNREFUSED)
		time.Sleep(time.Second)
		s.wantGPUPrefix("after the process has exited", 1, 0)
	})
}

// The connector's events are recorded from LMCache. vLLM's own offloading does not count, because it does not describe
// LMCache's contents.
func TestServe_RequestsResyncForConnectorTierAndClearedCache(t *testing.T) {
	connectorEvents := readRecordedEvents(t, "lmcache-mp/chunk-256-cpu")
	publisher := newFakePublisher(100)
	runWithSinglePod(t, publisher, withoutReplay, func(t *testing.T, s *singlePod) {
		wantResyncs := func(when string, want int) {
			t.Helper()
			synctest.Wait()
			if s.numResyncs != want {
				t.Errorf("%s: got %d resyncs, want %d", when, s.numResyncs, want)
			}
		}
		wantResyncs("at the start", 0)

		offloaded := storedBlock(1, 0)
		offloaded.Tokens = nil
		offloaded.Medium = "CPU"
		publisher.publish(storedBlock(1, 0), offloaded)
		wantResyncs("after vLLM's own events", 0) // kvctrl never publishes the GPU tier, so no resync

		publisher.publish(connectorEvents...)
		wantResyncs("after the first connector event", 1)
		publisher.publish(connectorEvents...)
		wantResyncs("after the second connector event", 1)

		publisher.publish(kvevents.Event{Kind: kvevents.Cleared})
		wantResyncs("after the cache was cleared", 2)
		publisher.publish(connectorEvents...)
		wantResyncs("after a later connector event", 2)

		publisher.disconnect(syscall.ECONNREFUSED)
		time.Sleep(time.Second)
		wantResyncs("after the process has exited", 3)
	})
}

// readRecordedEvents returns the events of a named message in the test data of package kvevents.
func readRecordedEvents(t *testing.T, name string) []kvevents.Event {
	t.Helper()
	content, err := os.ReadFile("../kvevents/testdata/kv-events.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	for line := range bytes.Lines(content) {
		var recording struct {
			Name   string
			Frames []string `json:"frames_hex"`
		}
		if err := json.Unmarshal(line, &recording); err != nil {
			t.Fatal(err)
		}
		if recording.Name != name {
			continue
		}
		payload, err := hex.DecodeString(recording.Frames[2])
		if err != nil {
			t.Fatal(err)
		}
		var batch kvevents.Batch
		if err := batch.Read(payload); err != nil {
			t.Fatal(err)
		}
		return batch.Events
	}
	t.Fatalf("got no recording named %s", name)
	return nil
}
