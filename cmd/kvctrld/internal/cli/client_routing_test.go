package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
)

// The write must reach the preferred replica and no other.
func TestProbe_PrefersTheLargestClusterThenAKnownLeaderThenTheHighestTerm(t *testing.T) {
	t.Parallel()
	withLeader, leaderless := statusJSON("c", "n1", ""), statusJSON("c", "", "")
	for _, tt := range []struct {
		name        string
		statuses    []string // status response of each address; "" for a frozen server
		wantReplica int
		wantStderr  string
	}{
		{name: "first address on a tie", statuses: []string{withLeader, withLeader}, wantReplica: 0},
		{
			name:        "leader before follower",
			statuses:    []string{withLeader, statusJSON("c", "n1", `,"role":"leader"`)},
			wantReplica: 1,
		},
		{
			name:        "skips a frozen replica",
			statuses:    []string{"", withLeader},
			wantReplica: 1,
			wantStderr:  "is not responding",
		},
		{
			name:        "skips two frozen replicas",
			statuses:    []string{"", "", withLeader},
			wantReplica: 2,
			wantStderr:  "is not responding",
		},
		{name: "skips a replica without a leader", statuses: []string{leaderless, withLeader}, wantReplica: 1},
		{
			name:        "skips a starting replica",
			statuses:    []string{statusJSON("", "", ""), withLeader},
			wantReplica: 1,
			wantStderr:  "is starting or has not joined",
		},
		{
			name:        "highest term",
			statuses:    []string{statusJSON("c", "n1", `,"term":1`), statusJSON("c", "n1", `,"term":2`)},
			wantReplica: 1,
		},
		{
			name:        "largest cluster",
			statuses:    []string{statusJSON("other", "n9", ""), withLeader, withLeader},
			wantReplica: 1,
			wantStderr:  "belongs to another cluster, other",
		},
		{
			name:        "largest cluster without a leader",
			statuses:    []string{statusJSON("other", "n9", ""), leaderless, leaderless},
			wantReplica: 1,
			wantStderr:  "another cluster",
		},
		{
			name: "largest cluster with a frozen member",
			statuses: []string{statusJSON("other", "n9", ""), statusJSON("c", "n1",
				`,"nodes":[{"node_id":"n1"},{"node_id":"n2","url":"FROZEN"}]`), ""},
			wantReplica: 1,
			wantStderr:  "another cluster",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			frozenURL := startFrozenServer(t)
			var addrs []string
			replicas := map[int]*countingReplica{} // by index in addrs
			for i, status := range tt.statuses {
				if status == "" {
					addrs = append(addrs, frozenURL)
					continue
				}
				replicas[i] = startCountingReplica(t, strings.ReplaceAll(status, "FROZEN", frozenURL))
				addrs = append(addrs, replicas[i].URL)
			}
			code, _, stderr := kvctrld("quota", "t", "1", "--addr", strings.Join(addrs, ","))
			if code != 0 || !strings.Contains(stderr, tt.wantStderr) || tt.wantStderr == "" && stderr != "" {
				t.Errorf("got exit code %d and stderr %q, want 0 and %q", code, stderr, tt.wantStderr)
			}
			for i, replica := range replicas {
				var want int32
				if i == tt.wantReplica {
					want = 1
				}
				if got := replica.writes.Load(); got != want {
					t.Errorf("address %d: got %d writes, want %d", i, got, want)
				}
			}
		})
	}
}

// The other port is on the host in --addr, and is used only if it belongs to the same cluster.
func TestPlaneURL_UsesTheOtherPortThatTheReplicaReports(t *testing.T) {
	servers := startCountingReplica(t, "{}")
	engines := startCountingReplica(t,
		`{"leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":PORT,"mp_servers":`+portOf(servers.URL)+`}}`)
	checkSuccess(t, "", "quota", "t", "1", "--addr", engines.URL)
	if engines.writes.Load() != 0 || servers.writes.Load() != 1 {
		t.Errorf("got %d writes at the controller's port and %d at the coordinator's, want 0 and 1",
			engines.writes.Load(), servers.writes.Load())
	}
	otherCluster := startCountingReplica(t, `{"cluster_id":"other"}`)
	tunnel := startCountingReplica(t, `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"},"plane":"engines",`+
		`"ports":{"engines":PORT,"mp_servers":`+portOf(otherCluster.URL)+`}}`)
	checkExit(t, exitFailed, "add the correct address", "quota", "t", "1", "--addr", tunnel.URL)
	if got := otherCluster.writes.Load(); got != 0 {
		t.Errorf("got %d writes at another cluster, want 0", got)
	}
	enginesOnly := startCountingReplica(t,
		`{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":PORT}}`)
	checkExit(t, exitFailed, "replica n1 does not serve MP servers", "quota", "--addr", enginesOnly.URL)
}

