package cli

import (
	"strings"
	"testing"
	"time"
)

// runScriptedDrain runs kvctrld drain for the server "a". states are the successive responses about its operation, and
// server is the entry of "a" in GET /instances.
func runScriptedDrain(t *testing.T, server string, states []string, flags ...string) (code int, stdout, stderr string) {
	url := startScriptedCoordinator(t, map[string][]string{
		"POST /instances/a/drain": {`{"event_id":"1"}`},
		"GET /events/1":           states,
		"GET /instances":          {`{"instances":[` + server + `]}`},
	})
	return kvctrld(append([]string{"drain", "a", "--addr", url}, flags...)...)
}

const (
	serverWithDrain    = `{"instance_id":"a","draining":true,"event_id":"1"}`
	serverWithoutDrain = `{"instance_id":"a"}`
)

func TestDrain_ReportsCanBeStoppedOnlyAfterPeersHaveDroppedTheServer(t *testing.T) {
	// The states of a finished drain. done is the beginning of each.
	const (
		done         = `{"event_id":"1","kind":"drain","status":"done","finished_us":1,`
		waiting      = done + `"can_stop":false,"p2p_peers_left":["b"]}`
		dropped      = done + `"can_stop":true}`
		gained       = done + `"can_stop":false,"new_unique_bytes":1024}`
		lacksCanStop = done + `"copied_bytes":0}` // after the drain was cancelled
	)
	drain := func(states ...string) string {
		code, stdout, stderr := runScriptedDrain(t, serverWithDrain, states)
		if code != 0 || !strings.Contains(stderr, "waiting until") {
			t.Errorf("got exit code %d and %q, want 0 and a note about the wait", code, stderr)
		}
		return stdout
	}
	if got := drain(waiting, waiting, dropped); !strings.Contains(got, "a can be stopped") {
		t.Errorf("after the peer has dropped the server: got %q", got)
	}
	if got := drain(waiting, gained); !strings.Contains(got, "stopping a now would lose 1.0 KiB") {
		t.Errorf("after the server has gained unique data: got %q", got)
	}

	code, _, stderr := runScriptedDrain(t, serverWithoutDrain, []string{waiting, lacksCanStop})
	if code != exitFailed || !strings.Contains(stderr, "a is no longer drained") {
		t.Errorf("cancelled during the wait: got exit code %d and %q, want 1 and the cause", code, stderr)
	}

	defer func(original time.Duration) { withdrawalTimeout = original }(withdrawalTimeout)
	withdrawalTimeout = 0
	got := drain(waiting, waiting)
	if strings.Contains(got, "a can be stopped") || !strings.Contains(got, "a is still a P2P peer of b") {
		t.Errorf("with a peer that keeps the server: got %q", got)
	}
}

func TestDrain_VerdictCoversWhatHappenedAfterTheJob(t *testing.T) {
	// The beginnings of a successful and a failed drain's state, which the cases complete.
	const (
		done   = `{"event_id":"1","kind":"drain","status":"done","finished_us":1,"copied_bytes":9000,"saved_fraction":1`
		failed = `{"event_id":"1","kind":"drain","status":"failed","finished_us":1,"can_stop":false,` +
			`"failure_reason":"nothing_copied","error":"no room"`
	)
	const waiting = done + `,"can_stop":false,"p2p_peers_left":["b"]}`
	for _, tt := range []struct {
		name, minSaved string
		states         []string
		code           int
		output         string
		canStop        bool // the output says that the server can be stopped
	}{
		{
			name: "cancelled right away", minSaved: "0",
			states: []string{done + "}"},
			code:   exitFailed, output: "a is no longer drained",
		},
		{
			name: "new data", minSaved: "1",
			states: []string{waiting, done + `,"can_stop":false,"new_unique_bytes":1000}`},
			output: "would lose 1.0 KiB",
		},
		{
			name: "lost events", minSaved: "0",
			states: []string{waiting, done + `,"can_stop":true,"index_incomplete":true}`},
			output: "the index of a is incomplete", canStop: true,
		},
		{
			name: "some copies lost", minSaved: "0.8",
			states: []string{done + `,"can_stop":true,"lost_copy_bytes":1024}`},
			output: "1.0 KiB: the other servers have since lost", canStop: true,
		},
		{
			name: "all copies lost", minSaved: "0",
			states: []string{done + `,"can_stop":false,"lost_copy_bytes":9000}`},
			output: "Drain a again",
		},
		{
			name: "below the minimum by now", minSaved: "0.5",
			states: []string{
				waiting, done + `,"can_stop":false,"failure_reason":"below_min_saved","error":"too little"}`,
			},
			code: exitFailed, output: "failed: too little",
		},
		{
			name: "failed", minSaved: "0",
			states: []string{failed + `,"p2p_peers_left":["b"]}`, failed + "}"},
			code:   exitFailed, output: "no other server uses a as a",
		},
	} {
		code, stdout, stderr := runScriptedDrain(t, serverWithoutDrain, tt.states, "--min-saved", tt.minSaved)
		canStop := strings.Contains(stdout, "a can be stopped")
		if code != tt.code || !strings.Contains(stdout+stderr, tt.output) || canStop != tt.canStop {
			t.Errorf("%s: got exit code %d and %q, want %d and %q", tt.name, code, stdout+stderr, tt.code, tt.output)
		}
	}
}
