package main

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestDrainAndWarm_PrintVerdictAndExitCode(t *testing.T) {
	const begun = `{"event_id":"e"}`
	ended := func(more string) string {
		return `{"event_id":"e","kind":"drain","source":{"instance_id":"a/b"},"created_us":1000000,` +
			`"finished_us":3000000,` + more + `}`
	}
	for _, tt := range []struct {
		name  string
		args  string
		event string // in the end
		fleet string
		asked string
		code  int
		out   string
		errs  string
	}{
		{name: "drain", args: "drain a/b --max-rate 1.5GB/s --max-requests 2 --window 90m",
			event: ended(`"status":"done","copied_bytes":3221225472,"left_bytes":0,"unsaved":[]`),
			asked: `"max_bytes_per_second":1500000000,"max_requests":2,"window_seconds":5400}`,
			out:   "copied 3.0 GiB from a/b in 2s; 0 B not copied\ndrain succeeded: a/b can be stopped."},
		{name: "partly saved", args: "drain a/b --min-saved 0.5", event: ended(`"status":"done","copied_bytes":3072,` +
			`"saved_fraction":0.99999,"index_incomplete":true,"unsaved":[{"reason":"no_tokens","bytes":1024},` +
			`{"reason":"new","bytes":1}]`),
			asked: `"min_saved":0.5}`,
			out: "1.0 KiB not copied; 99.9% of its unique bytes are saved\n  1.0 KiB: " +
				unsavedExplanations["no_tokens"] + "\n  1 B: new\nwarning: the index of a/b is incomplete"},
		{name: "below the minimum", args: "drain a/b --min-saved 0.5",
			event: ended(`"status":"failed","copied_bytes":1,"left_bytes":3,"saved_fraction":0.25,` +
				`"failure_reason":"below_min_saved","error":"too little"`),
			code: 1, out: "25% of its unique bytes are saved\n", errs: "drain of a/b failed: too little"},
		{name: "invalid minimum", args: "drain a/b --min-saved 90", code: 2, errs: "from 0 to 1"},
		{name: "nothing to copy", args: "drain a/b",
			event: ended(`"status":"done","copied_bytes":0,"left_bytes":0,"unsaved":[]`),
			out:   "nothing to copy: a/b has no recently used chunks that exist only there\n"},
		{name: "partial in release 0.3.0", args: "drain a/b",
			event: ended(`"status":"partial","copied_bytes":1,"left_bytes":2048,"unsaved":[]`),
			out:   "2.0 KiB not copied\n  2.0 KiB: stored while the drain was finishing"},
		{name: "nothing copied", args: "drain a/b", event: ended(`"status":"failed","copied_bytes":0,"left_bytes":0,` +
			`"unsaved":[{"reason":"no_other_server","keys":3,"bytes":1024}]`),
			fleet: `{"instance_id":"a/b","draining":true,"drain_failed":true,"event_id":"e"}`, code: 1,
			out:  "copied 0 B from a/b in 2s; 1.0 KiB not copied\n  1.0 KiB: no eligible MP server",
			errs: "nothing could be copied"},
		{name: "cancelled", args: "drain a/b",
			event: ended(`"status":"partial","copied_bytes":1,"left_bytes":9,"unsaved":[],"error":"stopped"`), code: 1,
			out: "copied 1 B from a/b in 2s; 9 B not copied\n", errs: "it was cancelled"},
		{name: "failed", args: "warm a/b",
			event: ended(`"status":"failed","copied_bytes":0,"left_bytes":9,"unsaved":[],"error":"'a/b' has left or ` +
				`restarted"`), code: 1, errs: "warm-up of a/b failed: 'a/b' has left or restarted"},
		{name: "restarted without a leader", args: "drain a/b", event: ended(`"status":"interrupted"`),
			fleet: `{"instance_id":"a/b"}`, code: 1, errs: "the server has left or restarted"},
		{name: "mistyped", args: "drain b", code: 2, errs: "404"},
		{name: "warm", args: "warm a/b", event: ended(`"status":"done","copied_bytes":999,"left_bytes":0,"unsaved":[]`),
			asked: "POST /instances/a%2Fb/warm", out: "copied 999 B to a/b in 2s; 0 B not copied\n"},
		{name: "json", args: "drain a/b --json", event: ended(`"status":"done","copied_bytes":7`),
			out: `"copied_bytes":7}` + "\n"},
		{name: "without waiting", args: "drain a/b --wait=false",
			out: "drain started (event e); run kvctrld events e to see its progress\n"},
		{name: "cancel a drain", args: "drain a/b --stop", asked: "DELETE /instances/a%2Fb/drain",
			out: "drain cancelled: a/b is back in normal service\n"},
		{name: "cancel a warm-up", args: "warm a/b --stop", asked: "DELETE /instances/a%2Fb/warm",
			out: "warm-up of a/b cancelled\n"},
		{name: "no size", args: "drain a/b --max-rate fast", code: 2,
			errs: `--max-rate is "fast", want a size such as 500MB or 2GiB`},
		{name: "no requests", args: "drain a/b --max-requests 0", code: 2, errs: "--max-requests must be at least 1"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			answers := map[string]string{"GET /events/e": tt.event, "GET /events": `{"events":[]}`,
				"GET /instances": `{"instances":[` + tt.fleet + `]}`}
			for _, verb := range []string{"drain", "warm"} {
				answers["POST /instances/a/b/"+verb], answers["DELETE /instances/a/b/"+
					verb] = begun, `{"status":"stopped"}`
			}
			url, asked := startCoordinator(t, answers)
			code, out, errs := kvctrld(append(strings.Fields(tt.args), "--addr", url)...)
			if code != tt.code || !strings.Contains(out, tt.out) || !strings.Contains(errs, tt.errs) ||
				!strings.Contains(asked(), tt.asked) {
				t.Errorf("exit %d\n%s%sasked %s\nwant %d\n%s%s, asked %s", code, out, errs, asked(), tt.code, tt.out,
					tt.errs, tt.asked)
			}
		})
	}
}