func TestSend_FailsOverUnlessTheRequestWasRejected(t *testing.T) {
	healthy := startFakeReplica(t, 200,
		map[string]string{"/clear": `{"event_id":"E","num_tokens":1}`, "/lookup": `{"layout_info":{}}`})
	leaderless := startFakeReplica(t, 503, map[string]string{"/clear": `{"detail":"no leader","code":"no_leader"}`,
		"/lookup": `{"detail":"no leader","code":"no_leader"}`})
	leaderless.leaderID = ""
	rejecting := startFakeReplica(t, 404,
		map[string]string{"/clear": `{"detail":"no worker of instance \"i\"","code":"unknown_instance"}`})
	for _, tt := range []struct {
		name       string
		addr       string
		code       int
		wantStderr string
	}{
		{name: "first replica is down", addr: closedPortURL(t) + "," + healthy.URL, code: 0},
		{name: "first replica has no leader", addr: leaderless.URL + "," + healthy.URL, code: 0},
		{
			name:       "an address without a response is named",
			addr:       startDisconnectingServer(t) + "," + rejecting.URL,
			code:       1,
			wantStderr: "no response",
		},
		{
			name:       "a rejection does not fail over",
			addr:       rejecting.URL + "," + healthy.URL,
			code:       1,
			wantStderr: `no worker of instance "i" (404 unknown_instance)`,
		},
		{
			name:       "all replicas down",
			addr:       closedPortURL(t) + "," + closedPortURL(t),
			code:       1,
			wantStderr: "connection refused",
		},
		{name: "no leader anywhere", addr: leaderless.URL, code: 1, wantStderr: "no leader (503 no_leader)"},
		{name: "no address", addr: " , ", code: 2, wantStderr: "no address"},
		{name: "no URL", addr: "http://", code: 2, wantStderr: "want a URL"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			checkExit(t, tt.code, tt.wantStderr, "clear", "i", "--addr", tt.addr)
		})
	}
}

// Each further replica would wait several seconds for an election.
func TestSend_DoesNotFailOverIfNoReplicaKnowsALeader(t *testing.T) {
	noLeader := map[string]string{"/clear": `{"detail":"no leader","code":"no_leader"}`}
	first, second := startFakeReplica(t, 503, noLeader), startFakeReplica(t, 503, noLeader)
	first.leaderID = ""
	second.leaderID = ""
	checkExit(t, exitFailed, "no leader", "clear", "i", "--addr", first.URL+","+second.URL)
	if len(first.requests) != 1 || len(second.requests) != 0 {
		t.Errorf("got requests %q and %q, want one request at the first replica only", first.requests, second.requests)
	}
}

