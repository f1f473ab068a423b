package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// standIn is an address of a replica: what it says of itself, and how often it was told to change something.
type standIn struct {
	*httptest.Server
	changes atomic.Int32
}

func startStandIn(t *testing.T, status string) *standIn {
	t.Helper()
	s := &standIn{}
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			s.changes.Add(1)
		}
		switch r.URL.Path {
		case "/admin/status":
			_, _ = io.WriteString(w, strings.ReplaceAll(status, "PORT", portOf(s.URL)))
		default:
			_, _ = io.WriteString(w, `{"event_id":"E","num_tokens":1,"by_cache_salt":[]}`)
		}
	}))
	t.Cleanup(s.Close)
	return s
}

// frozen returns an address that takes connections and says nothing, as a stopped process does.
func frozen(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return "http://" + l.Addr().String()
}

func status(cluster, leader, more string) string {
	return fmt.Sprintf(`{"node_id":"n1","cluster_id":%q,"leader":{"node_id":%q},"plane":"mp_servers",`+
		`"ports":{"engines":PORT,"mp_servers":PORT}%s}`, cluster, leader, more)
}

func init() { probeGrace = 5 * time.Second } // a busy machine may stop whoever is to answer

// TestLook_WhoWins: of all that answer, the one that knows most is asked, and a change reaches nobody else.
func TestLook_WhoWins(t *testing.T) {
	led, leaderless := status("c", "n1", ""), status("c", "", "")
	for _, tt := range []struct {
		name     string
		statuses []string // "": frozen
		winner   int
		says     string
	}{
		{"the first", []string{led, led}, 0, ""},
		{"the leader", []string{led, status("c", "n1", `,"role":"leader"`)}, 1, ""},
		{"after one that is frozen", []string{"", led}, 1, "is not responding"},
		{"after two", []string{"", "", led}, 2, "is not responding"},
		{"after one without a leader", []string{leaderless, led}, 1, ""},
		{"after one in no cluster yet", []string{status("", "", ""), led}, 1, "is starting or has not joined"},
		{"the newest term", []string{status("c", "n1", `,"term":1`), status("c", "n1", `,"term":2`)}, 1, ""},
		{"most addresses", []string{status("other", "n9", ""), led, led}, 1, "belongs to another cluster, other"},
		{"most addresses, though nobody leads there", []string{status("other", "n9", ""), leaderless, leaderless}, 1,
			"another cluster"},
		{"most addresses, one of them frozen", []string{status("other", "n9", ""), status("c", "n1",
			`,"nodes":[{"node_id":"n1"},{"node_id":"n2","url":"FROZEN"}]`), ""}, 1, "another cluster"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			silent, addrs, all := frozen(t), []string{}, []*standIn{}
			for _, s := range tt.statuses {
				if s == "" {
					addrs, all = append(addrs, silent), append(all, nil)
					continue
				}
				one := startStandIn(t, strings.ReplaceAll(s, "FROZEN", silent))
				addrs, all = append(addrs, one.URL), append(all, one)
			}
			code, _, errs := kvctrld("quota", "t", "1", "--addr", strings.Join(addrs, ","))
			if code != 0 || !strings.Contains(errs, tt.says) || tt.says == "" && errs != "" {
				t.Errorf("exit %d, %q; want %q", code, errs, tt.says)
			}
			for i, one := range all {
				if want := map[bool]int32{true: 1}[i == tt.winner]; one != nil && one.changes.Load() != want {
					t.Errorf("address %d got %d changes, want %d", i, one.changes.Load(), want)
				}
			}
		})
	}
}

// TestLook_Ports: what only the other port has is asked there, at the host that was given.
func TestLook_Ports(t *testing.T) {
	servers := startStandIn(t, "{}")
	engines := startStandIn(t,
		`{"leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":PORT,"mp_servers":`+portOf(servers.URL)+`}}`)
	if code, _, errs := kvctrld("quota", "t", "1", "--addr", engines.URL); code != 0 || servers.changes.Load() != 1 ||
		engines.changes.Load() != 0 {
		t.Errorf("exit %d, %s; %d changes at the port that was given, %d at the other", code, errs,
			engines.changes.Load(), servers.changes.Load())
	}
	stranger := startStandIn(t, `{"cluster_id":"other"}`)
	tunnel := startStandIn(t, `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"},"plane":"engines",`+
		`"ports":{"engines":PORT,"mp_servers":`+portOf(stranger.URL)+`}}`)
	if code, _, errs := kvctrld("quota", "t", "1", "--addr", tunnel.URL); code != 1 || stranger.changes.Load() != 0 ||
		!strings.Contains(errs, "add the correct address") {
		t.Errorf("exit %d, %s; %d changes at another cluster", code, errs, stranger.changes.Load())
	}
	alone := startStandIn(t, `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":PORT}}`)
	code, _, errs := kvctrld("quota", "--addr", alone.URL)
	if code != 1 || !strings.Contains(errs, "replica n1 does not serve MP servers") {
		t.Errorf("exit %d, %s", code, errs)
	}
}

