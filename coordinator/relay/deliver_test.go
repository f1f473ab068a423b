package relay

import (
	"context"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
)

// delivering runs a relay's deliveries until nothing waits, and returns how long that took.
func delivering(t *testing.T, r *Relay) time.Duration {
	t.Helper()
	began, stopping := time.Now(), make(chan struct{})
	close(stopping)
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	r.deliver(ctx, stopping)
	if n, _, _ := r.spool.size(); n != 0 {
		t.Errorf("%d bodies wait", n)
	}
	return time.Since(began)
}

// Each body is delivered once, in order, whatever the first replicas do.
func TestDeliver_AnyReplicaWillDo(t *testing.T) {
	for name, c := range map[string]struct {
		first func(*http.Request) (*http.Response, error)
		most  time.Duration
	}{
		"refuses connections": {refuses, 0},
		"resets":              {resets, 0},
		"hangs":               {hangs, shortAttempt},
		"has no leader":       {says(503, `{"detail":"no leader","code":"no_leader"}`), 0},
		"is of old":           {says(404, `{"detail":"Not Found"}`), 0},
		"wants another key":   {says(401, `{"detail":"Invalid or missing API key"}`), 0},
		"redirects":           {says(307, ""), 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := &gate{}
				r := onFleet(t, &fleet{hosts: map[string]func(*http.Request) (*http.Response, error){
					"a": c.first,
					"b": func(req *http.Request) (*http.Response, error) { return says(g.take(req), "{}")(req) },
				}}, Options{})
				mustPut(t, r.spool, bodyOf(1), bodyOf(2), bodyOf(3))
				if took := delivering(t, r); took > c.most {
					t.Errorf("took %s", took)
				}
				g.check(t, 3)
				if g.repeated != 0 || r.counts.delivered.Load() != 3 || r.counts.refused.Load() != 0 {
					t.Errorf("%d repeated, %d delivered, %d refused", g.repeated, r.counts.delivered.Load(),
						r.counts.refused.Load())
				}
			})
		})
	}
}

// An outage of an hour costs no more than a second after its end, and few log lines.
func TestDeliver_Outage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, end := &gate{}, time.Now().Add(50*time.Minute)
		var log strings.Builder
		r := onFleet(t, &fleet{hosts: map[string]func(*http.Request) (*http.Response, error){
			"a": hangs,
			"b": func(req *http.Request) (*http.Response, error) {
				if time.Now().Before(end) {
					return refuses(req)
				}
				return says(g.take(req), "{}")(req)
			},
		}}, Options{Logger: hclog.New(&hclog.LoggerOptions{Output: &log})})
		mustPut(t, r.spool, bodyOf(1), bodyOf(2))
		if took := delivering(t, r); took > 50*time.Minute+longAttempt+2*longPause {
			t.Errorf("took %s", took)
		}
		g.check(t, 2)
		if n := strings.Count(log.String(), "\n"); n != 2 {
			t.Errorf("%d lines:\n%s", n, log.String())
		}
	})
}

// A body that no replica will ever take does not hold up those behind it.
func TestDeliver_RefusedForGood(t *testing.T) {
	for name, c := range map[string]struct {
		answer func(*http.Request) (*http.Response, error)
		asked  int
	}{
		"invalid":    {says(422, `{"detail":[{"loc":["body"],"msg":"Input should be valid"}]}`), 1},
		"too large":  {says(413, `{"detail":"the body is larger"}`), blamed},
		"breaks all": {says(500, "Internal Server Error"), blamed},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g, asked := &gate{}, 0
				each := func(req *http.Request) (*http.Response, error) {
					if req.Header.Get("Authorization") != "Bearer k" {
						t.Errorf("shows %v", req.Header)
					}
					if asked < c.asked {
						asked++
						return c.answer(req)
					}
					return says(g.take(req), "{}")(req)
				}
				r := onFleet(t,
					&fleet{hosts: map[string]func(*http.Request) (*http.Response, error){"a": each, "b": each}},
					Options{Key: "k"})
				mustPut(t, r.spool, "bad", bodyOf(1), bodyOf(2))
				delivering(t, r)
				g.check(t, 2)
				aside, err := os.ReadDir(r.spool.aside)
				if err != nil || len(aside) != 1 || r.counts.refused.Load() != 1 {
					t.Errorf("%v set aside, %d counted, %v", aside, r.counts.refused.Load(), err)
				}
			})
		})
	}
}

// A file that the disk has damaged is set aside, too.
func TestDeliver_DamagedFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &gate{}
		r := onFleet(t, &fleet{hosts: map[string]func(*http.Request) (*http.Response, error){
			"a": func(req *http.Request) (*http.Response, error) {
				status := g.take(req)
				if status != http.StatusOK { // as http does when the body fails
					return resets(req)
				}
				return says(status, "{}")(req)
			},
		}}, Options{})
		mustPut(t, r.spool, bodyOf(1), strings.Repeat(bodyOf(1), 1000), bodyOf(2))
		b, err := os.ReadFile(name(r.spool.dir, 2))
		if err == nil {
			err = os.WriteFile(name(r.spool.dir, 2), b[:20], 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		delivering(t, r)
		g.check(t, 2)
		if r.counts.refused.Load() != 1 {
			t.Errorf("%d refused", r.counts.refused.Load())
		}
	})
}

// A relay that cannot open files for a while loses nothing.
func TestDeliver_TooManyFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &gate{}
		r := onFleet(t, &fleet{hosts: map[string]func(*http.Request) (*http.Response, error){
			"a": func(req *http.Request) (*http.Response, error) { return says(g.take(req), "{}")(req) },
		}}, Options{})
		mustPut(t, r.spool, bodyOf(1), bodyOf(2))
		var most syscall.Rlimit
		if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &most); err != nil {
			t.Fatal(err)
		}
		limit := func(cur uint64) {
			if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: cur, Max: most.Max}); err != nil {
				t.Error(err)
			}
		}
		limit(0)
		defer limit(most.Cur)
		time.AfterFunc(3*time.Second, func() { limit(most.Cur) })
		if took := delivering(t, r); took < 3*time.Second {
			t.Errorf("took %s", took)
		}
		g.check(t, 2)
		if r.counts.refused.Load() != 0 {
			t.Errorf("%d refused", r.counts.refused.Load())
		}
	})
}

// The log says what is wrong with a body, but not what users have sent.
func TestExplanation(t *testing.T) {
	const fault = `"loc":["body",0],"msg":"Input should be valid"`
	long := strings.Repeat("secret ", 100_000)
	for answer, want := range map[string]string{
		`{"detail":"no leader","code":"no_leader"}`:                           `"no leader"`,
		`{"detail":[{` + fault + `,"type":"int","input":{"salt":"secret"}}]}`: `[{` + fault + `}]`,
		`{"detail":[{"loc":["body"],"msg":"cut off","input":"` + long:         "invalid response",
		"<html>": "invalid response",
		`{}`:     "",
	} {
		if got := explanation([]byte(answer)); got != want {
			t.Errorf("%.60s: %s, want %s", answer, got, want)
		}
	}
}
