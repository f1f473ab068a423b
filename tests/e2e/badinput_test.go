package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// minBadInputs is the minimum number of cases.
const minBadInputs = 200

// maxBadBody is --max-body of the replica under test.
const maxBadBody = 64 << 10

// TestBadInput sends a replica everything that it must not accept, and checks its guarantees:
// a clear error, an unchanged state, and working sockets. Cases in which a replica exits or
// fails to start use a separate process.
func TestBadInput(t *testing.T) {
	t.Parallel()
	b := newBadInputEnv(t)
	groups := []struct {
		name string
		run  func(*testing.T, *badInputEnv)
	}{
		{"rest", badREST},
		{"workers", badWorkers},
		{"http", badHTTP},
		{"pull", badPull},
		{"reply", func(t *testing.T, b *badInputEnv) { badRouter(t, b, "reply", b.r.ReplyAddr()) }},
		{"heartbeat", func(t *testing.T, b *badInputEnv) { badRouter(t, b, "heartbeat", b.r.HeartbeatAddr()) }},
		{"tcp", badTCP},
		{"peer", badPeer},
		{"start", badStart},
		{"datadir", badDataDir},
		{"damage", badDamage},
		{"disk", badDisk},
		{"slow", badSlow}, // last: the slow clients have been waiting since the start
	}
	ran := 0
	for _, g := range groups {
		t.Run(g.name, func(t *testing.T) {
			ran++
			began, before := time.Now(), b.cases
			g.run(t, b)
			b.checkHealthy(t)
			t.Logf("%d cases in %s", b.cases-before, time.Since(began).Round(time.Millisecond))
		})
	}
	b.stopAndCheckLog(t)
	if ran == len(groups) && b.cases < minBadInputs {
		t.Errorf("%d cases, want at least %d", b.cases, minBadInputs)
	}
	t.Logf("%d cases", b.cases)
}

// badInputEnv is the running replica, with the state that must not change.
type badInputEnv struct {
	r     *Replica
	c     *client
	zctx  *zmq.Context
	slow  *slowClients
	cases int // the number of cases that have run
	probe int // the number of calls of checkHealthy

	prompt []int64 // held by the worker "good"
	good   *simworker.Worker

	known string // the expected result of view
	last  Digest // the digest after the previous case
	spans []entrySpan
}

// entrySpan is the range of log indexes that were added while a case ran.
type entrySpan struct {
	name     string
	from, to uint64
	commits  bool // the case's own entries may be among them
}

func newBadInputEnv(t *testing.T) *badInputEnv {
	t.Helper()
	b := &badInputEnv{r: Start(t, Options{Args: []string{"--worker-deadline", "1s", "--max-body",
		fmt.Sprint(maxBadBody),
		"--health-check-interval", "1",
		"--hash", "builtin@0", "--chunk-size", fmt.Sprint(testChunkSize)}})}
	b.c = newClient(t, b.r)
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	b.zctx = zctx
	t.Cleanup(func() {
		if err := zctx.Term(); err != nil {
			t.Error(err)
		}
	})
	b.slow = newSlowClients(t, b.r)
	for i := range 2 * testChunkSize {
		b.prompt = append(b.prompt, int64(i))
	}
	b.good = b.worker(t, simworker.Options{Instance: "good"})
	b.worker(t, simworker.Options{Instance: "pair", Rank: 0})
	b.worker(t, simworker.Options{Instance: "pair", Rank: 1})
	b.good.Store(b.prompt)
	Eventually(t, readyTimeout, "the good prompt", b.goodLookup)
	if status, respBody, err := b.c.post("/pin", map[string]any{"instance_id": "good", "location": simworker.LocalCPU,
		"tokens": b.prompt, "event_id": "used"}); err != nil || status != http.StatusOK {
		t.Fatalf("pin returned %d %s: %v", status, respBody, err)
	}
	b.recordBaseline(t)
	return b
}

// worker starts a simulated worker without heartbeats; the test's cleanup stops it.
func (b *badInputEnv) worker(t *testing.T, o simworker.Options) *simworker.Worker {
	t.Helper()
	o.Context = b.zctx
	return startWorker(t, b.r, o)
}