// TestOtherKind: an engine and an MP server cannot give each other prompts, nor take each other's commands.
func TestOtherKind(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		port := portOf("http://" + r.Host)
		answer := map[string]string{
			"/admin/status": `{"leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":` + port +
				`,"mp_servers":` + port + `}}`,
			"/instances":        `{"instances":[{"instance_id":"engine","workers":[{"liveness":"alive"}]}]}`,
			"/status":           `{"registry":{"seconds_since_heartbeat":{"server":1}}}`,
			"/directory/models": `{"models":[{"model_name":"m","cache_salt":"","world_size":1}]}`,
			"/directory/match":  `{"instances":[]}`,
			"/health":           `{"error_codes":{}}`,
		}[r.URL.Path]
		if answer == "" {
			w.WriteHeader(http.StatusNotFound)
			answer = `{"detail":"who is that","code":"not_found"}`
		}
		_, _ = io.WriteString(w, answer)
	}))
	defer s.Close()
	for line, says := range map[string]string{
		"move engine server --tokens 1":       "must both be engines or both be MP servers",
		"move server engine --tokens 1":       "must both be engines or both be MP servers",
		"pin server --tokens 1":               "omit the instance name",
		"clear server":                        `"server" is an MP server, but clear applies only to in-process engines`,
		"compress server --tokens 1":          "compress applies only to in-process engines",
		"delete engine --tokens 1":            `"engine" is an engine, but delete applies only to MP servers`,
		"prefetch engine --tokens 1":          "prefetch applies only to MP servers",
		"drain engine":                        "drain applies only to MP servers",
		"drain engine --stop":                 "drain applies only to MP servers",
		"warm engine --stop":                  "warm applies only to MP servers",
		"forget engine --storage":             `an engine, but --storage applies only to MP servers`,
		"pin --tokens 1 --prefetch-to engine": "--prefetch-to applies only to MP servers",
		"health server":                       "health applies only to in-process engines",
		"workers server":                      "workers applies only to in-process engines",
		"health nobody":                       `no engine "nobody" is registered`,
		"clear nobody":                        "who is that",
	} {
		code, _, errs := kvctrld(append(strings.Fields(line), "--addr", s.URL)...)
		if code == 0 || !strings.Contains(errs, says) {
			t.Errorf("%s: exit %d, %s", line, code, errs)
		}
	}
	if _, _, errs := kvctrld("forget", "engine", "--storage", "--addr", s.URL); strings.Contains(errs, "is alive") {
		t.Errorf("a warning of what cannot happen: %s", errs)
	}
	_, out, errs := kvctrld("lookup", "--tokens", "1", "--model", "m", "--instance", "server", "--addr", s.URL)
	if !strings.Contains(out, `MP server "server" does not hold`) { // others may
		t.Errorf("lookup at one server: %s%s", out, errs)
	}
}

// TestOlderRelease: a replica that lacks what both ports have is not said to be asked at the wrong one.
func TestOlderRelease(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/admin/status" {
			http.Error(w, `{"detail":"Not Found","code":"not_found"}`, http.StatusNotFound)
			return
		}
		_, _ = io.WriteString(w, `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"}}`)
	}))
	defer s.Close()
	for line, says := range map[string]string{
		"backup -": "does not support /admin/backup; it may run an older release",
		"quota":    "port 9300 for MP servers",
	} {
		code, _, errs := kvctrld(append(strings.Fields(line), "--addr", s.URL)...)
		if code != 1 || !strings.Contains(errs, says) {
			t.Errorf("%s: exit %d, %s", line, code, errs)
		}
	}
}

// TestInVain: a flag that a form of a command has no use for is named.
func TestInVain(t *testing.T) {
	addr := " --addr " + startStandIn(t, status("c", "n1", "")).URL
	const backup = "../../testdata/backups/level2.backup"
	for line, flag := range map[string]string{
		"simulate --pull nowhere --cacert ca.pem":                  "cacert",
		"simulate --pull nowhere --cert a.pem --key a.pem":         "key",
		"restore " + backup + " --data-dir " + t.TempDir() + addr:  "addr",
		"restore " + backup + " --replace c --node-id n" + addr:    "node-id",
		"pin --tokens 1 --model m --ranks 1 --event-id e" + addr:   "event-id",
		"pin a --tokens 1 --salt s" + addr:                         "salt",
		"move a/local_cpu b/local_cpu --tokens 1 --model m" + addr: "model",
	} {
		if _, _, errs := kvctrld(strings.Fields(line)...); !strings.Contains(errs, "--"+flag+" has no effect") {
			t.Errorf("%s: %s", line, errs)
		}
	}
}
