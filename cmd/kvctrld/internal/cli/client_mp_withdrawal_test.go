package cli

import (
	"strings"
	"testing"
	"time"
)

func TestDrain_ReportsCanBeStoppedOnlyAfterPeersHaveDroppedTheServer(t *testing.T) {
	const done = `{"event_id":"1","kind":"drain","status":"done","finished_us":1,`
	const waiting, dropped = done + `"can_stop":false,"p2p_peers_left":["b"]}`, done + `"can_stop":true}`
	const fromOldReplica = done + `"copied_bytes":0}`
	drain := func(states ...string) string {
		url := startScriptedCoordinator(t, map[string][]string{
			"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": states,
			"GET /instances": {`{"instances":[{"instance_id":"a","draining":true,"event_id":"1"}]}`},
		})
		code, stdout, stderr := kvctrld("drain", "a", "--addr", url)
		if code != 0 || !strings.Contains(stderr, "waiting until") {
			t.Errorf("got exit code %d and %q, want 0 and a note about the wait", code, stderr)
		}
		return stdout
	}
	if got := drain(waiting, fromOldReplica, waiting, dropped); !strings.Contains(got, "a can be stopped") {
		t.Errorf("after the peer has dropped the server: got %q", got)
	}
	gained := done + `"can_stop":false,"new_unique_bytes":1024}`
	if got := drain(waiting, gained); !strings.Contains(got, "stopping a now would lose 1.0 KiB") {
		t.Errorf("after the server has gained unique data: got %q", got)
	}

	url := startScriptedCoordinator(t, map[string][]string{
		"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": {waiting, done + `"copied_bytes":0}`},
		"GET /instances": {`{"instances":[{"instance_id":"a"}]}`},
	})
	checkExit(t, exitFailed, "a is no longer drained", "drain", "a", "--addr", url)

	defer func(original time.Duration) { withdrawalTimeout = original }(withdrawalTimeout)
	withdrawalTimeout = 0
	got := drain(waiting, fromOldReplica)
	if strings.Contains(got, "a can be stopped") || !strings.Contains(got, "a is still a P2P peer of b") {
		t.Errorf("with a peer that keeps the server: got %q", got)
	}
}

func TestDrain_VerdictCoversWhatHappenedAfterTheJob(t *testing.T) {
	const done = `{"event_id":"1","kind":"drain","status":"done","finished_us":1,"copied_bytes":9000,"saved_fraction":1`
	const waiting = done + `,"can_stop":false,"p2p_peers_left":["b"]}`
	const gained = done + `,"can_stop":false,"new_unique_bytes":1000}`
	const lostEvents = done + `,"can_stop":true,"index_incomplete":true}`
	const someLost = done + `,"can_stop":true,"lost_copy_bytes":1024}`
	const allLost = done + `,"can_stop":false,"lost_copy_bytes":9000}`
	const shortfall = done + `,"can_stop":false,"failure_reason":"below_min_saved","error":"too little"}`
	const failed = `{"event_id":"1","kind":"drain","status":"failed","finished_us":1,"can_stop":false,` +
		`"failure_reason":"nothing_copied","error":"no room"`
	const failedAndWaiting = failed + `,"p2p_peers_left":["b"]}`
	for _, tt := range []struct {
		name, minSaved string
		states         []string
		code           int
		output         string
		canStop        bool
	}{
		{"cancelled right away", "0", []string{done + "}"}, exitFailed, "a is no longer drained", false},
		{"new data", "1", []string{waiting, gained}, 0, "would lose 1.0 KiB", false},
		{"lost events", "0", []string{waiting, lostEvents}, 0, "the index of a is incomplete", true},
		{"some copies lost", "0.8", []string{someLost}, 0, "1.0 KiB: the other servers have since lost", true},
		{"all copies lost", "0", []string{allLost}, 0, "Drain a again", false},
		{"below the minimum by now", "0.5", []string{waiting, shortfall}, exitFailed, "failed: too little", false},
		{"failed", "0", []string{failedAndWaiting, failed + "}"}, exitFailed, "no other server uses a as a", false},
	} {
		url := startScriptedCoordinator(t, map[string][]string{
			"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": tt.states,
			"GET /instances": {`{"instances":[{"instance_id":"a"}]}`},
		})
		code, stdout, stderr := kvctrld("drain", "a", "--min-saved", tt.minSaved, "--addr", url)
		if code != tt.code || !strings.Contains(stdout+stderr, tt.output) ||
			strings.Contains(stdout, "a can be stopped") != tt.canStop {
			t.Errorf("%s: got exit code %d and %q, want %d and %q", tt.name, code, stdout+stderr, tt.code, tt.output)
		}
	}
}
