package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestForget_InstanceIDTakesPrecedenceOverWorkerSuffix(t *testing.T) {
	for _, tt := range []struct {
		arg        string // the argument of kvctrld forget
		registered string // the only instance's ID
		wantWorker any    // worker_id in the decoded request; nil for the whole instance
		code       int
	}{
		{arg: "a", registered: "a"},
		{arg: "a/1", registered: "a", wantWorker: 1.0},
		{arg: "team/a/1", registered: "team/a", wantWorker: 1.0},
		{arg: "team/1", registered: "team/1"},
		{arg: "team/a", registered: "team/a"},
		{arg: "team/a", registered: "team", code: exitFailed},
	} {
		t.Run(tt.arg, func(t *testing.T) {
			var removed map[string]any
			s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodGet { // One response serves as both the status and the list of instances.
					fmt.Fprintf(w, `{"leader":{"node_id":"n1"},"workers":1,"plane":"engines","ports":{"engines":%s},`+
						`"instances":[{"instance_id":%q,"workers":[{"worker_id":1}]}]}`,
						portOf("http://"+r.Host), tt.registered)
					return
				}
				var body map[string]any
				if err := json.NewDecoder(r.Body).Decode(&body); err != nil {
					t.Error(err)
				}
				if body["instance_id"] != tt.registered {
					w.WriteHeader(404)
					fmt.Fprint(w, `{"detail":"not registered","code":"unknown_instance"}`)
					return
				}
				removed = body
				fmt.Fprint(w, `{"instance_id":"x","workers":[1]}`)
			}))
			defer s.Close()
			code, _, stderr := kvctrld("forget", tt.arg, "--addr", s.URL)
			switch {
			case code != tt.code:
				t.Errorf("got exit code %d and %q, want %d", code, stderr, tt.code)
			case code == 0 && removed["worker_id"] != tt.wantWorker:
				t.Errorf("got request %v, want worker %v", removed, tt.wantWorker)
			case code != 0 && !strings.Contains(stderr, "no instance is named"):
				t.Errorf("got %q, want an error about the unknown name", stderr)
			}
		})
	}
}

func TestForget_TreatsAServerWithUnknownHeartbeatAgeAsAlive(t *testing.T) {
	url := startScriptedCoordinator(t, map[string][]string{
		"GET /status":        {`{"registry":{"servers_registered":1,"seconds_since_heartbeat":{}}}`},
		"GET /instances":     {`{"instances":[{"instance_id":"a"}]}`},
		"POST /admin/forget": {`{"instance_id":"a"}`},
	})
	checkExit(t, 0, "MP server a is alive", "forget", "a", "--addr", url)
}

// No list shows an expired engine, so its name may as well be that of an MP server.
func TestForget_FindsAnExpiredEngineBesideMPServers(t *testing.T) {
	for arg, want := range map[string]string{
		"spot":   `{"instance_id":"spot"}`,
		"spot/1": `{"instance_id":"spot","worker_id":1}`,
	} {
		var engines, servers *httptest.Server
		handler := func(plane, code string) http.HandlerFunc {
			return func(w http.ResponseWriter, r *http.Request) {
				switch body, _ := io.ReadAll(r.Body); {
				case r.Method == http.MethodGet:
					fmt.Fprintf(w, `{"leader":{"node_id":"n1"},"plane":%q,"ports":{"engines":%s,"servers":%s}}`,
						plane, portOf(engines.URL), portOf(servers.URL))
				case plane == "engines" && strings.TrimSpace(string(body)) == want:
					fmt.Fprint(w, `{"instance_id":"spot","workers":[1]}`)
				default:
					w.WriteHeader(http.StatusNotFound)
					fmt.Fprintf(w, `{"detail":"not registered","code":%q}`, code)
				}
			}
		}
		engines = httptest.NewServer(handler("engines", "unknown_instance"))
		defer engines.Close()
		servers = httptest.NewServer(handler("servers", "unknown_server"))
		defer servers.Close()
		for _, addr := range []string{engines.URL, servers.URL} {
			if code, _, stderr := kvctrld("forget", arg, "--addr", addr); code != 0 {
				t.Errorf("forget %s: got exit code %d and %q, want success", arg, code, stderr)
			}
		}
	}
}
