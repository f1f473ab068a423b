package api

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// mover is a cluster with two MP servers, of which the first one has a prompt of two chunks in memory.
type mover struct {
	*replicas
	t *testing.T
	m *mpServers
}

// idleServer are the responses of a server whose prefetches complete at once, and which has no temporary copies.
func idleServer() []*mpRule {
	noTemporary := map[string]any{"storage_manager": map[string]any{"l1_manager": map[string]any{"temporary_count": 0}}}
	return []*mpRule{
		{"GET", regexp.MustCompile("^/status$"), []mpReply{{Status: 200, JSON: noTemporary}}},
		{"GET", regexp.MustCompile("^/cache/prefetches/"),
			[]mpReply{{Status: 200, JSON: map[string]any{"status": "completed", "found_keys": 4, "total_keys": 4}}}},
	}
}

func withMover(t *testing.T, f func(m *mover)) {
	withCluster(t, replicas{level: registry.NewestLevel}, 3, func(t *testing.T, c *replicas) {
		full := append(idleServer(),
			&mpRule{"POST", regexp.MustCompile("^/cache/prefetches$"), []mpReply{{Status: 503, Text: "no room"}}})
		ofB := idleServer()
		m := &mover{c, t, startServers(t, c.net,
			map[string]mpNode{"a": {Port: 8080}, "b": {Port: 8081, Rules: ofB}, "full": {Port: 8082, Rules: full}})}
		defer m.m.close()
		for i, id := range []string{"a", "b", "full"} {
			want(t, c.all[0].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":%d,"chunk_size":4}`, id, 8080+i)), 200, "")
		}
		m.stored("a", 1, 8)
		f(m)
	})
}

// stored reports that a server has the first tokens of the prompt in memory.
func (m *mover) stored(id string, seq int64, n int) {
	m.store(chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}, seq, sequence(n), 4, 2, 3)
}

// order asks a replica for a move, and returns its answer.
func (m *mover) order(r int, more string, status int) string {
	m.t.Helper()
	w := m.all[r].send(m.t, "POST", "/cache/moves",
		`{"source_instance_id":"a","model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7],`+more+`}`)
	if w.Code != status {
		m.t.Errorf("%s: %d %s, want %d", more, w.Code, w.Body, status)
	}
	return w.Body.String()
}

// is checks what all replicas say of a move.
func (m *mover) is(when, id, want string) {
	m.t.Helper()
	time.Sleep(3 * time.Second)
	for _, r := range m.all {
		if w := r.send(m.t, "GET", "/cache/moves/"+id, ""); w.Code != 200 || !strings.Contains(w.Body.String(), want) {
			m.t.Errorf("%s, %s says %d %s\nwant %s", when, r.id, w.Code, w.Body, want)
		}
	}
}

// deleted returns whom somebody has asked to delete since the last call.
func (m *mover) deleted() (all string) {
	for _, q := range m.m.take() {
		if q.Method == "DELETE" {
			all += q.Node + " "
		}
	}
	return all
}

// TestMoves: the source is emptied when the target has reported the whole prompt, and not before.
func TestMoves(t *testing.T) {
	withMover(t, func(m *mover) {
		const begun = `{"move_id":"1","source_instance_id":"a","target_instance_id":"b","requested":2,` +
			`"status":"submitted"}`
		for r := range 3 { // again, at each replica
			if got := m.order(r, `"target_instance_id":"b","event_id":"1"`, 200); got != begun {
				m.t.Errorf("%s, want %s", got, begun)
			}
		}
		m.is("at first", "1", `"status":"pending","phase":"load","requested":2,"loaded":0,"missing":4,"deleted":0,`+
			`"skipped":0,"error":""}`)
		m.stored("b", 1, 4)
		m.is("with a half", "1", `"status":"pending","phase":"load","requested":2,"loaded":2,"missing":2,`)
		if all := m.deleted(); all != "" {
			m.t.Errorf("too early: %s", all)
		}
		m.stored("b", 2, 8)
		m.is("in the end", "1", `"status":"completed","phase":"delete","requested":2,"loaded":4,"missing":0,`+
			`"deleted":2,"skipped":0,"error":""}`)
		if all := m.deleted(); all != "a " {
			m.t.Errorf("emptied: %s", all)
		}
		m.order(1, `"target_instance_id":"b","event_id":"2","keep_source":true`, 200)
		m.is("a copy of what is there", "2",
			`"status":"completed","phase":"load","requested":2,"loaded":4,"missing":0,"deleted":0,`)
		if all := m.deleted(); all != "" {
			m.t.Errorf("a copy has deleted: %s", all)
		}
	})
}