func TestSend_ErrorsStateTheCauseAndWhetherTheOperationMayStillRun(t *testing.T) {
	t.Parallel()

	t.Run("unreachable address", func(t *testing.T) {
		dead := closedPortURL(t)
		_, _, stderr := kvctrld("status", "--addr", dead)
		if strings.Count(stderr, strings.TrimPrefix(dead, "http://")) != 1 {
			t.Errorf("got stderr %q, want the unreachable address exactly once", stderr)
		}
	})

	t.Run("validation errors", func(t *testing.T) {
		invalid := startFakeReplica(t, 422, map[string]string{"/lookup": `{"detail":[
			{"type":"missing","loc":["query","max_staleness"],"msg":"Field required","input":null},
			{"type":"int_type","loc":["body","tokens",0],"msg":"Not so\u001b[2J","input":null}]}`})
		code, _, stderr := kvctrld("lookup", "--tokens", "1", "--addr", invalid.URL)
		want := "kvctrld: query max_staleness: Field required; body tokens 0: Not so\\x1b[2J (422)\n"
		if code != exitFailed || stderr != want {
			t.Errorf("got exit code %d and stderr %q, want 1 and %q", code, stderr, want)
		}
	})

	leaderless := startFakeReplica(t, 503, map[string]string{"/clear": `{"detail":"no leader","code":"no_leader"}`})
	limited := startFakeReplica(t, 429, map[string]string{"/clear": `{"detail":"not so often","code":"too_often"}`})

	t.Run("timeout", func(t *testing.T) {
		release := make(chan struct{})
		slow := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			if req.URL.Path != "/admin/status" {
				<-release
			}
			_, _ = io.WriteString(w, `{"cluster_id":"c","leader":{"node_id":"n1"}}`)
		}))
		defer slow.Close()
		defer close(release)

		var timeouts sync.WaitGroup
		for _, second := range []string{leaderless.URL, limited.URL} {
			addrs := slow.URL + "," + second
			timeouts.Go(func() { // The second replica rejects the operation, but the slow replica may have applied it.
				checkExit(t, exitFailed, "it may still run", "clear", "i", "--timeout", "5s", "--addr", addrs)
			})
		}
		code, _, stderr := kvctrld("clear", "i", "--event-id", "mine", "--timeout", "5s", "--addr", slow.URL)
		want := `kvctrld: operation "mine": ` + slow.URL +
			": no response within 5s; it may still run, and kvctrld events shows its outcome\n"
		if code != exitFailed || stderr != want {
			t.Errorf("got exit code %d and stderr %q, want 1 and %q", code, stderr, want)
		}
		timeouts.Wait()
	})

	t.Run("definite failure", func(t *testing.T) {
		_, _, stderr := kvctrld("clear", "i", "--timeout", "3s", "--addr", closedPortURL(t)+","+leaderless.URL)
		if strings.Contains(stderr, "may still run") {
			t.Errorf("got stderr %q, want a definite failure, because no replica applied the operation", stderr)
		}
	})

	t.Run("ID only of a recorded operation", func(t *testing.T) {
		dead := closedPortURL(t)
		missing := startFakeReplica(t, 404,
			map[string]string{"/clear": `{"detail":"no such location","code":"no_location"}`})
		for addr, wantOperationID := range map[string]bool{dead: false, limited.URL: false, missing.URL: true} {
			_, _, stderr := kvctrld("clear", "i", "--event-id", "mine", "--addr", addr)
			if strings.Contains(stderr, `operation "mine"`) != wantOperationID {
				t.Errorf("got stderr %q, want the operation ID in it: %t", stderr, wantOperationID)
			}
		}
	})
}

func TestSend_DistinguishesAnOlderReleaseFromTheWrongPort(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/admin/status" {
			http.Error(w, `{"detail":"Not Found","code":"not_found"}`, http.StatusNotFound)
			return
		}
		_, _ = io.WriteString(w, `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"}}`)
	}))
	defer s.Close()
	for line, wantStderr := range map[string]string{
		"backup -": "does not support /admin/backup; it may run an older release",
		"quota":    "port 9300 for MP servers",
	} {
		checkExit(t, exitFailed, wantStderr, append(strings.Fields(line), "--addr", s.URL)...)
	}
}

func TestClient_PresentsItsCertificateAndRejectsInvalidTLSFiles(t *testing.T) {
	url, files := startMutualTLSServer(t, `{"event_id":"E","num_tokens":1}`)
	cert, key := files.certFile, files.keyFile
	t.Setenv("KVCTRL_CACERT", files.caFile)
	for _, tt := range []struct {
		args       []string
		code       int
		wantStderr string
	}{
		{args: []string{"--cert", cert, "--key", key}, code: 0},
		{args: nil, code: 1, wantStderr: "certificate required"},
		{args: []string{"--cert", cert}, code: 2, wantStderr: "must be set together"},
		{args: []string{"--cacert", key}, code: 2, wantStderr: "contains no certificate"},
		{args: []string{"--cacert", "/nonexistent"}, code: 2, wantStderr: "/nonexistent"},
		{args: []string{"--cert", key, "--key", key}, code: 2, wantStderr: "with key"},
	} {
		checkExit(t, tt.code, tt.wantStderr, append([]string{"clear", "i", "--addr", url}, tt.args...)...)
	}
}

func TestClient_NamesTheOperatorFileIfTLSIsNotConfigured(t *testing.T) {
	secure, _ := startMutualTLSServer(t, "{}")
	for _, addr := range []string{secure, strings.Replace(secure, "https:", "http:", 1)} {
		checkExit(t, exitFailed, "operator/env", "status", "--addr", addr)
	}
}
