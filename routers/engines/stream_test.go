package engines

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// publisher is the sockets of an engine's process, without a network.
type publisher struct {
	mu      sync.Mutex
	sent    [][]byte // payloads, by number
	ring    int      // how many of them are kept
	topic   string
	old     bool  // whether replays have no topic
	room    int   // messages that the replay socket takes at once; 0 for any number
	late    int   // one message that it takes after those, counted from the end
	fault   error // of new connections
	readers map[*reader]bool
	heard   func(pod string) // Options.Changed
}

func newPublisher(ring int) *publisher {
	return &publisher{ring: ring, topic: "kv@10.0.0.1:8000@llama", readers: map[*reader]bool{}}
}

// reader is a connection.
type reader struct {
	p    *publisher
	ctx  context.Context
	wait chan [][]byte
	once sync.Once
	gone chan struct{}
}

func (r *reader) Receive() ([][]byte, error) {
	select {
	case m := <-r.wait:
		return m, nil
	default:
	}
	select {
	case m := <-r.wait:
		return m, nil
	case <-r.gone:
		return nil, errors.New("the connection is gone")
	case <-r.ctx.Done():
		return nil, r.ctx.Err()
	}
}

func (r *reader) Close() {
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	delete(r.p.readers, r)
	r.once.Do(func() { close(r.gone) })
}

func (p *publisher) reader(ctx context.Context) (*reader, error) {
	if p.fault != nil {
		return nil, p.fault
	}
	return &reader{p: p, ctx: ctx, wait: make(chan [][]byte, 1000), gone: make(chan struct{})}, nil
}

func (p *publisher) Subscribe(ctx context.Context, _ string) (messages, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r, err := p.reader(ctx)
	if err != nil {
		return nil, err
	}
	p.readers[r] = true
	return r, nil
}

func (p *publisher) Replay(ctx context.Context, _ string, from int64) (messages, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r, err := p.reader(ctx)
	if err != nil {
		return nil, err
	}
	answer := func(number int64, payload []byte) {
		m := append([][]byte{nil}, kvevents.Message(p.topic, number, payload)...)
		if p.old {
			m = m[1:]
			m[0] = nil
		}
		r.wait <- m
	}
	first := max(int(from), len(p.sent)-p.ring)
	for n := first; n < len(p.sent); n++ {
		if p.room == 0 || n < first+p.room || n == len(p.sent)-p.late {
			answer(int64(n), p.sent[n])
		}
	}
	if p.room == 0 || len(p.sent)-first <= p.room {
		answer(kvevents.End, nil)
	}
	return r, nil
}

// publish sends events to all who are connected, unless they are lost.
func (p *publisher) publish(lost bool, events ...kvevents.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	payload := kvevents.AppendBatch(nil, 1, events, kvevents.Maps)
	for r := range p.readers {
		if !lost {
			r.wait <- kvevents.Message(p.topic, int64(len(p.sent)), payload)
		}
	}
	p.sent = append(p.sent, payload)
}

// fail ends all connections, and lets no new ones come. Without an error, they may come again.
func (p *publisher) fail(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.fault = err
	for r := range p.readers {
		r.once.Do(func() { close(r.gone) })
	}
}

// restart begins a new process with an empty cache.
func (p *publisher) restart() {
	p.fail(nil)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sent = nil
}

// stored is a block of four tokens, the nth of a prompt.
func stored(prompt, n int) kvevents.Event {
	hash := func(n int) uint64 { return uint64(prompt*1000 + n + 1) }
	return kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{hash(n)}, Parent: hash(n - 1), HasParent: n > 0,
		Tokens: tokens(prompt, n), BlockSize: 4, Medium: "GPU"}
}

func tokens(prompt, n int) []uint32 { return sequence(prompt*10000+4*n, 4) }

// scene runs Engines with one pod in virtual time. gpu returns how much the pod has of a prompt.
func scene(t *testing.T, p *publisher, replay bool, play func(e *Engines, gpu func(prompt int) int)) {
	synctest.Test(t, func(t *testing.T) {
		pod := Pod{Events: "tcp://10.0.0.1:5557", Server: "node"}
		if replay {
			pod.Replay = "tcp://10.0.0.1:5558"
		}
		e, err := open(Options{File: file(t, map[string]Pod{"10.0.0.1:8000": pod}), Changed: p.heard}, p)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- e.Serve(ctx) }()
		synctest.Wait()
		play(e, func(prompt int) int {
			t.Helper()
			synctest.Wait()
			got := e.Find(&routers.Question{Tokens: sequence(prompt*10000, 40), Model: "llama"}, nil)
			if len(got) == 0 {
				return 0
			}
			want := (routers.Holder{Server: "node", Pod: "10.0.0.1:8000"})
			if len(got) > 1 || got[0].Holder != want || got[0].CPU != got[0].GPU {
				t.Errorf("%+v", got)
			}
			return got[0].GPU
		})
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
		if s := e.Stats(); s.Blocks+s.Copies+s.Processes > 0 {
			t.Errorf("after the end: %+v", s)
		}
	})
}

