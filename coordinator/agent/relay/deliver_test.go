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

// deliverAll runs the delivery loop until the spool is empty, and returns the elapsed time.
func deliverAll(t *testing.T, r *Relay) time.Duration {
	t.Helper()
	start, stopping := time.Now(), make(chan struct{})
	close(stopping)
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	r.deliverLoop(ctx, stopping)
	if n, _, _ := r.spool.backlog(); n != 0 {
		t.Errorf("got %d undelivered bodies, want 0", n)
	}
	return time.Since(start)
}

func TestDeliver_FailsOverAndKeepsOrder(t *testing.T) {
	for name, c := range map[string]struct {
		first       replicaFunc
		maxDuration time.Duration
	}{
		"refuses connections": {first: refusesConnection},
		"resets":              {first: resetsConnection},
		"hangs":               {first: hangs, maxDuration: minDeliveryTimeout},
		"has no leader":       {first: respondsWith(503, `{"detail":"no leader","code":"no_leader"}`)},
		"runs an old version": {first: respondsWith(404, `{"detail":"Not Found"}`)},
		"rejects the API key": {first: respondsWith(401, `{"detail":"Invalid or missing API key"}`)},
		"redirects":           {first: respondsWith(307, "")},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				coord := &fakeCoordinator{}
				r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
					"a": c.first,
					"b": coord.respond,
				}}, Options{})
				mustAppend(t, r.spool, eventBody(1), eventBody(2), eventBody(3))
				if took := deliverAll(t, r); took > c.maxDuration {
					t.Errorf("delivery took %s, want at most %s", took, c.maxDuration)
				}
				coord.wantAllUpTo(t, 3)
				if coord.duplicates != 0 || r.counters.delivered.Load() != 3 || r.counters.deadLettered.Load() != 0 {
					t.Errorf("got %d duplicates, %d delivered, %d dead-lettered; want 0, 3, 0",
						coord.duplicates, r.counters.delivered.Load(), r.counters.deadLettered.Load())
				}
			})
		})
	}
}

// The outage is logged once when it starts and once when it ends.
func TestDeliver_ResumesPromptlyAfterLongOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		coord, end := &fakeCoordinator{}, time.Now().Add(50*time.Minute)
		var log strings.Builder
		r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
			"a": hangs,
			"b": func(req *http.Request) (*http.Response, error) {
				if time.Now().Before(end) {
					return refusesConnection(req)
				}
				return respondsWith(coord.ingest(req), "{}")(req)
			},
		}}, Options{Logger: hclog.New(&hclog.LoggerOptions{Output: &log})})
		mustAppend(t, r.spool, eventBody(1), eventBody(2))
		if took := deliverAll(t, r); took > 50*time.Minute+maxDeliveryTimeout+2*maxBackoff {
			t.Errorf("delivery took %s, want at most one attempt longer than the outage of 50m", took)
		}
		coord.wantAllUpTo(t, 2)
		if n := strings.Count(log.String(), "\n"); n != 2 {
			t.Errorf("got %d log lines, want 2:\n%s", n, log.String())
		}
	})
}

func TestDeliver_RejectedBodyDoesNotBlockTheQueue(t *testing.T) {
	for name, c := range map[string]struct {
		respond    replicaFunc
		rejections int
		grace      time.Duration // before the rejections count
	}{
		"invalid": {
			respond:    respondsWith(422, `{"detail":[{"loc":["body"],"msg":"Input should be valid"}]}`),
			rejections: 1,
		},
		"too large": {
			respond:    respondsWith(413, `{"detail":"the body is larger","code":"too_large"}`),
			rejections: maxRejections,
		},
		"server error": {
			respond:    respondsWith(500, `{"detail":"a bug","code":"internal"}`),
			rejections: maxRejections,
			grace:      rejectionGrace,
		},
		"proxy limit": {
			respond:    respondsWith(413, "<html>Request Entity Too Large</html>"),
			rejections: maxRejections,
			grace:      rejectionGrace,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				coord, rejections, began := &fakeCoordinator{}, 0, time.Now()
				respond := func(req *http.Request) (*http.Response, error) {
					if req.Header.Get("Authorization") != "Bearer k" {
						t.Errorf("got headers %v, want the API key k", req.Header)
					}
					if rejections < c.rejections {
						// Like the relay, count only rejections of the uncompressed body after the grace period.
						isPlain := req.Header.Get("Content-Encoding") == ""
						if isPlain && (c.grace == 0 || time.Since(began) > c.grace) {
							rejections++
						}
						return c.respond(req)
					}
					return respondsWith(coord.ingest(req), "{}")(req)
				}
				r := newTestRelay(t,
					&fakeReplicas{hosts: map[string]replicaFunc{"a": respond, "b": respond}},
					Options{Key: "k"})
				mustAppend(t, r.spool, "bad", eventBody(1), eventBody(2))
				deliverAll(t, r)
				coord.wantAllUpTo(t, 2)
				if _, droppedAt := r.Backlog(); droppedAt.IsZero() {
					t.Error("the loss is not reported")
				}
				deadLetters, err := os.ReadDir(r.spool.deadLetterDir)
				if err != nil || len(deadLetters) != 1 || r.counters.deadLettered.Load() != 1 {
					t.Errorf("got dead letters %v, counter %d, error %v; want one dead letter",
						deadLetters, r.counters.deadLettered.Load(), err)
				}
			})
		})
	}
}

