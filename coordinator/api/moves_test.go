package api

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// moveFixture is a three-node cluster with the mock MP servers a, b and full. Server a has a prompt of two chunks in
// L1. Server full rejects every prefetch.
type moveFixture struct {
	*replicas
	t     *testing.T
	mocks *mpServers
}

// idleServerRules returns the rules of a mock server whose prefetches complete immediately and that has no temporary
// copies.
func idleServerRules() []*mpRule {
	noTemporary := map[string]any{"storage_manager": map[string]any{"l1_manager": map[string]any{"temporary_count": 0}}}
	return []*mpRule{
		{"GET", regexp.MustCompile("^/status$"), []mpReply{{Status: 200, JSON: noTemporary}}},
		{"GET", regexp.MustCompile("^/cache/prefetches/"),
			[]mpReply{{Status: 200, JSON: map[string]any{"status": "completed", "found_keys": 4, "total_keys": 4}}}},
	}
}

func withMoveFixture(t *testing.T, f func(m *moveFixture)) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		full := append(idleServerRules(),
			&mpRule{"POST", regexp.MustCompile("^/cache/prefetches$"),
				[]mpReply{{Status: 503, JSON: map[string]any{"detail": "no room"}}}})
		rulesOfB := idleServerRules()
		m := &moveFixture{c, t, startServers(t, c.net,
			map[string]mpNode{"a": {Port: 8080}, "b": {Port: 8081, Rules: rulesOfB},
				"full": {Port: 8082, Rules: full}})}
		defer m.mocks.close()
		for i, id := range []string{"a", "b", "full"} {
			want(t, c.all[0].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":%d,"chunk_size":4}`, id, 8080+i)), 200, "")
		}
		m.storePrefix("a", 1, 8)
		f(m)
	})
}

// storePrefix reports that server id has the first n tokens of the prompt in L1.
func (m *moveFixture) storePrefix(id string, seq int64, n int) {
	m.store(l1Holder(id), seq, sequence(n), storeLayout{chunkSize: 4, worldSize: 2, rankMask: 0b11})
}

// requestMove asks replica r to move the prompt from server a, checks the status, and returns the response body.
func (m *moveFixture) requestMove(r int, fields string, status int) string {
	m.t.Helper()
	w := m.all[r].send(m.t, "POST", "/cache/moves",
		`{"source_instance_id":"a","model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7],`+fields+`}`)
	if w.Code != status {
		m.t.Errorf("%s: got %d %s, want %d", fields, w.Code, w.Body, status)
	}
	return w.Body.String()
}

// wantMove waits 3 s of virtual time, and then checks that the state of a move contains want at every replica.
func (m *moveFixture) wantMove(when, id, want string) {
	m.t.Helper()
	time.Sleep(3 * time.Second)
	for _, r := range m.all {
		if w := r.send(m.t, "GET", "/cache/moves/"+id, ""); w.Code != 200 || !strings.Contains(w.Body.String(), want) {
			m.t.Errorf("%s: replica %s: got %d %s\nwant %s", when, r.id, w.Code, w.Body, want)
		}
	}
}

// takeDeletes returns the names of the servers that received a DELETE request since the last call.
func (m *moveFixture) takeDeletes() (all string) {
	for _, q := range m.mocks.takeRequests() {
		if q.Method == "DELETE" {
			all += q.Node + " "
		}
	}
	return all
}

func TestMoves_DeleteSourceOnlyAfterTargetReportsWholePrompt(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		const submitted = `{"move_id":"1","source_instance_id":"a","target_instance_id":"b","requested":2,` +
			`"status":"submitted"}`
		for r, want := range []string{submitted, asReplay(submitted, "1"), asReplay(submitted, "1")} {
			if got := m.requestMove(r, `"target_instance_id":"b","event_id":"1"`, 200); got != want {
				m.t.Errorf("got %s, want %s", got, want)
			}
		}
		m.wantMove("at first", "1",
			`"status":"pending","phase":"load","requested":2,"loaded":0,"missing":4,"deleted":0,`+
				`"skipped":0,"error":""}`)
		m.storePrefix("b", 1, 4)
		m.wantMove("with half of the prompt loaded", "1",
			`"status":"pending","phase":"load","requested":2,"loaded":2,"missing":2,`)
		if all := m.takeDeletes(); all != "" {
			m.t.Errorf("got deletes at %q before the target has the whole prompt, want none", all)
		}
		m.storePrefix("b", 2, 8)
		m.wantMove("in the end", "1", `"status":"completed","phase":"delete","requested":2,"loaded":4,"missing":0,`+
			`"deleted":2,"skipped":0,"error":""}`)
		if all := m.takeDeletes(); all != "a " {
			m.t.Errorf("got deletes at %q, want one at a", all)
		}
		m.requestMove(1, `"target_instance_id":"b","event_id":"2","keep_source":true`, 200)
		time.Sleep(time.Second)
		m.storePrefix("b", 3, 8) // A real server reports the prefetch as an access.
		m.wantMove("keep_source with a target that has the prompt", "2",
			`"status":"completed","phase":"load","requested":2,"loaded":4,"missing":0,"deleted":0,`)
		if all := m.takeDeletes(); all != "" {
			m.t.Errorf("got deletes at %q with keep_source, want none", all)
		}
	})
}