// file writes a file with engines.
func file(t *testing.T, pods map[string]Pod) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "engines.yaml")
	rewrite(t, name, pods)
	return name
}

func rewrite(t *testing.T, name string, pods map[string]Pod) {
	t.Helper()
	text := "pods:\n"
	for address, p := range pods {
		text += fmt.Sprintf("  %q: {events: %q, replay: %q, server: %s, ranks: %d}\n", address, p.Events, p.Replay,
			p.Server, p.Ranks)
	}
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func want(t *testing.T, what string, got, want int) {
	t.Helper()
	if got != want {
		t.Errorf("%s: %d tokens, want %d", what, got, want)
	}
}

func TestStartTakesTheReplay(t *testing.T) {
	for _, old := range []bool{false, true} {
		p := newPublisher(100)
		p.old = old
		p.publish(false, stored(1, 0), stored(1, 1))
		p.publish(false, stored(1, 2))
		scene(t, p, true, func(e *Engines, gpu func(int) int) {
			want(t, "at the start", gpu(1), 12)
			if !e.Knows("llama") || e.Knows("other") != old {
				t.Error("without a topic, the pod may have any model")
			}
			p.publish(false, stored(1, 3))
			want(t, "live", gpu(1), 16)
			if !e.Knows("llama") || e.Knows("other") {
				t.Error("the topic says which model the pod has")
			}
			if e.SpeaksFor("10.0.0.1:8000") != routers.GPU || e.SpeaksFor("10.0.0.2:8000") != 0 {
				t.Error("it speaks for its GPU")
			}
		})
	}
}

func TestGaps(t *testing.T) {
	for name, c := range map[string]struct {
		replay    bool
		ring      int
		told      int // of the prompt whose second block was told and whose third was lost
		untouched int // of another one
		gaps      uint64
	}{
		"replay":             {true, 100, 16, 4, 0},
		"replay falls short": {true, 1, 0, 0, 1},
		"no replay":          {false, 100, 0, 0, 1},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPublisher(c.ring)
			scene(t, p, c.replay, func(e *Engines, gpu func(int) int) {
				p.publish(false, stored(1, 0), stored(1, 1), stored(2, 0))
				want(t, "before", gpu(1), 8)
				p.publish(true, stored(1, 2))
				p.publish(true)
				p.publish(false, stored(1, 3))
				want(t, "after the gap", gpu(1), c.told)
				want(t, "another prompt", gpu(2), c.untouched)
				p.publish(false, stored(2, 1))
				want(t, "when it is continued", gpu(2), 8)
				if s := e.Stats(); s.Gaps != c.gaps || s.Connected != 1 {
					t.Errorf("%+v", s)
				}
			})
		})
	}
}

// TestReplaysWithHoles: vLLM up to 0.32 repeats a thousand messages and leaves out the rest, or most of it.
func TestReplaysWithHoles(t *testing.T) {
	for _, late := range []int{0, 1, 10} {
		p := newPublisher(90)
		p.room, p.late = 20, late
		for n := range 100 {
			p.publish(false, stored(n, 0))
		}
		scene(t, p, true, func(e *Engines, gpu func(int) int) {
			time.Sleep(8 * time.Second)
			synctest.Wait()
			if s := e.Stats(); s.Blocks != 90 || s.Gaps != 0 {
				t.Errorf("%d blocks, want the 90 that the engine still repeats; %d gaps", s.Blocks, s.Gaps)
			}
			p.publish(true, stored(100, 0))
			p.publish(false, stored(101, 0))
			want(t, "the one that was lost since", gpu(100), 4)
		})
	}
}

func TestRestarts(t *testing.T) {
	for _, replay := range []bool{false, true} {
		p := newPublisher(100)
		scene(t, p, replay, func(e *Engines, gpu func(int) int) {
			p.publish(false, stored(1, 0))
			p.publish(false, stored(1, 1))
			want(t, "before", gpu(1), 8)
			p.restart()
			time.Sleep(time.Second)
			want(t, "nobody knows yet that it is a new process", gpu(1), 8)
			p.publish(false, stored(2, 0))
			want(t, "of the old process", gpu(1), 0)
			want(t, "of the new one", gpu(2), 4)
			if s := e.Stats(); s.Restarts != 1 || s.Gaps != 0 {
				t.Errorf("%+v", s)
			}
			p.publish(false, stored(2, 1))
			want(t, "of the new one", gpu(2), 8)
		})
	}
}

