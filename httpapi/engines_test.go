package httpapi

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/routers"
)

// TestQuery: engines are found with what they have in memory and on disk, by routers of both kinds.
func TestQuery(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 600)
	body := func(tokens []int64, more string) string {
		list, err := json.Marshal(tokens)
		if err != nil {
			t.Fatal(err)
		}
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

	const answer = `{"scores":{},"frequencies":[],"instances":{"both":{"longest_matched":600,"gpu":0,"dp":{"0":0},` +
		`"cpu":256,"disk":600},` +
		`"half":{"longest_matched":512,"gpu":0,"dp":{"0":0},"cpu":256,"disk":512},"remote":{"longest_matched":256,` +
		`"gpu":0,"dp":{"0":0},"cpu":0,"disk":256}}}`
	w = r.post("/query", body(prompt, `,"cache_salt":"s"`))
	if want(t, w, 200, answer); w.Header().Get("X-Kvctrl-Index") != "7" ||
		w.Header().Get("Content-Type") != "application/json" {
		t.Errorf("%v", w.Header())
	}
	want(t, r.post("/query", body(prompt[1:], "")), 200, `{"scores":{},"frequencies":[],"instances":{}}`)
	want(t, r.post("/query?min_index=x", body(prompt, "")), 422, "")
	want(t, r.send("POST", "/query", body(prompt, ""), "Content-Type", "text/plain"), 422, "")

	var packed []byte
	for _, id := range prompt {
		packed = binary.LittleEndian.AppendUint32(packed, uint32(id))
	}
	ask := func(target string, question map[string]any, status int) (answer map[string]any) {
		t.Helper()
		b, err := msgpack.Marshal(question)
		if err != nil {
			t.Fatal(err)
		}
		w := r.send("POST", target, string(b), "Content-Type", "application/msgpack")
		if want(t, w, status, ""); w.Header().Get("Content-Type") != "application/msgpack" {
			t.Errorf("%v", w.Header())
		}
		if err := msgpack.Unmarshal(w.Body.Bytes(), &answer); err != nil {
			t.Fatal(err)
		}
		return answer
	}
	got := ask("/query", map[string]any{"model": "m", "block_size": 16, "token_ids": packed}, 200)
	half := got["instances"].(map[string]any)["half"].(map[string]any)
	if half["cpu_local"] != uint32(256) || half["disk"] != uint32(512) {
		t.Errorf("%v", got)
	}
	if got := ask("/query", map[string]any{"model": "m"}, 400); got["error"] != "token_ids is required" ||
		got["reason"] != "invalid_msgpack" {
		t.Errorf("%v", got)
	}

	w = r.send("POST", "/query?consistency=odd", "\x82\xa5model\xa1m\xa9token_ids\x90", "Content-Type",
		"application/msgpack")
	want(t, w, 422, "")

	found := (&Engines{r.state, r.s.opts.Finder}).Find(&routers.Query{Tokens: []uint32{0}}, nil)
	if len(found) != 0 {
		t.Errorf("%v", found)
	}
}

// TestQuery_LongNames: an answer does not repeat a name of any length.
func TestQuery_LongNames(t *testing.T) {
	r := newRig(t)
	name := strings.Repeat("\x7f", 1<<16)
	for typ, body := range map[string]string{
		"application/json":    `{"token_ids":[1],"model_name":"` + name + `"}`,
		"application/msgpack": "\x82\xa9token_ids\x90\xa5model\xdb\x00\x01\x00\x00" + name,
	} {
		w := r.send("POST", "/query", body, "Content-Type", typ)
		if want(t, w, 404, ""); w.Body.Len() > 4096 {
			t.Errorf("%s: %d bytes", typ, w.Body.Len())
		}
	}
}

// TestQuery_RefusedBeforeItsEnd: a client that is refused while its body arrives hears of it at once.
func TestQuery_RefusedBeforeItsEnd(t *testing.T) {
	r := newTwins(t).quick
	r.s.Bodies.Add(r.s.MaxBodies)
	for _, typ := range []string{"application/json", "application/msgpack"} {
		conn, err := net.Dial("tcp", r.s.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(time.Minute))
		fmt.Fprintf(conn, "POST /query HTTP/1.1\r\nHost: x\r\nContent-Type: %s\r\nContent-Length: 60000\r\n\r\n%s", typ,
			strings.Repeat("a", 10_000))
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil || resp.StatusCode != 503 || !resp.Close || resp.Header.Get("Content-Type") != typ {
			t.Errorf("%s: %+v %v", typ, resp, err)
		}
	}
	r.s.Bodies.Add(-r.s.MaxBodies)
}
