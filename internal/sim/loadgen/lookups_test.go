package loadgen

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// serve starts a fake controller that reports a hit of the given number of tokens on instance "i" for every lookup.
// The only exception is lookup number nth, counting from 1, which is passed to handleNth.
func serve(t *testing.T, tokens int, nth int64, handleNth http.HandlerFunc) (url string) {
	var asked atomic.Int64
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if n := asked.Add(1); n == nth {
			handleNth(w, r)
			return
		}
		fmt.Fprintf(w, `{"event_id":"Lookup%d","layout_info":{"i":["LocalCPUBackend",%d]}}`, asked.Load(), tokens)
	}))
	t.Cleanup(s.Close)
	return s.URL
}

// TestLookups_OpenLoop checks that one slow answer adds to the latency of all lookups that
// were due meanwhile, including those that could not even be sent.
func TestLookups_OpenLoop(t *testing.T) {
	const stall = 300 * time.Millisecond
	url := serve(t, 512, 20, func(w http.ResponseWriter, r *http.Request) {
		<-time.After(stall)
		fmt.Fprint(w, `{"event_id":"late","layout_info":{"i":["LocalCPUBackend",512]}}`)
	})
	l := Lookups{URLs: []string{url}, Connections: 1, Rate: 200, Duration: time.Second}
	prompts := NewPrompts(1, 2, 512)
	if err := l.Learn(t.Context(), prompts, "i", time.Minute); err != nil {
		t.Fatal(err)
	}
	stats, err := l.Run(t.Context(), prompts)
	if err != nil {
		t.Fatal(err)
	}
	// 60 of the 200 lookups are due during the stall. Half of those, 15% of all, wait for at least half of it.
	count, p85 := stats.Latencies.Count(), stats.Latencies.Percentile(85)
	if count != 200 || p85 < stall/2-10*time.Millisecond {
		t.Errorf("got %d lookups with a p85 of %s, want 200 and at least %s", count, p85, stall/2)
	}
}

// TestLookups_ClosedLoop checks that a wrong answer ends the load with an explanation.
func TestLookups_ClosedLoop(t *testing.T) {
	for _, fault := range []string{
		`{"event_id":"x","layout_info":{}}`, `{"event_id":"x","layout_info":{"i":["LocalCPUBackend",256]}}`,
	} {
		url := serve(t, 512, 50, func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, fault) })
		l := Lookups{URLs: []string{url}, Connections: 2, Duration: 10 * time.Second}
		prompts := NewPrompts(1, 2, 512)
		if err := l.Learn(t.Context(), prompts, "i", time.Minute); err != nil {
			t.Fatal(err)
		}
		if _, err := l.Run(t.Context(), prompts); err == nil || !strings.Contains(err.Error(), fault) {
			t.Errorf("Run() = %v, want an error that quotes the response %s", err, fault)
		}
	}
}

// TestLookups_Learn checks that prompts that are not found completely are not measured.
func TestLookups_Learn(t *testing.T) {
	l := Lookups{URLs: []string{serve(t, 256, 0, nil)}}
	for instance, want := range map[string]string{
		"i": "did not find all", "other": "did not find all", "": "never stored",
	} {
		err := l.Learn(t.Context(), NewPrompts(1, 1, 512), instance, 1100*time.Millisecond)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Learn() for instance %q = %v, want %q in the error", instance, err, want)
		}
	}
}

// TestLookups_Token checks that replicas which ask for a token receive it.
func TestLookups_Token(t *testing.T) {
	var header string
	url := serve(t, 512, 1, func(w http.ResponseWriter, r *http.Request) {
		header = r.Header.Get("Authorization")
		fmt.Fprint(w, `{"event_id":"x","layout_info":{"i":["LocalCPUBackend",512]}}`)
	})
	l := Lookups{Token: "secret", URLs: []string{url}}
	if err := l.Learn(t.Context(), NewPrompts(1, 1, 512), "i", time.Minute); err != nil || header != "Bearer secret" {
		t.Errorf("got the Authorization header %q and the error %v, want the bearer token", header, err)
	}
}
