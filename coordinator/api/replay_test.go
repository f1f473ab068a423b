package api

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// asReplay returns the body with which an operation's response is replayed.
func asReplay(body, id string) string {
	return fmt.Sprintf(`%s,"replayed":true,"warnings":[%q]}`, strings.TrimSuffix(body, "}"), replica.ReplayWarning(id))
}

func TestReplay_IsMarkedInTheBody(t *testing.T) {
	const tokens = `"model_name":"m","world_size":2,"token_ids":[0,1,2,3]`
	const prompt = `"instance_id":"a",` + tokens
	for _, tt := range []struct{ name, method, path, body string }{
		{"prefetch", "POST", "/cache/prefetches", `{"event_id":"e",` + prompt + `}`},
		{"delete", "POST", "/cache/delete", `{"event_id":"e","force":true,` + prompt + `}`},
		{"warm-up", "POST", "/instances/b/warm", `{"event_id":"e"}`},
		{"purge", "POST", "/cache/purges", `{"event_id":"e","model_name":"m","force":true}`},
		{"unpin by prompt", "DELETE", "/cache/pins", `{"event_id":"e",` + tokens + `}`},
		{"unpin by ID", "DELETE", "/cache/pins/p?event_id=e", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withMoveFixture(t, func(m *moveFixture) {
				want(m.t, m.all[0].send(m.t, "POST", "/cache/pins", `{"pin_id":"p",`+tokens+`}`), 200, "")
				for i, wantMarks := range []int{0, 1, 1, 1} {
					w := m.all[i%3].send(m.t, tt.method, tt.path, tt.body)
					body := w.Body.String()
					if w.Code >= 300 || strings.Count(body, `"replayed":true`) != wantMarks ||
						strings.Count(body, "not run again") != wantMarks {
						m.t.Errorf("request %d: got %d %s, want success and %d replay marks", i, w.Code, body,
							wantMarks)
					}
				}
			})
		})
	}
}

func TestDelete_WarnsIfItDidNothing(t *testing.T) {
	const (
		stored = `"model_name":"m","world_size":2,"token_ids":[0,1,2,3]}`
		absent = `"model_name":"m","world_size":2,"token_ids":[90,91,92,93]}`
	)
	withMoveFixture(t, func(m *moveFixture) {
		for _, step := range []struct {
			name, method, path, body string
			wantWarnings             int
		}{
			{"absent prompt", "POST", "/cache/delete", `{"event_id":"e","instance_id":"a",` + absent, 1},
			{"its replay", "POST", "/cache/delete", `{"event_id":"e","instance_id":"a",` + absent, 1},
			{"its record", "GET", "/events/e?consistency=linearizable", "", 1},
			{"prompt of another server", "POST", "/cache/delete", `{"instance_id":"b",` + stored, 1},
			{"unreported prompt in L1", "POST", "/cache/delete", `{"instance_id":"a","tier":"l1",` + absent, 0},
			{"stored prompt", "POST", "/cache/delete", `{"instance_id":"a",` + stored, 0},
			{"pin", "POST", "/cache/pins", `{` + stored, 0},
			{"pinned prompt", "POST", "/cache/delete", `{"instance_id":"a",` + stored, 1},
		} {
			w := m.all[1].send(m.t, step.method, step.path, step.body)
			if w.Code != 200 || strings.Count(w.Body.String(), "did nothing") != step.wantWarnings {
				m.t.Errorf("%s: got %d %s, want 200 and %d warnings", step.name, w.Code, w.Body, step.wantWarnings)
			}
		}
	})
}
