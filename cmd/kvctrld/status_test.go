package main

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/api"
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

func TestUsageCell_LabelsBackendsAndShowsSmallAmounts(t *testing.T) {
	var usage api.Usage
	if err := json.Unmarshal([]byte(`{"modules":[
		{"tier":"l1","backend":"dram","used_bytes":0,"capacity_bytes":402653184},
		{"tier":"l2","backend":"fs","used_bytes":1048576},
		{"tier":"l2","backend":"p2p"},
		{"tier":"l2","backend":"s3","used_bytes":1073741823,"capacity_bytes":13421772800}]}`), &usage); err != nil {
		t.Fatal(err)
	}
	for tier, want := range map[string]string{
		"l1": "0.0 of 0.375", "l2": "0.000977 (fs), 1.0 of 12.5 (s3)", "l3": "-",
	} {
		if got := usageCell(usage, tier); got != want {
			t.Errorf("%s: got %q, want %q", tier, got, want)
		}
	}
}