func (b *badInputEnv) goodLookup() error {
	hits, err := b.c.lookup(b.prompt)
	if err == nil && hits["good"] != len(b.prompt) {
		err = fmt.Errorf("a lookup of the good prompt returned %v", hits)
	}
	return err
}

// recordBaseline records the current state as the expected one.
func (b *badInputEnv) recordBaseline(t *testing.T) {
	t.Helper()
	b.last = b.c.mustDigest(t)
	known, err := b.view()
	if err != nil {
		t.Fatal(err)
	}
	b.known = known
}

// view returns everything that REST shows of the state, without times.
func (b *badInputEnv) view() (string, error) {
	var out strings.Builder
	for _, path := range []string{"/instances", "/events"} {
		status, respBody, err := b.c.do(http.MethodGet, path, nil)
		if err != nil || status != http.StatusOK {
			return "", fmt.Errorf("GET %s: status %d %s: %w", path, status, respBody, err)
		}
		var v any
		if err := json.Unmarshal(respBody, &v); err != nil {
			return "", err
		}
		shown, err := json.Marshal(withoutTimes(v))
		if err != nil {
			return "", err
		}
		out.Write(shown)
	}
	return out.String(), nil
}

func withoutTimes(v any) any {
	switch v := v.(type) {
	case map[string]any:
		for k := range v {
			if strings.HasSuffix(k, "_time") || strings.HasSuffix(k, "_us") {
				delete(v, k)
				continue
			}
			v[k] = withoutTimes(v[k])
		}
	case []any:
		for i := range v {
			v[i] = withoutTimes(v[i])
		}
	}
	return v
}

// try runs a case, and then checks that the state has not changed. The case must add no entry to the log.
func (b *badInputEnv) try(t *testing.T, name string, f func(t *testing.T)) {
	t.Helper()
	b.runCase(t, name, false, f)
}

// tryCommitting is like try, but the case may add entries to the log, as long as they have no visible effect.
func (b *badInputEnv) tryCommitting(t *testing.T, name string, f func(t *testing.T)) {
	t.Helper()
	b.runCase(t, name, true, f)
}

func (b *badInputEnv) runCase(t *testing.T, name string, commits bool, f func(t *testing.T)) {
	t.Helper()
	b.cases++
	t.Run(name, func(t *testing.T) {
		f(t)
		b.checkUnchanged(t, name, commits)
	})
}

func (b *badInputEnv) checkUnchanged(t *testing.T, name string, commits bool) {
	t.Helper()
	if !b.r.Running() {
		t.Fatalf("the replica exited with code %d", b.r.AwaitExit())
	}
	d := b.c.mustDigest(t)
	switch {
	case d.Index == b.last.Index && d.Digest != b.last.Digest:
		t.Errorf("digest %s has become %s at the same index %d", b.last.Digest, d.Digest, d.Index)
	case d.Index < b.last.Index:
		t.Errorf("index %d has become %d", b.last.Index, d.Index)
	case d.Index > b.last.Index: // a liveness report or the case's own entry; see stopAndCheckLog
		b.spans = append(b.spans, entrySpan{name: name, from: b.last.Index + 1, to: d.Index, commits: commits})
	}
	b.last = d
	if known, err := b.view(); err != nil || known != b.known {
		t.Errorf("the state has changed: %v\nwas %s\nis  %s", err, b.known, known)
	}
}

