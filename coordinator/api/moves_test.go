package api

import (
	"fmt"
	"regexp"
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

func withMover(t *testing.T, f func(m *mover), ofB ...*mpRule) {
	withCluster(t, replicas{level: registry.NewestLevel}, 3, func(t *testing.T, c *replicas) {
		full := []*mpRule{{"POST", regexp.MustCompile("^/cache/prefetches$"),
			[]mpReply{{Status: 503, Text: "no room"}}}}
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
	time.Sleep(2 * time.Second)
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
			`"skipped":0,"error":"'b' did not report all of it within 5s, so 'a' keeps it"}`)

		m.order(0, `"target_instance_id":"b","event_id":"left"`, 200)
		want(m.t, m.all[0].send(t, "DELETE", "/instances/b", ""), 204, "")
		m.is("left", "left", `"status":"failed","phase":"load"`)
		want(m.t, m.all[0].send(t, "POST", "/instances",
			`{"instance_id":"b","ip":"127.0.0.1","http_port":8081,"chunk_size":4}`), 200, "")

		m.order(1, `"target_instance_id":"b","event_id":"deposed"`, 200)
		leader, _ := m.places()
		if err := leader.node.Transfer(m.t.Context(), ""); err != nil {
			m.t.Fatal(err)
		}
		m.stored("b", 1, 8)
		m.is("its leader is lost", "deposed", `"status":"failed","phase":"load"`)
		if all := m.deleted(); all != "" {
			m.t.Errorf("deleted: %s", all)
		}

		for more, refused := range map[string]struct {
			status int
			text   string
		}{
			`"target_instance_id":"a"`:                        {400, "are the same"},
			`"target_instance_id":"b","target_tier":"l2"`:     {400, "'l1' only"},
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

// TestMoves_Opposite: two moves of one prompt in opposite directions leave one copy at least, and so does one to a
// server that has died and is still listed with what it had.
func TestMoves_Opposite(t *testing.T) {
	withMover(t, func(m *mover) {
		m.stored("b", 1, 8)
		m.order(0, `"target_instance_id":"b","event_id":"1"`, 200)
		w := m.all[1].send(m.t, "POST", "/cache/moves", `{"source_instance_id":"b","target_instance_id":"a",`+
			`"model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7],"event_id":"2","timeout_seconds":9}`)
		want(m.t, w, 200, "")
		m.is("the first", "1", `"status":"completed","phase":"delete"`)
		time.Sleep(10 * time.Second)
		m.is("the second", "2", `"status":"failed","phase":"load"`)
		if all := m.deleted(); all != "a " {
			m.t.Errorf("deleted: %s", all)
		}
		m.stored("full", 1, 8)
		for range 2 { // again, it is refused again
			if got := m.order(2, `"target_instance_id":"full","event_id":"3"`, 502); !strings.Contains(got, "no room") {
				m.t.Error(got)
			}
		}
		want(m.t, m.all[0].send(m.t, "POST", "/instances",
			`{"instance_id":"b","ip":"127.0.0.1","http_port":8081,"chunk_size":4}`), 200, "")
		m.order(0, `"target_instance_id":"b","event_id":"4","timeout_seconds":5`, 200)
		time.Sleep(20 * time.Second)
		m.is("to one that has restarted and reported nothing", "4", `"status":"failed","phase":"load"`)
		if all := m.deleted(); all != "" {
			m.t.Errorf("deleted: %s", all)
		}
	})
}

// TestMoves_AfterDelete: a target that was told to delete the prompt is not taken at its word for what it had reported.
func TestMoves_AfterDelete(t *testing.T) {
	withMover(t, func(m *mover) {
		m.stored("b", 1, 8)
		w := m.all[0].send(m.t, "POST", "/cache/delete",
			`{"instance_id":"b","tier":"l1","model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7]}`)
		want(m.t, w, 200, "")
		m.order(1, `"target_instance_id":"b","event_id":"1","timeout_seconds":9`, 200)
		m.is("while nobody knows whether b has it", "1", `"status":"pending","phase":"load"`)
		if all := m.deleted(); all != "b " {
			m.t.Errorf("deleted: %s", all)
		}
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
		if n := len(m.m.take()); n != 1 {
			m.t.Errorf("asked %d times", n)
		}
	})
}