// startScript answers requests from a table by method and path: with one after the other, of which the last one stays,
// and with 503 for "".
func startScript(t *testing.T, answers map[string][]string) (url string) {
	var mu sync.Mutex
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		if r.URL.Path == "/admin/status" {
			_, _ = io.WriteString(w, `{"leader":{"node_id":"n1"},"plane":"mp_servers"}`)
			return
		}
		all := answers[r.Method+" "+r.URL.Path]
		if len(all) > 1 {
			answers[r.Method+" "+r.URL.Path] = all[1:]
		}
		if len(all) == 0 || all[0] == "" {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		_, _ = io.WriteString(w, all[0])
	}))
	t.Cleanup(s.Close)
	return s.URL
}

// TestCopying_GoesOn: a script can tell from the exit code that the server must not stop yet, and a log says how far it
// is.
func TestCopying_GoesOn(t *testing.T) {
	defer func(each time.Duration) { progressLogInterval = each }(progressLogInterval)
	progressLogInterval = 0
	const running = `{"event_id":"1","kind":"drain","status":"running","copied_bytes":1048576,"left_bytes":3145728}`
	url := startScript(t,
		map[string][]string{"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": {running}})
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	log, stderr := io.Pipe()
	code := make(chan int, 1)
	go func() {
		code <- runWith(ctx, []string{"drain", "a", "--addr", url}, io.Discard, stderr)
		stderr.Close()
	}()
	said := ""
	for lines := bufio.NewScanner(log); lines.Scan(); said += lines.Text() + "\n" {
		if strings.HasPrefix(lines.Text(), "kvctrld: 1.0 MiB copied, 3.0 MiB left, ") {
			stop()
		}
	}
	if got := <-code; got != 130 || !strings.Contains(said, "the drain continues") {
		t.Errorf("interrupted: exit %d\n%s", got, said)
	}

	url = startScript(t,
		map[string][]string{"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": {running, ""}})
	if got, _, said := kvctrld("drain", "a", "--addr", url, "--timeout", "2s"); got != 2 ||
		!strings.Contains(said, "kvctrld") {
		t.Errorf("without answers: exit %d\n%s", got, said)
	}
}

func TestBytesOf(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "1_000": 1000, "500MB": 500e6, "500 m": 500e6, "2GiB": 2 << 30, "2gi": 2 << 30, "1.5k/s": 1500,
		"1TB": 1e12, "7B": 7, "1000/s": 1000,
	} {
		if got, ok := bytesOf(text); !ok || got != want {
			t.Errorf("%q is %d, %v; want %d", text, got, ok, want)
		}
	}
	for _, text := range []string{"", "MB", "-1", "1.5", "1.5B", "1XB", "1MMB", "1e30", "inf", "nan", "1/s/s"} {
		if got, ok := bytesOf(text); ok {
			t.Errorf("%q is %d", text, got)
		}
	}
	for n, want := range map[int64]string{
		0: "0 B", 999: "999 B", 1000: "1.0 KiB", 1 << 20: "1.0 MiB", 15 << 20: "15 MiB", 1 << 40: "1.0 TiB",
	} {
		if got := sizeText(n); got != want {
			t.Errorf("%d is %q, want %q", n, got, want)
		}
	}
}
