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

// serve answers lookups like a controller where instance "i" holds every prompt. The
// fault-th answer, from 1 on, is made by fault.
func serve(t *testing.T, tokens int, fault int64, instead http.HandlerFunc) (url string) {
	var asked atomic.Int64
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if n := asked.Add(1); n == fault {
			instead(w, r)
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
	f, err := l.Run(t.Context(), prompts)
	if err != nil {
		t.Fatal(err)
	}
	// 60 of 200 lookups are due during the stall; half of them wait for at least half of
	// it.
	if got := f.Latencies.Percentile(85); f.Latencies.Count() != 200 || got < stall/2-10*time.Millisecond {
		t.Errorf("%d lookups, p85 %s, want 200 and at least %s", f.Latencies.Count(), got, stall/2)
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
			t.Errorf("a lookup answered with %s ends the load with %v", fault, err)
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
			t.Errorf("a prompt stored at %q, of which 256 tokens are found at i: %v, want %q", instance, err, want)
		}
	}
}

// TestLookups_Token checks that replicas which ask for a token receive it.
func TestLookups_Token(t *testing.T) {
	var shown string
	url := serve(t, 512, 1, func(w http.ResponseWriter, r *http.Request) {
		shown = r.Header.Get("Authorization")
		fmt.Fprint(w, `{"event_id":"x","layout_info":{"i":["LocalCPUBackend",512]}}`)
	})
	l := Lookups{Credentials: Credentials{Token: "secret"}, URLs: []string{url}}
	if err := l.Learn(t.Context(), NewPrompts(1, 1, 512), "i", time.Minute); err != nil || shown != "Bearer secret" {
		t.Errorf("%q was shown: %v", shown, err)
	}
}