// checkHealthy uses every socket as intended: registration, heartbeat, admits, lookup, a command,
// deregistration. Afterwards, the changed state is the expected one.
func (b *badInputEnv) checkHealthy(t *testing.T) {
	t.Helper()
	if err := b.goodLookup(); err != nil {
		t.Fatal(err)
	}
	b.probe++
	name := fmt.Sprintf("probe-%d", b.probe)
	w := b.worker(t,
		simworker.Options{Instance: name, HeartbeatInterval: 20 * time.Millisecond, ResponseTimeout: 10 * time.Second})
	prompt := slices.Clone(b.prompt)
	prompt[0] = 1_000_000 + int64(b.probe)
	w.Store(prompt)
	Eventually(t, readyTimeout, "a prompt stored after bad input", func() error {
		hits, err := b.c.lookup(prompt)
		if err == nil && hits[name] != len(prompt) {
			err = fmt.Errorf("a lookup returned %v", hits)
		}
		return err
	})
	status, respBody, err := b.c.post("/clear", map[string]any{"instance_id": name, "location": simworker.LocalCPU})
	if err != nil || status != http.StatusOK ||
		!bytes.Contains(respBody, []byte(fmt.Sprintf(`"num_tokens":%d`, len(prompt)))) {
		t.Errorf("clear of %s returned %d %s: %v", name, status, respBody, err)
	}
	Eventually(t, readyTimeout, "a heartbeat after bad input", func() error {
		if w.Stats().Heartbeats == 0 {
			return errors.New("no heartbeat response")
		}
		return nil
	})
	if conn, err := net.DialTimeout("tcp", addr(b.r.Ports.Peer), 5*time.Second); err != nil {
		t.Errorf("the peer port: %v", err)
	} else {
		conn.Close()
	}
	b.leave(t, w)
	b.recordBaseline(t)
}

// leave stops a worker and waits until the replica has removed it.
func (b *badInputEnv) leave(t *testing.T, w *simworker.Worker) {
	t.Helper()
	w.StopHeartbeats()
	w.Deregister()
	if err := w.Stop(); err != nil {
		t.Error(err)
	}
	Eventually(t, readyTimeout, "worker "+w.String()+" to be gone", func() error {
		views, err := b.c.workers()
		if _, known := views[w.String()]; err == nil && known {
			err = errors.New("it is still there")
		}
		return err
	})
}

// stopAndCheckLog stops the replica and checks its log: while cases ran that commit nothing, only
// liveness reports may have been added, and the no-ops by which a replica knows that it is up to date.
func (b *badInputEnv) stopAndCheckLog(t *testing.T) {
	t.Helper()
	digest := b.c.mustDigest(t)
	if code := b.r.Terminate(); code != 0 {
		t.Errorf("exit code %d after SIGTERM, want 0", code)
	}
	wantNoFaults(t, b.r)
	offline := openOffline(t, b.r.DataDir)
	defer offline.close(t)
	single := func() int { return 1 }
	if got := offline.replay(t, digest.Index, true, single).Digest().String(); got != digest.Digest {
		t.Errorf("digest at index %d is %s by a replay, the replica reported %s", digest.Index, got, digest.Digest)
	}
	for _, span := range b.spans {
		if span.commits {
			continue
		}
		offline.entries(t, span.from, span.to, func(entry *raft.Log) {
			e, err := fsm.Decode(entry.Data)
			isRoutine := err == nil && (e.Type == fsm.TypeLivenessReport || e.Type == fsm.TypeTermBegin)
			if !isRoutine {
				t.Errorf("case %q: entry %d is a %v (%v), want only liveness reports and no-ops", span.name,
					entry.Index, e.Type, err)
			}
		})
	}
}

// wantCounted runs f and waits until a metric has grown by n.
func (b *badInputEnv) wantCounted(t *testing.T, metric string, n float64, f func() error) {
	t.Helper()
	before, err := b.c.metric(metric)
	if err == nil {
		err = f()
	}
	if err != nil {
		t.Fatal(err)
	}
	Eventually(t, readyTimeout, metric, func() error {
		now, err := b.c.metric(metric)
		if err == nil && now != before+n {
			err = fmt.Errorf("was %v, is %v, want %v more", before, now, n)
		}
		return err
	})
}

func badFrameMetric(reason lmcache.Reason) string {
	return fmt.Sprintf("kvctrl_ingest_bad_frames_total{reason=%q}", string(reason))
}

func refusedMetric(why string) string {
	return fmt.Sprintf("kvctrl_ingest_refused_total{reason=%q}", why)
}
