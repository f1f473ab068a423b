package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestForget_InstanceIDTakesPrecedenceOverWorkerSuffix(t *testing.T) {
	for _, tt := range []struct {
		arg, registered string
		wantWorker      any
		code            int
	}{
		{arg: "a", registered: "a", code: 0},
		{arg: "a/1", registered: "a", wantWorker: 1.0, code: 0},
		{arg: "team/a/1", registered: "team/a", wantWorker: 1.0, code: 0},
		{arg: "team/1", registered: "team/1", code: 0},
		{arg: "team/a", registered: "team/a", code: 0},
		{arg: "team/a", registered: "team", code: 1},
	} {
		t.Run(tt.arg, func(t *testing.T) {
			var removed map[string]any
			s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodGet {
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
			if code != tt.code || code == 0 && removed["worker_id"] != tt.wantWorker ||
				code != 0 && !strings.Contains(stderr, "no instance is named") {
				t.Errorf("got exit code %d and request %v, want %d and worker %v\n%s",
					code, removed, tt.code, tt.wantWorker, stderr)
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
