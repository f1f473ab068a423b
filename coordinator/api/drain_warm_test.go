package api

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
)

// says checks an answer of each replica.
func (m *mover) says(when, path string, want ...string) {
	m.t.Helper()
	time.Sleep(time.Second) // for the last one to hear
	for _, r := range m.all {
		w := r.send(m.t, "GET", path, "")
		for _, text := range want {
			no, found := strings.CutPrefix(text, "!")
			if w.Code != 200 || strings.Contains(w.Body.String(), no) != !found {
				m.t.Errorf("%s, %s at %s: %d %s\nwant %s", when, path, r.id, w.Code, w.Body, text)
			}
		}
	}
}

// told reports that a server has the prompt in memory, with its tokens.
func (m *mover) told(id string, seq int64) {
	m.t.Helper()
	hasher, err := tokens.New(tokens.Blake3, 4)
	if err != nil {
		m.t.Fatal(err)
	}
	var entries []string
	for i, hashes := 0, hasher.Hashes(nil, sequence(8)); i < 2; i++ {
		for _, rank := range []int{0x02000200, 0x02010201} {
			entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d},`+
				`"size_bytes":10,"token_offset":%d,"token_ids":[%d,%d,%d,%d]}`,
				hashes[32*i:32*i+32], rank, 4*i, 4*i, 4*i+1, 4*i+2, 4*i+3))
		}
	}
	want(m.t, m.all[0].send(m.t, "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,`+
		`"seq":%d,"event_type":"store","tier":"l1","backend":"dram","entries":[%s]}]}`,
		id, seq, strings.Join(entries, ","))), 200, applied)
}

// TestDrain: a server that is drained gets nothing new, whichever replica is asked, until that is ended.
func TestDrain(t *testing.T) {
	withMover(t, func(m *mover) {
		m.told("a", 2)
		ask := func(r int, method, path, body string, status int, says string) {
			m.t.Helper()
			w := m.all[r].send(m.t, method, path, body)
			if w.Code != status || !strings.Contains(w.Body.String(), says) {
				m.t.Errorf("%s %s %s: %d %s, want %d %s", method, path, body, w.Code, w.Body, status, says)
			}
		}
		for r := range 3 { // again, at each replica
			ask(r, "POST", "/instances/a/drain", `{"event_id":"1","max_requests":2}`, 202, `{"event_id":"1"}`)
		}
		ask(1, "POST", "/instances/a/drain", "", 202, `{"event_id":"1"}`) // it is under way
		m.says("under way", "/instances", `"instance_id":"a"`, `"mq_port":0,"draining":true,"event_id":"1"}`,
			`"mq_port":0},`)
		time.Sleep(2 * time.Second)
		m.says("under way", "/events/1", `"kind":"drain","status":"running"`,
			`"copied_bytes":0,"left_bytes":40,"unsaved":[],"saved_fraction":0}`)
		m.says("under way", "/admin/status", `!"code":"drain`)

		const prompt = `"model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7]`
		for path, body := range map[string]string{
			"/cache/moves":      `{"source_instance_id":"b","target_instance_id":"a",` + prompt + `}`,
			"/cache/prefetches": `{"instance_id":"a",` + prompt + `}`,
			"/cache/pins":       `{"prefetch_to":"a",` + prompt + `}`,
			"/instances/a/warm": ``,
		} {
			ask(2, "POST", path, body, 409, `"code":"draining"`)
			ask(0, "POST", path, body, 409, `kvctrld drain ID --stop`)
		}
		ask(0, "POST", "/cache/moves",
			`{"source_instance_id":"b","target_instance_id":"a","model_name":"m","token_ids":[0]}`, 409,
			`"code":"draining"`)
		ask(0, "GET", "/cache/pins", "", 200, `"total":0`) // it was refused before anything was done
		ask(0, "POST", "/directory/diagnose", `{"token_ids":[0,1,2,3,4,5,6,7]}`, 200, `"code":"draining"`)
		ask(0, "GET", "/metrics", "", 200, "\nkvctrl_coordinator_draining{instance_id=\"a\"} 1\n")

		m.told("b", 1)
		time.Sleep(10 * time.Second)
		m.says("in the end", "/events/1", `"status":"done"`,
			`"copied_bytes":40,"left_bytes":0,"unsaved":[],"saved_fraction":1}`)
		m.says("in the end", "/admin/status", "MP server a: is drained", "kvctrld drain a --stop")
		m.says("in the end", "/status", `"code":"drained"`)
		m.says("in the end", "/instances", `"draining":true`)

		for r := range 3 {
			ask(r, "DELETE", "/instances/a/drain", "", 200, `{"instance_id":"a","status":"stopped"}`)
		}
		m.says("after its end", "/instances", `"instance_id":"a"`, "!draining")
		m.says("after its end", "/admin/status", `!"code":"drain`)
		ask(0, "POST", "/cache/pins", `{"prefetch_to":"a",`+prompt+`}`, 200, "pinned")
	})
}

