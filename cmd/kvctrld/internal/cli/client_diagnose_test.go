package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// sampleDiagnosis is a response of the controller's POST /diagnose.
const sampleDiagnosis = `{"tokens":600,"profiles":[
 {"profile":"builtin@0","chunk_size":256,"full_chunks":2,"hit_chunks":1,"tried":true,"in_use":true,
 "instances":[{"instance_id":"a","location":"LocalCPUBackend","tokens":256,"suspect":true,"lossy":false},
 {"instance_id":"b","location":"L","tokens":256,"suspect":false,"lossy":true}]},
 {"profile":"builtin@seed=0","chunk_size":256,"full_chunks":2,"hit_chunks":0,"tried":true,"in_use":false,
 "instances":[]},
 {"profile":"sha256@seed=0","chunk_size":64,"full_chunks":9,"hit_chunks":9,"tried":false,"in_use":false,
 "instances":[{"instance_id":"c","location":"L","tokens":576,"suspect":false,"lossy":false}]}],
 "holders":[{"instance_id":"a","worker_id":1,"location":"LocalCPUBackend","profile":"builtin@0","chunk_size":256,
 "chunks":2,"prefix_chunks":1,"first_chunk":0}],
 "reasons":[{"code":"hit","detail":"instance \"a\" holds it","advice":"Nothing to do."},{"code":"prefix_only",
 "detail":"the rest is not held","advice":"Look there."}]}`

func TestDiagnose_PrintsCausesProfilesAndHolders(t *testing.T) {
	r := startFakeReplica(t, 200, map[string]string{"/diagnose": sampleDiagnosis})
	code, stdout, stderr := kvctrld("diagnose", "--tokens", "0..2", "--instance", "a", "--consistency", "linearizable",
		"--addr", r.URL)
	if code != 0 {
		t.Fatalf("got exit code %d and stderr %q, want 0", code, stderr)
	}
	if want := `POST /diagnose?consistency=linearizable {"instance_id":"a","tokens":[0,1,2]}`; r.requests[0] != want {
		t.Errorf("got request %q, want %q", r.requests[0], want)
	}
	const want = `1. hit: instance "a" holds it
   Nothing to do.
2. prefix_only: the rest is not held
   Look there.

PROFILE        CHUNK SIZE  FOUND          LOOKUPS    INSTANCE  LOCATION         TOKENS  NOTE
builtin@0      256         1 of 2 chunks  in use     a         LocalCPUBackend  256     suspect
builtin@0      256         1 of 2 chunks  in use     b         L                256     events lost
sha256@seed=0  64          9 of 9 chunks  not tried  c         L                576     
other hash profiles with no match for the 600 tokens: 1

INSTANCE  WORKER  LOCATION         PROFILE    CHUNK SIZE  PREFIX CHUNKS  ALL CHUNKS  FIRST CHUNK
a         1       LocalCPUBackend  builtin@0  256         1              2           1
`
	if stdout != want {
		t.Errorf("got\n%s\nwant\n%s", stdout, want)
	}
	if code, stdout, _ := kvctrld("diagnose", "--tokens", "1", "--json", "--addr", r.URL); code != 0 ||
		stdout != sampleDiagnosis+"\n" {
		t.Errorf("--json: got exit code %d and %s, want 0 and the unchanged response", code, stdout)
	}
}

func TestDiagnose_OmitsEmptyTables(t *testing.T) {
	r := startFakeReplica(t, 200, map[string]string{"/diagnose": `{"tokens":1,"profiles":[{"profile":"builtin@0",` +
		`"chunk_size":256,"in_use":true,"instances":[]}],"holders":[],"reasons":[{"code":"short_prompt","detail":"d",` +
		`"advice":"a"}]}`})
	code, stdout, stderr := kvctrld("diagnose", "--tokens", "1", "--addr", r.URL)
	if code != 0 || strings.Contains(stdout, "WORKER") ||
		!strings.Contains(stdout, "builtin@0  256         0 of 0 chunks  in use") {
		t.Errorf("got exit code %d and %s%s, want 0 and only the table of profiles", code, stdout, stderr)
	}
}

func TestLookup_PrintsTheCauseOfAMiss(t *testing.T) {
	r := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"layout_info":{},"miss":"short_prompt"}`)
	}))
	defer r.Close()
	_, stdout, _ := kvctrld("lookup", "--tokens", "1", "--addr", r.URL)
	if !strings.Contains(stdout, "short_prompt") || !strings.Contains(stdout, "kvctrld diagnose") {
		t.Errorf("got %q, want the cause of the miss and a pointer to kvctrld diagnose", stdout)
	}
}
