package cli

import (
	"regexp"
	"slices"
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
		{problems: "", deadAddr: false, wantStrict: 0, wantOutput: "All is well\nNODE"},
		{problems: notice, deadAddr: false, wantStrict: 0, wantOutput: "All is well\n1 notice\n- one replica\n"},
		{
			problems:   notice + `,{"code":"plugin_missing","urgent":false}`,
			wantStrict: 0,
			wantOutput: "No problems, but engines without the plugin can give wrong answers\n2 notices\n",
		},
		{
			problems:   problem + "," + notice,
			deadAddr:   false,
			wantStrict: exitFailed,
			wantOutput: "1 problem\n! disk is full\n",
		},
		{problems: "", deadAddr: true, wantStrict: exitFailed, wantOutput: "1 problem\n! "},
	} {
		addr := startFakeReplica(t, 200, map[string]string{
			"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"problems":[` + tt.problems + `]}`}).URL
		if tt.deadAddr {
			addr += "," + closedPortURL(t)
		}
		code, stdout, _ := kvctrld("status", "--addr", addr)
		if code != 0 || !strings.HasPrefix(stdout, tt.wantOutput) {
			t.Errorf("%+v: got exit code %d and %q, want 0 and the prefix %q", tt, code, stdout, tt.wantOutput)
		}
		for _, format := range []string{"--json=false", "--json"} {
			if code, _, stderr := kvctrld("status", "--strict", format, "--addr", addr); code != tt.wantStrict {
				t.Errorf("%+v --strict %s: got exit code %d (%s), want %d", tt, format, code, stderr, tt.wantStrict)
			}
		}
	}
}

// A restarting replica is not a problem, but a script must not take the cluster for healthy and stop the next one.
func TestStatus_StrictFailsWhileAReplicaRestarts(t *testing.T) {
	stopped := closedPortURL(t)
	r := startFakeReplica(t, 200, map[string]string{"/admin/status": `{"leader":{"node_id":"n1"},"problems":[],` +
		`"nodes":[{"node_id":"n2","url":"` + stopped + `","voter":true,"reachable":false}]}`})
	checkSuccess(t, "No problem yet: replica n2 is unreachable", "status", "--addr", r.URL+","+stopped)
	if code, _, stderr := kvctrld("status", "--strict", "--addr", r.URL); code != exitFailed {
		t.Errorf("--strict: got exit code %d (%s), want %d", code, stderr, exitFailed)
	}
}

func TestStatus_NoLeaderIsAFailure(t *testing.T) {
	r := startFakeReplica(t, 200, map[string]string{"/admin/status": `{"leader":{"node_id":"","url":""},"nodes":[]}`})
	for _, args := range [][]string{{"status"}, {"status", "--json"}} {
		code, stdout, stderr := kvctrld(append(args, "--addr", r.URL)...)
		if code != 1 || !strings.Contains(stderr, "no leader") ||
			len(args) == 1 && !strings.Contains(stdout, "has not joined a cluster yet") {
			t.Errorf("%q: got exit code %d, %q and %q, want 1 and a report of the missing leader",
				args, code, stdout, stderr)
		}
	}
}

func TestStatus_SuggestsRemovingTheAddressOfAFormerMember(t *testing.T) {
	r := startFakeReplica(t, 200,
		map[string]string{
			"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"nodes":[{"node_id":"n1"}],"problems":[]}`,
		})
	for _, advice := range []string{"If the replica is new, start it", "If it has left the cluster"} {
		checkSuccess(t, advice, "status", "--addr", r.URL+","+closedPortURL(t))
	}
}

// An unreachable replica's last report says nothing about its lag.
func TestStatus_HidesTheLagOfAnUnreachableReplica(t *testing.T) {
	r := startFakeReplica(t, 200, map[string]string{"/admin/status": `{"leader":{"node_id":"n1"},"commit_index":8,` +
		`"nodes":[{"node_id":"n2","role":"follower","voter":true,"reachable":false,"applied_index":8,"lag":0}]}`})
	_, stdout, _ := kvctrld("status", "--addr", r.URL)
	if !strings.Contains(strings.Join(strings.Fields(stdout), " "), " follower - unreachable") {
		t.Errorf("got output\n%s\nwant no lag for the unreachable replica", stdout)
	}
}

func TestStatus_OmitsAPlaneThatIsNotInUse(t *testing.T) {
	const bothPorts = `"ports":{"engines":9000,"mp_servers":9300}`
	for fields, want := range map[string][]string{
		bothPorts:                              {"MP servers:", "--coordinator-url"},
		bothPorts + `,"servers":2`:             {"MP servers:"},
		bothPorts + `,"workers":2`:             {"In-process engines:", "Hash profile:"},
		bothPorts + `,"workers":2,"servers":2`: {"MP servers:", "In-process engines:", "Hash profile:"},
		`"ports":{"engines":9000}`:             {"In-process engines:", "Hash profile:"},
	} {
		r := startFakeReplica(t, 200, map[string]string{
			"/admin/status": `{"leader":{"node_id":"n1"},"hash":{"mode":"auto"},` + fields + `}`, "/events": "{}"})
		_, stdout, _ := kvctrld("status", "--verbose", "--addr", r.URL)
		got := slices.DeleteFunc(
			[]string{"MP servers:", "In-process engines:", "Hash profile:", "--coordinator-url", "--coordinator-port"},
			func(text string) bool { return !strings.Contains(stdout, text) })
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q in:\n%s", fields, got, want, stdout)
		}
	}
}

