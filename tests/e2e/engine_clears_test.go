package e2e

import (
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// wantHolds checks that a location of a worker has exactly the chunks of some prompts.
func wantHolds(t *testing.T, w *simworker.Worker, location string, prompts ...[]int64) {
	t.Helper()
	var want []lmcache.Key
	for _, tokens := range prompts {
		want = append(want, w.Chunks(tokens)...)
	}
	slices.Sort(want)
	if got := w.Holds(location); !slices.Equal(got, want) {
		t.Errorf("%s holds %v in %s, want %v", w.Instance(), got, location, want)
	}
}

func TestClear_PromptAndDisk(t *testing.T) {
	t.Parallel()
	r := StartCluster(t, 1, ClusterOptions{}).replicas[0]
	addr := r.URL("")
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current})
	chat, alices, other := tokenSequence(0, 768), tokenSequence(0, 768), tokenSequence(5000, 256)
	promptscope.Of("alice", nil).Apply(alices)
	for _, location := range []string{simworker.LocalCPU, simworker.LocalDisk} {
		a.StoreKeys(location, slices.Concat(a.Chunks(chat), a.Chunks(alices), a.Chunks(other)))
	}
	awaitCLI(t, addr, 0, []string{"14 chunks"}, "status")

	wantCLI(t, addr, 0, []string{"cleared 768", "still holds chunks of the prompt in LocalDiskBackend"},
		"clear", "a", "--tokens", "0..767", "--tenant", "alice")
	wantHolds(t, a, simworker.LocalCPU, chat, other)
	wantCLI(t, addr, 0, []string{"clear (prompt)"}, "events")

	wantCLI(t, addr, 0, []string{"pinned 256"}, "pin", "a", "--tokens", "0..255")
	_, stdout, stderr := runCLI(t, addr, "delete", "a", "--tokens", "0..767")
	want := regexp.MustCompile(`^deleted 768 tokens from LocalDisk.*\ndeleted 512 tokens from LocalCPU.*\n$`)
	warnsOnlyOfPin := strings.Contains(stderr, "1 of the prompt's") && !strings.Contains(stderr, "holds")
	if !want.MatchString(stdout) || !warnsOnlyOfPin {
		t.Errorf("got %q and %q, want both locations, and only a warning about the pinned chunk", stdout, stderr)
	}
	wantHolds(t, a, simworker.LocalCPU, chat[:256], other)
	wantHolds(t, a, simworker.LocalDisk, alices, other)
	wantCLI(t, addr, 1, []string{"deleted 0 tokens"}, "delete", "a", "--tokens", "9000..9255")
	wantCLI(t, addr, 1, []string{"unknown_instance"}, "delete", "nobody", "--tokens", "0..767")

	wantCLI(t, addr, 0, []string{"cleared 1024"}, "clear", "a/local_disk")
	wantHolds(t, a, simworker.LocalDisk)
	wantHolds(t, a, simworker.LocalCPU, chat[:256], other)
}

// Whichever replicas run 0.13.0, a clear with tokens removes its prompt or nothing. Such operations do not prevent a
// rollback either.
func TestUpgrade_ClearOfAPrompt(t *testing.T) {
	testutil.SkipUnlessLong(t)
	old, today := Released(t, thirteenthRelease), Binary(t)
	c := StartCluster(t, 3, ClusterOptions{Args: []string{"--raft-multiplier", "5"}, Binary: old})
	c.awaitLevel(registry.Level12)
	a := engine(t, c.replicas[0], simworker.Options{Instance: "a", Plugin: pluginwire.Current,
		HeartbeatEvery: time.Second, AnswerTimeout: 2 * time.Second, RegisterTimeout: formTimeout})
	cleared, kept := tokenSequence(0, 768), tokenSequence(5000, 768)
	a.Store(cleared)
	a.Store(kept)
	body := jsonMap{"instance_id": "a", "location": "local_cpu", "tokens": cleared, "event_id": "one-prompt"}
	wantRefusal := func(r *Replica, status int) {
		t.Helper()
		c.mustPost(r, status, "/clear", body)
		if got := len(a.Received()); got > 0 {
			t.Fatalf("the engine has received %d commands, want none", got)
		}
	}
	awaitCLI(t, c.urls(), 0, []string{"6 chunks"}, "status")

	leader, followers := c.Roles()
	upgraded, stillOld := followers[0], followers[1]
	c.restartWith(upgraded, today, nil)
	transferTo := func(r *Replica) {
		t.Helper()
		s, err := c.Status(r)
		if err != nil {
			t.Fatal(err)
		}
		c.mustPost(r, http.StatusOK, "/admin/transfer", jsonMap{"node_id": s.NodeID})
		c.Await()
	}
	transferTo(leader)
	wantRefusal(leader, http.StatusUnprocessableEntity)
	wantRefusal(upgraded, http.StatusNotFound)

	transferTo(upgraded)
	wantRefusal(stillOld, http.StatusUnprocessableEntity)
	c.mustPost(upgraded, http.StatusOK, "/clear", body)
	wantHolds(t, a, simworker.LocalCPU, kept)
	c.mustPost(upgraded, http.StatusOK, "/admin/snapshot", jsonMap{})

	c.restartWith(upgraded, old, nil)
	c.Converge()
	awaitCLI(t, upgraded.URL(""), 0, []string{"one-prompt"}, "events")
	c.mustPost(upgraded, http.StatusUnprocessableEntity, "/clear", body)
	delete(body, "tokens")
	c.mustPost(upgraded, http.StatusConflict, "/clear", body)
	wantHolds(t, a, simworker.LocalCPU, kept)
}