// TestMoves_Fail: whatever goes wrong, the source keeps its copy, and the move says why.
func TestMoves_Fail(t *testing.T) {
	withMover(t, func(m *mover) {
		m.order(0, `"target_instance_id":"b","event_id":"late","timeout_seconds":5`, 200)
		time.Sleep(5 * time.Second)
		m.is("late", "late", `"status":"failed","phase":"load","requested":2,"loaded":0,"missing":4,"deleted":0,`+
			`"skipped":0,"error":"timed out after 5 s, so 'a' keeps the prompt: 'b' has not reported all chunks"}`)

		m.order(0, `"target_instance_id":"b","event_id":"left"`, 200)
		want(m.t, m.all[0].send(t, "DELETE", "/instances/b", ""), 204, "")
		m.is("left", "left", `"status":"failed","phase":"load"`)
		want(m.t, m.all[0].send(t, "POST", "/instances",
			`{"instance_id":"b","ip":"127.0.0.1","http_port":8081,"chunk_size":4}`), 200, "")

		if all := m.deleted(); all != "" {
			m.t.Errorf("deleted: %s", all)
		}

		for more, refused := range map[string]struct {
			status int
			text   string
		}{
			`"target_instance_id":"a"`:                        {400, "are the same"},
			`"target_instance_id":"b","target_tier":"l2"`:     {400, "must be 'l1'"},
			`"target_instance_id":"nobody"`:                   {404, "'nobody'"},
			`"target_instance_id":"b","keep_sorce":true`:      {422, `["body","keep_sorce"]`},
			`"target_instance_id":"b","tokens_b64":"AAAAAA="`: {422, "exactly one"},
			`"target_instance_id":"full"`:                     {502, "no room"},
		} {
			if got := m.order(2, more, refused.status); !strings.Contains(got, refused.text) {
				m.t.Errorf("%s: %s, want %q", more, got, refused.text)
			}
		}
		want(m.t, m.all[0].send(t, "GET", "/cache/moves/nothing", ""), 404, "")
		want(m.t, m.all[2].send(t, "POST", "/cache/moves",
			`{"source_instance_id":"a","target_instance_id":"b","model_name":"m","token_ids":[1]}`), 200,
			`{"move_id":"","source_instance_id":"a","target_instance_id":"b","requested":0,"status":"noop"}`)
	})
}

func TestMoves_CompleteUnderNextLeader(t *testing.T) {
	withMover(t, func(m *mover) {
		m.order(1, `"target_instance_id":"b","event_id":"1"`, 200)
		leader, _ := m.places()
		if err := leader.node.Transfer(m.t.Context(), ""); err != nil {
			m.t.Fatal(err)
		}
		m.is("after the transfer", "1", `"status":"pending"`)
		m.restart()
		m.stored("b", 1, 8)
		m.is("after a restart of all replicas", "1", `"status":"completed","phase":"delete"`)
		m.says("in the list", "/events?kind=move", `"event_id":"1","kind":"move","status":"done"`)
		if all := m.deleted(); all != "a " {
			m.t.Errorf("got deletes at %q, want one at a", all)
		}
	})
}

func TestMoves_IDBelongsToOneOperation(t *testing.T) {
	withMover(t, func(m *mover) {
		const prompt = `"instance_id":"b","model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7]`
		for range 2 { // A retry of a rejected move is rejected again.
			if got := m.order(2, `"target_instance_id":"full","event_id":"1"`, 502); !strings.Contains(got, "no room") {
				m.t.Errorf("got %s, want the target's reason", got)
			}
		}
		m.order(0, `"target_instance_id":"b","event_id":"1"`, 409)
		want(m.t, m.all[1].send(m.t, "POST", "/cache/prefetches", `{"event_id":"1",`+prompt+`}`), 409, "")
		want(m.t, m.all[1].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 409, "")
		want(m.t, m.all[1].send(m.t, "POST", "/cache/prefetches", `{"event_id":"2",`+prompt+`}`), 200, "")
		m.order(0, `"target_instance_id":"b","event_id":"2"`, 409)
	})
}

// TestMoves_AtOnce: requests about one move that come together have one answer.
func TestMoves_AtOnce(t *testing.T) {
	withMover(t, func(m *mover) {
		answers := make(chan string)
		for r := range 6 {
			go func() { answers <- m.order(r%3, `"target_instance_id":"b","event_id":"1"`, 200) }()
		}
		began := time.Now()
		for range 6 {
			if got := <-answers; !strings.Contains(got, `"status":"submitted"`) {
				m.t.Error(got)
			}
		}
		if took := time.Since(began); took > 5*time.Second {
			m.t.Errorf("answered after %s", took)
		}
		prefetches := slices.DeleteFunc(m.m.take(), func(r nodeRequest) bool { return r.Method != "POST" })
		if len(prefetches) != 1 {
			m.t.Errorf("got %d prefetches, want 1", len(prefetches))
		}
	})
}