func TestStatus_ShowsAMembersProblemOnceAndInItsRow(t *testing.T) {
	start := func(id, duration string) string {
		return startFakeReplica(t, 200, map[string]string{"/admin/status": `{"node_id":"` + id + `",` +
			`"leader":{"node_id":"n1"},"nodes":[{"node_id":"n1","reachable":true},{"node_id":"n2","reachable":true}],` +
			`"problems":[{"code":"replica_stalled","node_id":"n2","urgent":true,"detail":"` + duration + `"}]}`}).URL
	}
	_, stdout, _ := kvctrld("status", "--addr", start("n1", "11s")+","+start("n2", "12s"))
	if !strings.HasPrefix(stdout, "1 problem\n") {
		t.Errorf("got %q, want one problem", stdout)
	}
	for id, health := range map[string]string{"n1": " ok ", "n2": " stalled "} {
		_, rest, _ := strings.Cut(stdout, "\n"+id+" ")
		if line, _, _ := strings.Cut(rest, "\n"); !strings.Contains(line, health) {
			t.Errorf("got the row %q for %s, want the health %q", line, id, health)
		}
	}
}

func TestStatus_FitsInTenLinesAndShowsRunningJobs(t *testing.T) {
	const (
		status = `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"},"problems":[],"format_level":7,` +
			`"nodes":[{"node_id":"n1"},{"node_id":"n2"},{"node_id":"n3"}],"servers":4,"chunk_size":256,"workers":2,` +
			`"hash":{"mode":"auto"},"prefix_store":{"cached_chunks":1},` +
			`"routing":{"vllm_engines":{},"pod_map":{},"kv_events":{}},` +
			`"hit_rate":{"with_gpu":0.5,"recomputed":0.1}}`
		drain = `{"event_id":"D","kind":"drain","source":{"instance_id":"mp-0"},"num_tokens":2048}`
		warm  = `{"event_id":"W","kind":"warm","source":{"instance_id":"mp-1"}}`
		purge = `{"event_id":"P","kind":"purge","num_tokens":7}`
		evict = `{"event_id":"E","kind":"evict"}`
	)
	for events, want := range map[string]string{
		evict:                            `\nServed hit rate .*: 50.0%; recomputed share 10.0%\n$`,
		evict + "," + drain:              `\nRunning: drain of mp-0, 2.0 KiB copied in .*\n$`,
		drain + "," + warm + "," + purge: `\nRunning: drain of mp-0, warm-up of mp-1, purge\n$`,
		purge:                            `\nRunning: purge, 7 keys deleted in .*\n$`,
		"<html>":                         `\nRunning: unknown`,
	} {
		addr, _ := startFakeCoordinator(t, map[string]string{
			"GET /admin/status": status, "GET /events": `{"events":[` + events + `]}`})
		code, stdout, _ := kvctrld("status", "--strict", "--addr", addr)
		if code != 0 || strings.Count(stdout, "\n") > 10 || !regexp.MustCompile(want).MatchString(stdout) {
			t.Errorf("got exit code %d and\n%swant 0 and at most ten lines that match %s", code, stdout, want)
		}
		for _, detail := range []string{"APPLIED", "Format level: 7", "Prefix store", "Pod map", "Hash profile"} {
			checkSuccess(t, detail, "status", "--verbose", "--addr", addr)
		}
		if strings.Contains(events, drain) {
			checkSuccess(t, "drain of mp-0 (D)", "status", "--verbose", "--addr", addr)
			checkSuccess(t, `"jobs":[{"event_id":"D"`, "status", "--json", "--addr", addr)
		}
	}
}
