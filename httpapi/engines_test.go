package httpapi

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestQuery tests that /query reports each engine's prefix in memory and on disk, in JSON and in MessagePack.
func TestQuery(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 600)
	body := func(tokens []int64, more string) string {
		list, err := json.Marshal(tokens)
		testutil.Must(t, err)
		return `{"model_name":"m","token_ids":` + string(list) + more + `}`
	}
	w := r.post("/query", body(prompt, ""))
	want(t, w, 404, `{"detail":"nothing is stored for the model \"m\"","code":"not_found","error":"nothing is stored `+
		`for the model \"m\""}`)

	keys := chain(t, "builtin@0", prompt)
	r.register("both", 0)
	r.admit("both", 0, "LocalCPUBackend", keys[:1]...)
	r.admit("both", 0, "LocalDiskBackend", keys...)
	r.register("half", 0) // one of its ranks lacks the second chunk in memory
	r.register("half", 1)
	r.admit("half", 0, "LocalCPUBackend", keys[:2]...)
	r.admit("half", 1, "LocalCPUBackend", keys[:1]...)
	r.admit("half", 1, "LocalDiskBackend", keys[1])
	r.register("remote", 0)
	r.admit("remote", 0, "RemoteBackend", keys[:1]...)

	const hits = `{"scores":{},"frequencies":[],"instances":{"both":{"longest_matched":600,"gpu":0,"dp":{"0":0},` +
		`"cpu":256,"disk":600},` +
		`"half":{"longest_matched":512,"gpu":0,"dp":{"0":0},"cpu":256,"disk":512},"remote":{"longest_matched":256,` +
		`"gpu":0,"dp":{"0":0},"cpu":0,"disk":256}}}`
	t.Run("JSON hit", func(t *testing.T) {
		w := r.post("/query", body(prompt, `,"cache_salt":"s"`))
		want(t, w, 200, hits)
		wantHeader(t, w, "X-Kvctrl-Index", "7")
		wantHeader(t, w, "Content-Type", "application/json")
	})
	t.Run("JSON miss", func(t *testing.T) {
		want(t, r.post("/query", body(prompt[1:], "")), 200, `{"scores":{},"frequencies":[],"instances":{}}`)
	})
	t.Run("JSON errors", func(t *testing.T) {
		wantResponse(t, r.post("/query?min_index=x", body(prompt, "")), 422)
		wantResponse(t, r.send("POST", "/query", body(prompt, ""), "Content-Type", "text/plain"), 422)
	})

	var packed []byte
	for _, id := range prompt {
		packed = binary.LittleEndian.AppendUint32(packed, uint32(id))
	}
	queryMsgpack := func(t *testing.T, request map[string]any, status int) (response map[string]any) {
		t.Helper()
		encoded, err := msgpack.Marshal(request)
		testutil.Must(t, err)
		w := r.send("POST", "/query", string(encoded), "Content-Type", "application/msgpack")
		wantResponse(t, w, status)
		wantHeader(t, w, "Content-Type", "application/msgpack")
		testutil.Must(t, msgpack.Unmarshal(w.Body.Bytes(), &response))
		return response
	}
	t.Run("MessagePack hit", func(t *testing.T) {
		got := queryMsgpack(t, map[string]any{"model": "m", "block_size": 16, "token_ids": packed}, 200)
		half := got["instances"].(map[string]any)["half"].(map[string]any)
		wantEqual[any](t, "cpu_local", half["cpu_local"], uint32(256))
		wantEqual[any](t, "disk", half["disk"], uint32(512))
	})
	t.Run("MessagePack errors", func(t *testing.T) {
		got := queryMsgpack(t, map[string]any{"model": "m"}, 400)
		wantEqual(t, "error", got["error"], "token_ids is required")
		wantEqual(t, "reason", got["reason"], "invalid_msgpack")
		const valid = "\x82\xa5model\xa1m\xa9token_ids\x90"
		wantResponse(t, r.send("POST", "/query?consistency=x", valid, "Content-Type", "application/msgpack"), 422)
	})

	found := (&Engines{r.state, r.s.opts.Finder}).Find(&routers.Query{Tokens: []uint32{0}}, nil)
	wantEqual(t, "matches of a one-token prompt", len(found), 0)
}

func TestQuery_ErrorTruncatesLongModelName(t *testing.T) {
	r := newRig(t)
	name := strings.Repeat("\x7f", 1<<16)
	for typ, body := range map[string]string{
		"application/json":    `{"token_ids":[1],"model_name":"` + name + `"}`,
		"application/msgpack": "\x82\xa9token_ids\x90\xa5model\xdb\x00\x01\x00\x00" + name,
	} {
		t.Run(typ, func(t *testing.T) {
			w := r.send("POST", "/query", body, "Content-Type", typ)
			wantResponse(t, w, 404)
			wantAtMost(t, "response size", w.Body.Len(), 4096)
		})
	}
}

func TestQuery_RejectionDoesNotWaitForTheBody(t *testing.T) {
	r := newTwins(t).quick
	r.s.Bodies.Add(r.s.MaxBodies)
	for _, typ := range []string{"application/json", "application/msgpack"} {
		t.Run(typ, func(t *testing.T) {
			conn := dialTCP(t, r)
			fmt.Fprintf(conn, "POST /query HTTP/1.1\r\nHost: x\r\nContent-Type: %s\r\nContent-Length: 60000\r\n\r\n%s",
				typ, strings.Repeat("a", 10_000))
			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			wantHTTPResponse(t, resp, err, 503)
			wantEqual(t, "closes the connection", resp.Close, true)
			wantEqual(t, "content type", resp.Header.Get("Content-Type"), typ)
		})
	}
	r.s.Bodies.Add(-r.s.MaxBodies)
}