func TestDrain_FailureIsShownEverywhere(t *testing.T) {
	withMover(t, func(m *mover) {
		m.told("a", 2)
		for _, id := range []string{"b", "full", "a"} {
			want(t, m.all[0].send(t, "POST", "/instances/"+id+"/drain", fmt.Sprintf(`{"event_id":%q}`, id)), 202, "")
			time.Sleep(15 * time.Second)
		}
		m.says("in the end", "/events/a", `"status":"failed"`, `"reason":"no_other_server"`,
			`"saved_fraction":0,"failure_reason":"nothing_copied"`)
		m.says("in the end", "/events/b", `"status":"failed"`, `"failure_reason":"no_reports"`)
		m.says("in the end", "/instances", `"draining":true,"drain_failed":true,"event_id":"a"`, `!"drained"`)
		m.says("in the end", "/status", `{"instance_id":"a","code":"drain_failed"`)
		m.says("in the end", "/admin/status", "(a, b, full): could not be drained")
		w := m.all[1].send(t, "POST", "/directory/diagnose", `{"token_ids":[0,1,2,3,4,5,6,7]}`)
		if !strings.Contains(w.Body.String(), "could not be drained") {
			t.Error(w.Body)
		}
	})
}

// TestWarm: the same path for a new server, and what is refused on both.
func TestWarm(t *testing.T) {
	withMover(t, func(m *mover) {
		const limits = `{"max_bytes_per_second":1000000,"window_seconds":60,"event_id":"2"}`
		want(m.t, m.all[1].send(t, "POST", "/instances/b/warm", limits), 202, `{"event_id":"2"}`)
		m.says("under way", "/events/2", `"kind":"warm"`, `"copied_bytes":`, `"unsaved":[`)
		for path, refused := range map[string]struct {
			body   string
			status int
			text   string
		}{
			"/instances/nobody/warm":        {``, 404, "'nobody'"},
			"/instances/a%2Fb/drain":        {``, 404, "'a/b'"},
			"/instances/b/drain?":           {`{"event_id":"2"}`, 409, `"code":"conflict"`},
			"/instances/b/warm?":            {`{"max_request":1}`, 422, `["body","max_request"]`},
			"/instances/a/drain":            {`{"min_saved":1.5}`, 422, `["body","min_saved"]`},
			"/instances/a/warm":             {`{"min_saved":0.5}`, 422, `["body","min_saved"]`},
			"/instances/b/warm?timeout=5s":  {`{"max_requests":0}`, 422, `["body","max_requests"]`},
			"/instances/b/drain?timeout=5s": {`{"max_bytes_per_second":-1}`, 422, `["body","max_bytes_per_second"]`},
		} {
			for _, r := range m.all {
				w := r.send(t, "POST", path, refused.body)
				if w.Code != refused.status || !strings.Contains(w.Body.String(), refused.text) {
					t.Errorf("%s %s: %d %s, want %d with %s", path, refused.body, w.Code, w.Body,
						refused.status, refused.text)
				}
			}
		}
		want(m.t, m.all[0].send(t, "DELETE", "/instances/nobody/drain", ""), 404, "")
		want(m.t, m.all[2].send(t, "DELETE", "/instances/b/warm", ""), 200, `{"instance_id":"b","status":"stopped"}`)
		m.says("after its end", "/instances", "!warming")
	})
}

// TestDrain_OlderReplicas: what they could not read is refused in words.
func TestDrain_OlderReplicas(t *testing.T) {
	withReplicasAt(t, 1, fsm.PlaneLevel, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/instances", registration("a", "10.0.0.1", 1)), 200, "")
		for _, method := range []string{"POST", "DELETE"} {
			w := c.all[0].send(t, method, "/instances/a/drain", "")
			if w.Code != 503 || !strings.Contains(w.Body.String(), "does not support drains") {
				t.Errorf("%s: %d %s", method, w.Code, w.Body)
			}
		}
	})
}
