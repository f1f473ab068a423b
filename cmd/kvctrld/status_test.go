package main

import (
	"strings"
	"testing"
)

func TestStatusStrictFailsOnProblemsButNotOnNotices(t *testing.T) {
	const problem, notice = `{"detail":"disk is full","urgent":true}`, `{"detail":"one replica","urgent":false}`
	for _, tt := range []struct {
		problems   string
		deadAddr   bool
		wantStrict int
		wantOutput string
	}{
		{"", false, 0, "All is well\n\n"},
		{notice, false, 0, "All is well\n1 notice\n- one replica\n"},
		{problem + "," + notice, false, exitFailed, "1 problem\n! disk is full\n"},
		{"", true, exitFailed, "1 problem\n! "},
	} {
		addr := startReplica(t, 200, map[string]string{
			"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"problems":[` + tt.problems + `]}`}).URL
		if tt.deadAddr {
			addr += "," + deadAddr(t)
		}
		if code, out, _ := kvctrld("status", "--addr", addr); code != 0 || !strings.HasPrefix(out, tt.wantOutput) {
			t.Errorf("%+v: got exit code %d and %q, want 0 and the prefix %q", tt, code, out, tt.wantOutput)
		}
		for _, format := range []string{"--json=false", "--json"} {
			if code, _, stderr := kvctrld("status", "--strict", format, "--addr", addr); code != tt.wantStrict {
				t.Errorf("%+v --strict %s: got exit code %d (%s), want %d", tt, format, code, stderr, tt.wantStrict)
			}
		}
	}
}