func TestDeliver_KeepsEventsThatKvctrlHasNotRefused(t *testing.T) {
	for name, obstacle := range map[string]replicaFunc{
		"TLS listener":  respondsWith(400, "Client sent an HTTP request to an HTTPS server.\n"),
		"proxy's limit": respondsWith(413, "<html>Request Entity Too Large</html>"),
		"broken proxy":  respondsWith(500, `{"detail":"upstream error"}`),
		"other service": respondsWith(422, "Unprocessable"),
		"broken upload": respondsWith(400, `{"detail":"incomplete request body: timeout","code":"bad_body"}`),
		"revoked key":   respondsWith(401, `{"detail":"Invalid or missing API key","code":"unauthorized"}`),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				coord, fixedAt := &fakeCoordinator{}, time.Now().Add(time.Minute)
				r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
					"a": func(req *http.Request) (*http.Response, error) {
						if time.Now().Before(fixedAt) {
							return obstacle(req)
						}
						return coord.respond(req)
					},
				}}, Options{Key: "k"})
				mustAppend(t, r.spool, eventBody(1), eventBody(2))
				deliverAll(t, r)
				coord.wantAllUpTo(t, 2)
			})
		})
	}
}

// The 0.7.0 binary wrote these files. The second is longer than 32 MiB, so it has two gzip members.
func TestDeliver_QueueOfRelease070(t *testing.T) {
	withSecuredCluster(t, "k", func(t *testing.T, c *securedCluster, r *Relay) {
		if err := os.CopyFS(r.spool.dir, os.DirFS("testdata/queue-0.7.0")); err != nil {
			t.Fatal(err)
		}
		r = restart(t, r)
		c.accept("k")
		wantStatus(t, r, 200, "POST /events", "k", eventBody(3))
		deliverAll(t, r)
		c.wantAllUpTo(t, 3)
	})
}

func TestDeliver_DeadLettersCorruptedFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		coord := &fakeCoordinator{}
		r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
			"a": func(req *http.Request) (*http.Response, error) {
				status := coord.ingest(req)
				if status != http.StatusOK { // net/http resets the connection if reading the body fails.
					return resetsConnection(req)
				}
				return respondsWith(status, "{}")(req)
			},
		}}, Options{})
		mustAppend(t, r.spool, eventBody(1), strings.Repeat(eventBody(1), 1000), eventBody(2))
		path := spoolEntry{seq: 2}.path(r.spool.dir)
		b, err := os.ReadFile(path)
		if err == nil {
			err = os.WriteFile(path, b[:20], 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		deliverAll(t, r)
		coord.wantAllUpTo(t, 2)
		if r.counters.deadLettered.Load() != 1 {
			t.Errorf("got %d dead letters, want 1", r.counters.deadLettered.Load())
		}
	})
}

func TestDeliver_RetriesWhenOutOfFileDescriptors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		coord := &fakeCoordinator{}
		r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
			"a": coord.respond,
		}}, Options{})
		mustAppend(t, r.spool, eventBody(1), eventBody(2))
		var original syscall.Rlimit
		if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &original); err != nil {
			t.Fatal(err)
		}
		setLimit := func(cur uint64) {
			limit := syscall.Rlimit{Cur: cur, Max: original.Max}
			if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
				t.Error(err)
			}
		}
		setLimit(0)
		defer setLimit(original.Cur)
		time.AfterFunc(3*time.Second, func() { setLimit(original.Cur) })
		if took := deliverAll(t, r); took < 3*time.Second {
			t.Errorf("delivery took %s, want at least the 3s without file descriptors", took)
		}
		coord.wantAllUpTo(t, 2)
		if r.counters.deadLettered.Load() != 0 {
			t.Errorf("got %d dead letters, want 0", r.counters.deadLettered.Load())
		}
	})
}

func TestRedactError_OmitsRequestInput(t *testing.T) {
	const fault = `"loc":["body",0],"msg":"Input should be valid"`
	long := strings.Repeat("secret ", 100_000)
	for response, want := range map[string]string{
		`{"detail":"no leader","code":"no_leader"}`:                           `"no leader"`,
		`{"detail":[{` + fault + `,"type":"int","input":{"salt":"secret"}}]}`: `[{` + fault + `}]`,
		`{"detail":[{"loc":["body"],"msg":"cut off","input":"` + long:         "invalid response",
		"<html>": "invalid response",
		`{}`:     "",
	} {
		if got := redactError([]byte(response)); got != want {
			t.Errorf("%.60s: got %s, want %s", response, got, want)
		}
	}
}
