package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// runCLI runs a client command of the binary against replicas.
func runCLI(t *testing.T, addrs string, args ...string) (code int, stdout, stderr string) {
	t.Helper()
	binary := Binary(t) // The build must not count against the time limit.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, binary, append(args, "--addr", addrs)...)
	cmd.Env, cmd.SysProcAttr = cleanEnv(), sysProcAttr()
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatalf("kvctrld %q: %v", args, err)
	}
	return cmd.ProcessState.ExitCode(), out.String(), errs.String()
}

// wantCLI checks an exit code and the output on both streams.
func wantCLI(t *testing.T, addrs string, code int, words []string, args ...string) {
	t.Helper()
	if err := checkCLI(t, addrs, code, words, args); err != nil {
		t.Error(err)
	}
}

// awaitCLI is like wantCLI, but repeats the command, which an election can disturb. It must be read-only.
func awaitCLI(t *testing.T, addrs string, code int, words []string, args ...string) {
	t.Helper()
	Eventually(t, formTimeout, "the command's output", func() error { return checkCLI(t, addrs, code, words, args) })
}

func checkCLI(t *testing.T, addrs string, code int, words, args []string) error {
	t.Helper()
	got, out, errs := runCLI(t, addrs, args...)
	isMissing := func(word string) bool { return !strings.Contains(out+errs, word) }
	if got != code || slices.ContainsFunc(words, isMissing) {
		return fmt.Errorf("kvctrld %q: exit code %d and\n%s%swant %d and %q", args, got, out, errs, code, words)
	}
	return nil
}

// TestCLI_AgainstCluster runs an operator's commands against three replicas, one of which is
// lost, and checks their effect and output: workers' messages, leadership, leaving.
func TestCLI_AgainstCluster(t *testing.T) {
	t.Parallel()
	// Without the short deadline of clusterArgs, which a command can exceed on a busy machine.
	c := StartCluster(t, 3, ClusterOptions{Args: []string{"--chunk-size", "16", "--hash", "builtin@0"}})
	addrs := c.urls()
	leader, followers := c.Roles()
	var peers simworker.Peers
	prompt := make([]int64, 2*testChunkSize)
	const dest = "org/model 100%2F é" // instances may be called anything
	from := startWorker(t, leader, simworker.Options{Instance: "from", Peers: &peers})
	to := startWorker(t, followers[0], simworker.Options{Instance: dest, Peers: &peers})
	startWorker(t, followers[1], simworker.Options{Instance: "broken", Script: map[string]simworker.Scripted{
		"*": {Message: &lmcache.ErrorMsg{Error: "Worker error: the disk is on fire"}},
	}})
	from.Store(prompt)
	at := newClient(t, leader)
	Eventually(t, readyTimeout, "the prompt is known", func() error {
		hits, err := at.lookup(prompt)
		if err == nil && hits["from"] != len(prompt) {
			err = fmt.Errorf("a lookup returned %v", hits)
		}
		return err
	})

	tokens := []string{"--tokens", strings.TrimSuffix(strings.Repeat("0,", len(prompt)), ",")}
	verb := func(args ...string) []string { return append(args, tokens...) }
	const mv, cl = "mv", "cl"
	for range 2 { // The second request returns the recorded result.
		wantCLI(t, addrs, 0, []string{"moved 32 tokens (operation mv)"},
			verb("move", "from", dest, "--event-id", mv)...)
	}
	Eventually(t, readyTimeout, "the move is seen to have arrived", func() error {
		_, out, errs := runCLI(t, addrs, "events", mv)
		if !strings.Contains(out, "instance "+dest+" has reported the chunks") {
			return errors.New(out + errs)
		}
		return nil
	})
	wantCLI(t, addrs, 1, []string{"are both"}, verb("move", "from", "from")...)
	for _, kind := range []string{"compress", "decompress"} { // in the worker's own words
		id := kind + "-1"
		wantCLI(t, addrs, 1, []string{"the disk is on fire", "worker_error", id},
			verb(kind, "broken", "--event-id", id)...)
		awaitCLI(t, leader.URL(""), 0,
			[]string{id + ": " + kind + " on broken/LocalCPUBackend: failed", "the disk is on fire"}, "events", id)
	}
	wantCLI(t, addrs, 0, []string{"operation cl is in progress"}, "clear", dest, "--event-id", cl, "--wait=false")
	Eventually(t, readyTimeout, "what was not waited for is done", func() error {
		_, out, _ := runCLI(t, addrs, "check-finish", cl)
		if out != "done\n" {
			return errors.New(out)
		}
		return nil
	})
	code, out, errs := runCLI(t, addrs, "events", "--status", "done")
	if code != 0 || !strings.Contains(out, "from/LocalCPUBackend -> "+dest+"/LocalCPUBackend") ||
		!strings.Contains(out, " "+cl+" ") || strings.Contains(out, "compress-") {
		t.Errorf("events that are done: %d\n%s%s", code, out, errs)
	}
	wantCLI(t, addrs, 0, []string{"from", dest, "broken", "alive"}, "instances")
	if *long { // If the destination's events are lost, the move fails after ten seconds.
		from.Store(prompt)
		Eventually(t, readyTimeout, "the prompt is known again", func() error {
			hits, err := at.lookup(prompt)
			if err == nil && hits["from"] != len(prompt) {
				err = fmt.Errorf("a lookup returned %v", hits)
			}
			return err
		})
		to.LoseNext(1)
		wantCLI(t, addrs, 1, []string{"not_arrived"}, verb("move", "from", dest)...)
		if got, want := len(from.Holds(simworker.LocalCPU)), len(from.Chunks(prompt)); got != want {
			t.Errorf("after an unconfirmed move: got %d chunks on the source, want %d", got, want)
		}
	}
	wantCLI(t, addrs, 1, []string{"no event", "nothing"}, "events", "nothing")

	lost, err := c.Status(followers[0])
	if err != nil {
		t.Fatal(err)
	}
	needed, err := c.Status(followers[1])
	if err != nil {
		t.Fatal(err)
	}
	followers[0].Kill()
	awaitCLI(t, addrs, 0, []string{"unreachable for"}, "status")
	wantCLI(t, addrs, 1, []string{"quorum"}, "leave", needed.NodeID)
	wantCLI(t, addrs, 0, []string{`node "` + needed.NodeID + `" is the leader`}, "transfer") // not to the lost one
	wantCLI(t, addrs, 0, []string{`node "` + lost.NodeID + `" has left`}, "leave", lost.NodeID)
	c.Forget(followers[0])
	followers[1].ExpectDown()
	wantCLI(t, addrs, 0, []string{`node "` + needed.NodeID + `" has left`}, "leave", needed.NodeID) // it leads
	wantExit(t, followers[1].AwaitExit(), followers[1].Log(), codeRemoved, "removed")
	c.Forget(followers[1])
	c.AwaitMembers(1)
	wantCLI(t, addrs, 1, []string{"pinned 0 tokens"}, verb("pin", "from")...) // it has moved them away
}