// TestSpeaksFor: a recorded event of LMCache's connector, whose blocks are whole chunks. Offloading by
// vLLM itself says nothing about what LMCache has.
func TestSpeaksFor(t *testing.T) {
	p := newPublisher(100)
	var told []string
	p.heard = func(pod string) { told = append(told, pod) }
	scene(t, p, false, func(e *Engines, gpu func(int) int) {
		speaks := func(tiers routers.Tiers, changes int) {
			t.Helper()
			synctest.Wait()
			if got := e.SpeaksFor("10.0.0.1:8000"); got != tiers || len(told) != changes {
				t.Errorf("it speaks for %b, want %b; changes: %q", got, tiers, told)
			}
		}
		speaks(0, 0)
		offloaded := stored(1, 0)
		offloaded.Tokens, offloaded.Medium = nil, "CPU"
		p.publish(false, stored(1, 0), offloaded)
		speaks(routers.GPU, 0) // nobody else tells that
		var b kvevents.Batch
		if err := b.Read(recorded(t, "lmcache-mp/chunk-256-cpu")); err != nil {
			t.Fatal(err)
		}
		p.publish(false, b.Events...)
		speaks(routers.GPU|routers.CPU, 1)
		p.publish(false, b.Events...)
		speaks(routers.GPU|routers.CPU, 1)
		p.publish(false, kvevents.Event{Kind: kvevents.Cleared})
		speaks(routers.GPU, 2)
		p.publish(false, b.Events...)
		speaks(routers.GPU, 2) // it does not repeat what was there before
		p.fail(syscall.ECONNREFUSED)
		time.Sleep(time.Second)
		speaks(routers.GPU|routers.CPU, 3)
	})
}

// recorded returns the payload of a frame that was recorded.
func recorded(t *testing.T, name string) []byte {
	t.Helper()
	all, err := os.ReadFile("../kvevents/testdata/kv-events.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	for line := range bytes.Lines(all) {
		var row struct {
			Name   string
			Frames []string `json:"frames_hex"`
		}
		if err := json.Unmarshal(line, &row); err != nil {
			t.Fatal(err)
		}
		if row.Name == name {
			payload, err := hex.DecodeString(row.Frames[2])
			if err != nil {
				t.Fatal(err)
			}
			return payload
		}
	}
	t.Fatalf("no row %s", name)
	return nil
}

func TestAway(t *testing.T) {
	p := newPublisher(100)
	scene(t, p, true, func(e *Engines, gpu func(int) int) {
		p.publish(false, stored(1, 0))
		p.fail(syscall.EHOSTUNREACH)
		time.Sleep(maxAway / 2)
		want(t, "for a while", gpu(1), 4)
		p.publish(false, stored(1, 1))
		p.fail(nil)
		time.Sleep(2 * maxPause)
		want(t, "with what was missed", gpu(1), 8)
		p.fail(syscall.EHOSTUNREACH)
		time.Sleep(maxAway + 2*maxPause)
		want(t, "for long", gpu(1), 0)
		p.fail(nil)
		time.Sleep(2 * maxPause)
		want(t, "again", gpu(1), 8)
		p.fail(syscall.ECONNREFUSED)
		time.Sleep(time.Second)
		want(t, "when the process has ended", gpu(1), 0)
	})
}

