package engines

import (
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestServe_FollowsValidAndStableVersionsOfTheFile(t *testing.T) {
	publisher := newFakePublisher(100)
	synctest.Test(t, func(t *testing.T) {
		oneRank := Pod{Events: "tcp://10.0.0.1:5557", Replay: "tcp://10.0.0.1:6557"}
		twoRanks := oneRank
		twoRanks.Ranks = 2
		path := writeEnginesFile(t, map[string]Pod{"a:1": oneRank})

		resyncs := 0 // of a:1
		recordResync := func(pod string) {
			if pod == "a:1" {
				resyncs++
			}
		}
		e, err := newWithTransport(Options{File: path, Changed: recordResync}, publisher)
		if err != nil {
			t.Fatal(err)
		}
		stop := startServing(t, e)
		defer stop()
		wantPods := func(when string, want int) {
			t.Helper()
			time.Sleep(3 * reconcileInterval)
			if got := len(findPrompt(e, 1)); got != want {
				t.Errorf("%s: got %d pods with the prompt, want %d", when, got, want)
			}
		}

		publisher.publish(storedBlock(1, 0))
		wantPods("at the start", 1)

		overwriteEnginesFile(t, path, map[string]Pod{"a:1": oneRank, "b:1": twoRanks})
		wantPods("after a pod was added", 2)
		if s := e.Stats(); s.Processes != 3 || s.Connected != 3 || s.Blocks != 1 || s.Copies != 3 {
			t.Errorf("got stats %+v, want 3 connected processes and 1 block with 3 copies", s)
		}

		if err := os.WriteFile(path, []byte("pods: nonsense"), 0o600); err != nil {
			t.Fatal(err)
		}
		wantPods("with an invalid file", 2)

		// A partly written file can be valid too.
		overwriteEnginesFile(t, path, map[string]Pod{"b:1": twoRanks})
		time.Sleep(reconcileInterval / 2)
		overwriteEnginesFile(t, path, map[string]Pod{"a:1": oneRank, "b:1": twoRanks})
		wantPods("after the file was rewritten", 2)
		if resyncs > 0 {
			t.Errorf("got %d resyncs of a:1 from a partly written file, want none", resyncs)
		}

		overwriteEnginesFile(t, path, map[string]Pod{"b:1": oneRank})
		wantPods("after one pod was removed and the other changed", 1)
		if resyncs != 1 {
			t.Errorf("got %d resyncs of the removed pod, want 1", resyncs)
		}
	})
}

func TestServe_DiscoveredEngineKeepsBlocksWhileBrieflyAbsentOrServerIDChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		publisher := newFakePublisher(100)
		var discovered atomic.Pointer[map[string]Pod]
		discovered.Store(&map[string]Pod{})
		setDiscovered := func(pods map[string]Pod) {
			discovered.Store(&pods)
			time.Sleep(2 * reconcileInterval)
		}
		e, err := newWithTransport(Options{Pods: func() map[string]Pod { return *discovered.Load() }}, publisher)
		if err != nil {
			t.Fatal(err)
		}
		stop := startServing(t, e)
		defer stop()
		wantMatch := func(when, server string) {
			t.Helper()
			synctest.Wait()
			if got := findPrompt(e, 1); len(got) != 1 || got[0].Server != server || got[0].GPU != 4 {
				t.Errorf("%s: got matches %+v, want 4 GPU tokens with server %s", when, got, server)
			}
		}

		config := Pod{Events: "tcp://10.0.0.1:5557", Server: "old"}
		setDiscovered(map[string]Pod{"a:1": config})
		publisher.publish(storedBlock(1, 0))
		wantMatch("after discovery", "old")

		setDiscovered(nil)
		wantMatch("while the pod is not ready", "old")

		config.Server = "new"
		setDiscovered(map[string]Pod{"a:1": config})
		wantMatch("after the server's ID has changed", "new")

		setDiscovered(nil)
		time.Sleep(absenceTimeout + reconcileInterval)
		synctest.Wait()
		if got := e.Stats().Processes; got != 0 {
			t.Errorf("got %d processes after the absence timeout, want 0", got)
		}
	})
}
