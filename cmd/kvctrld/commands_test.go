package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// TestForget_OneWorker: an instance whose whole name was typed comes before a worker.
func TestForget_OneWorker(t *testing.T) {
	for _, c := range []struct {
		typed, registered string
		worker            any
		code              int
	}{
		{"a", "a", nil, 0},
		{"a/1", "a", 1.0, 0},
		{"team/a/1", "team/a", 1.0, 0},
		{"team/1", "team/1", nil, 0},
		{"team/a", "team/a", nil, 0},
		{"team/a", "team", nil, 1},
	} {
		t.Run(c.typed, func(t *testing.T) {
			var removed map[string]any
			s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodGet {
					fmt.Fprintf(w, `{"leader":{"node_id":"n1"},"workers":1,"plane":"engines","ports":{"engines":%s},`+
						`"instances":[{"instance_id":%q,"workers":[{"worker_id":1}]}]}`,
						portOf("http://"+r.Host), c.registered)
					return
				}
				var body map[string]any
				if err := json.NewDecoder(r.Body).Decode(&body); err != nil {
					t.Error(err)
				}
				if body["instance_id"] != c.registered {
					w.WriteHeader(404)
					fmt.Fprint(w, `{"detail":"not registered","code":"unknown_instance"}`)
					return
				}
				removed = body
				fmt.Fprint(w, `{"instance_id":"x","workers":[1]}`)
			}))
			defer s.Close()
			code, _, stderr := kvctrld("forget", c.typed, "--addr", s.URL)
			if code != c.code || code == 0 && removed["worker_id"] != c.worker ||
				code != 0 && !strings.Contains(stderr, "no engine or MP server is named") {
				t.Errorf("exit code %d, removed %v; want %d, worker %v\n%s", code, removed, c.code, c.worker, stderr)
			}
		})
	}
}