func TestMoves_FailureKeepsSourceAndReportsReason(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		m.requestMove(0, `"target_instance_id":"b","event_id":"late","timeout_seconds":5`, 200)
		time.Sleep(5 * time.Second)
		m.wantMove("late", "late", `"status":"failed","phase":"load","requested":2,"loaded":0,"missing":4,"deleted":0,`+
			`"skipped":0,"error":"timed out after 5 s, so 'a' keeps the prompt: 'b' has not reported all chunks"}`)

		m.requestMove(0, `"target_instance_id":"b","event_id":"left"`, 200)
		want(m.t, m.all[0].send(t, "DELETE", "/instances/b", ""), 204, "")
		m.wantMove("left", "left", `"status":"failed","phase":"load"`)
		want(m.t, m.all[0].send(t, "POST", "/instances",
			`{"instance_id":"b","ip":"127.0.0.1","http_port":8081,"chunk_size":4}`), 200, "")

		if all := m.takeDeletes(); all != "" {
			m.t.Errorf("got deletes at %q after failed moves, want none", all)
		}

		for fields, rejected := range map[string]struct {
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
			if got := m.requestMove(2, fields, rejected.status); !strings.Contains(got, rejected.text) {
				m.t.Errorf("%s: got %s, want %q", fields, got, rejected.text)
			}
		}
		want(m.t, m.all[0].send(t, "GET", "/cache/moves/nothing", ""), 404, "")
		want(m.t, m.all[2].send(t, "POST", "/cache/moves",
			`{"source_instance_id":"a","target_instance_id":"b","model_name":"m","token_ids":[1]}`), 200,
			`{"move_id":"","source_instance_id":"a","target_instance_id":"b","requested":0,"status":"noop"}`)
	})
}

func TestMoves_CompleteUnderNextLeader(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		m.requestMove(1, `"target_instance_id":"b","event_id":"1"`, 200)
		leader, _ := m.leaderAndFollowers()
		if err := leader.node.Transfer(m.t.Context(), ""); err != nil {
			m.t.Fatal(err)
		}
		m.wantMove("after the transfer", "1", `"status":"pending"`)
		m.restart()
		m.storePrefix("b", 1, 8)
		m.wantMove("after a restart of all replicas", "1", `"status":"completed","phase":"delete"`)
		m.wantBodyOnAll("in the list", "/events?kind=move", `"event_id":"1","kind":"move","status":"done"`)
		if all := m.takeDeletes(); all != "a " {
			m.t.Errorf("got deletes at %q, want one at a", all)
		}
	})
}

func TestMoves_IDBelongsToOneOperation(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		const prompt = `"instance_id":"b","model_name":"m","world_size":2,"token_ids":[0,1,2,3,4,5,6,7]`
		for range 2 { // A retry of a rejected move is rejected again.
			if got := m.requestMove(2, `"target_instance_id":"full","event_id":"1"`, 502); !strings.Contains(got,
				"no room") {
				m.t.Errorf("got %s, want the target's reason", got)
			}
		}
		m.requestMove(0, `"target_instance_id":"b","event_id":"1"`, 409)
		want(m.t, m.all[1].send(m.t, "POST", "/cache/prefetches", `{"event_id":"1",`+prompt+`}`), 409, "")
		want(m.t, m.all[1].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 409, "")
		want(m.t, m.all[1].send(m.t, "POST", "/cache/prefetches", `{"event_id":"2",`+prompt+`}`), 200, "")
		m.requestMove(0, `"target_instance_id":"b","event_id":"2"`, 409)
	})
}

func TestMoves_ConcurrentRequestsWithOneIDSendOnePrefetch(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		responses := make(chan string)
		for r := range 6 {
			go func() { responses <- m.requestMove(r%3, `"target_instance_id":"b","event_id":"1"`, 200) }()
		}
		start := time.Now()
		for range 6 {
			if got := <-responses; !strings.Contains(got, `"status":"submitted"`) {
				m.t.Errorf("got %s, want the status submitted", got)
			}
		}
		if took := time.Since(start); took > 5*time.Second {
			m.t.Errorf("got all responses after %s, want at most 5s", took)
		}
		prefetches := slices.DeleteFunc(m.mocks.takeRequests(), func(r nodeRequest) bool { return r.Method != "POST" })
		if len(prefetches) != 1 {
			m.t.Errorf("got %d prefetches, want 1", len(prefetches))
		}
	})
}