func TestTheFileChanges(t *testing.T) {
	p := newPublisher(100)
	synctest.Test(t, func(t *testing.T) {
		one := Pod{Events: "tcp://10.0.0.1:5557", Replay: "tcp://10.0.0.1:6557"}
		name := file(t, map[string]Pod{"a:1": one})
		var spoke []routers.Tiers // for a:1, when that has changed
		var e *Engines
		e, err := open(Options{File: name, Changed: func(pod string) {
			if pod == "a:1" {
				spoke = append(spoke, e.SpeaksFor(pod))
			}
		}}, p)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- e.Serve(ctx) }()
		p.publish(false, stored(1, 0))
		pods := func() int {
			time.Sleep(3 * time.Second)
			return len(e.Find(&routers.Question{Tokens: sequence(10000, 4), Model: "llama"}, nil))
		}
		want(t, "one pod", pods(), 1)
		two := one
		two.Ranks = 2
		rewrite(t, name, map[string]Pod{"a:1": one, "b:1": two})
		want(t, "two pods", pods(), 2)
		if s := e.Stats(); s.Processes != 3 || s.Connected != 3 || s.Blocks != 1 || s.Copies != 3 {
			t.Errorf("%+v", s)
		}
		if err := os.WriteFile(name, []byte("pods: nonsense"), 0o600); err != nil {
			t.Fatal(err)
		}
		want(t, "a file with a fault", pods(), 2)
		rewrite(t, name, map[string]Pod{"b:1": two}) // half of it, which is valid, too
		time.Sleep(time.Second / 2)
		rewrite(t, name, map[string]Pod{"a:1": one, "b:1": two})
		want(t, "as before", pods(), 2)
		if len(spoke) > 0 {
			t.Error("half of a file counted")
		}
		rewrite(t, name, map[string]Pod{"b:1": one})
		want(t, "one pod, changed", pods(), 1)
		if !slices.Equal(spoke, []routers.Tiers{0}) {
			t.Errorf("a pod that has gone spoke for %b", spoke)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// TestFound: an engine that was found keeps what it has while its pod is not ready for a moment, and when its MP server
// is back under another id.
func TestFound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPublisher(100)
		var found atomic.Pointer[map[string]Pod]
		is := func(pods map[string]Pod) {
			found.Store(&pods)
			time.Sleep(2 * time.Second)
		}
		found.Store(&map[string]Pod{})
		e, err := open(Options{Pods: func() map[string]Pod { return *found.Load() }}, p)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- e.Serve(ctx) }()
		has := func(server string) {
			t.Helper()
			synctest.Wait()
			got := e.Find(&routers.Question{Tokens: sequence(10000, 4), Model: "llama"}, nil)
			if len(got) != 1 || got[0].Server != server || got[0].GPU != 4 {
				t.Errorf("%+v, want 4 tokens near %s", got, server)
			}
		}
		pod := Pod{Events: "tcp://10.0.0.1:5557", Server: "old"}
		is(map[string]Pod{"a:1": pod})
		p.publish(false, stored(1, 0))
		has("old")
		is(nil)
		has("old")
		pod.Server = "new"
		is(map[string]Pod{"a:1": pod})
		has("new")
		is(nil)
		time.Sleep(maxAway + time.Second)
		synctest.Wait()
		if s := e.Stats(); s.Processes != 0 {
			t.Errorf("a pod that is gone: %+v", s)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

func TestFile(t *testing.T) {
	const good = `{pods: {"10.0.0.5:8000": {events: "tcp://10.0.0.5:5557", replay: "tcp://10.0.0.5:5558", server: ` +
		`mp-node-1}}}`
	for text, want := range map[string]string{ // the fault, or ""
		good:                 "",
		good + "\n---\n":     "",
		"\ufeff" + good:      "",
		`pods: {}`:           "",
		``:                   "the file is empty",
		"pods:":              "the file has no pods key; for an empty list, write pods: {}",
		"pods: []":           "pods is a list, want a mapping",
		"pods: {a: b}":       `a is "b", want a mapping`,
		"pods:\n a: {}":      `line 2: events of a is "", want tcp://HOST:PORT`,
		good + "\n---\na: 1": "", // as 63fd4a1 had it

		`pods: {a: {events: "tcp://[::1]:1"}}`:             "",
		`pods: {a: {events: "tcp://*:5557"}}`:              "want tcp://HOST:PORT",
		`pods: {a: {events: "ipc:///tmp/x"}}`:              "want tcp://HOST:PORT",
		`pods: {a: {event: "tcp://a:1"}}`:                  `unknown key "event"; did you mean "events"?`,
		`pods: {a: {events: "tcp://a:0"}}`:                 "invalid port",
		`pods: {a: {events: "tcp://a:99999"}}`:             "invalid port",
		`pods: {a: {Events: "tcp://a:65535"}}`:             "",
		`{pods: {a: {events: "tcp://a:65535", ranks: 2}}}`: "invalid port",
		`{pods: {a: {events: "tcp://a:1", ranks: -1}}}`: `ranks is "-1", want an integer from 0 ` +
			`to 1024`,
		`pods: {a: {events: "tcp://a:1", replay: "tcp://a:70000"}}`:    "replay of a",
		`{pods: {a: {events: "tcp://a:1", ranks: 8.0, model: llama}}}`: "",
	} {
		_, err := parse([]byte(text))
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", text, err, want)
		}
	}
}
