package simworker_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// controller is a real ingest server with an in-memory log.
type controller struct {
	t   *testing.T
	s   *ingest.Server
	log *memlog.Log
}

func startController(t *testing.T) *controller {
	t.Helper()
	log := memlog.New()
	s := ingest.New(ingest.Options{Submitter: log, State: log, Session: registry.SessionID{1}, Host: "127.0.0.1",
		PullPorts: []int{ingest.AnyPort}, ReplyPort: ingest.AnyPort, HeartbeatPort: ingest.AnyPort})
	testutil.Must(t, s.Open())
	served := make(chan error, 1)
	go func() { served <- s.Serve(context.Background()) }()
	t.Cleanup(func() {
		testutil.Must(t, s.Close())
		testutil.Must(t, <-served)
	})
	return &controller{t, s, log}
}

func (c *controller) endpoint() simworker.Endpoint {
	p := c.s.Ports()
	return simworker.Endpoint{Pull: addr(p.Pull[0]), Reply: addr(p.Reply)}
}

func addr(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// worker starts rank 0 of an instance.
func (c *controller) worker(name string, change func(*simworker.Options)) *simworker.Worker {
	c.t.Helper()
	e := c.endpoint()
	o := simworker.Options{Instance: name, Pull: e.Pull, Reply: e.Reply, Sync: quickSync}
	if change != nil {
		change(&o)
	}
	w, err := simworker.New(o)
	testutil.Must(c.t, err)
	testutil.Must(c.t, w.Start(context.Background()))
	c.t.Cleanup(func() { testutil.Must(c.t, w.Stop()) })
	return w
}

var quickSync = simworker.SyncOptions{Delay: -1, Poll: 10 * time.Millisecond, Polls: 10_000, Pause: -1,
	Retry: 10 * time.Millisecond, BatchKeys: 3}

func (c *controller) info(w *simworker.Worker) registry.WorkerInfo {
	i, _ := c.log.Registry().Worker(registry.WorkerRef{Instance: w.Instance(), Worker: w.Rank()})
	return i
}

// awaitIndex waits until the controller has exactly the keys that the worker holds in its CPU
// cache, without a gap.
func (c *controller) awaitIndex(ws ...*simworker.Worker) {
	c.t.Helper()
	for _, w := range ws {
		ref := registry.StreamRef{Instance: w.Instance(), Worker: w.Rank(),
			Location: simworker.LocalCPU}
		eventually(c.t, fmt.Sprintf("the index matches the cache of %s", w), func() bool {
			keys := w.Holds(simworker.LocalCPU)
			var known int64
			for _, l := range c.info(w).Locations {
				if l.Location == simworker.LocalCPU {
					known = l.Keys
				}
			}
			return known == int64(len(keys)) && !slices.ContainsFunc(keys, func(k lmcache.Key) bool {
				return !slices.Contains(c.log.Registry().Holders(registry.Key(k)), ref)
			})
		})
	}
}

var eventually = memlog.Eventually

func tokens(from, n int) []int64 {
	out := make([]int64, n)
	for i := range out {
		out[i] = int64(from + i)
	}
	return out
}

// command sends a frame to a worker's port, as a controller does. It returns the response, both decoded and raw.
func command(t *testing.T, w *simworker.Worker, kind zmq.Type, frame []byte,
	wait time.Duration) (lmcache.Message, []byte, error) {
	t.Helper()
	sock, err := zmq.NewSocket(kind)
	testutil.Must(t, err)
	defer sock.Close()
	testutil.Must(t, sock.SetLinger(0))
	testutil.Must(t, sock.SetRcvtimeo(wait))
	testutil.Must(t, sock.Connect("tcp://"+addr(w.Port())))
	received := len(w.Received())
	if kind == zmq.DEALER {
		_, err = sock.SendMessage("", frame)
	} else {
		_, err = sock.SendMessage(frame)
	}
	testutil.Must(t, err)
	eventually(t, "the worker has received the command", func() bool { return len(w.Received()) > received })
	answer, err := sock.RecvMessageBytes(0)
	if err != nil {
		return nil, nil, err
	}
	raw := answer[len(answer)-1]
	m, err := lmcache.Decode(raw)
	return m, raw, err
}

func do(t *testing.T, w *simworker.Worker, m lmcache.Message) lmcache.Message {
	t.Helper()
	ret, _, err := command(t, w, zmq.REQ, lmcache.Append(nil, m), time.Minute)
	testutil.Must(t, err)
	return ret
}

func TestWorker_RegistersStoresEvicts(t *testing.T) {
	c := startController(t)
	w := c.worker("a", func(o *simworker.Options) { o.Capacity = 5 })
	if got := c.info(w); got.IP != "127.0.0.1" || got.Port != int64(w.Port()) || got.PeerInitURL != nil {
		t.Errorf("registered as %+v, want 127.0.0.1:%d without a peer address", got, w.Port())
	}
	if got, want := w.HeartbeatURL(), addr(c.s.Ports().Heartbeat); got != want {
		t.Errorf("heartbeat url %s, want %s", got, want)
	}
	if got := w.Store(tokens(0, 1000)); got != 768 {
		t.Errorf("stored %d tokens of 1000, want the three full chunks", got)
	}
	c.awaitIndex(w)
	// The keys are LMCache's own, recorded for tokens 0 to 599.
	want := uint64(3131758554629441992)
	if !slices.Contains(w.Holds(simworker.LocalCPU), lmcache.Key(want)) {
		t.Error("the first chunk's key is not the one LMCache computes")
	}
	w.Store(tokens(5000, 4*256)) // This evicts the two least recently used chunks of the first prompt.
	c.awaitIndex(w)
	if n := len(w.Holds(simworker.LocalCPU)); n != 5 {
		t.Errorf("got %d chunks, want the capacity of 5", n)
	}
	w.StoreKeys(simworker.LocalDisk, []lmcache.Key{1, 2})
	w.Evict(simworker.LocalDisk, []lmcache.Key{1, 9})
	eventually(t, "the index lists the disk", func() bool { return c.info(w).Keys == 6 })
	for _, l := range c.info(w).Locations {
		if l.Gaps != 0 || !l.Numbered {
			t.Errorf("stream %+v, want numbers without a gap", l)
		}
	}
	w.Deregister()
	eventually(t, "the worker has left", func() bool { return c.log.Registry().Totals().Workers == 0 })
}

// TestWorker_Keep tests that neither a prompt in Options.Keep nor its copy is evicted, but that a clear removes it.
func TestWorker_Keep(t *testing.T) {
	c := startController(t)
	var peers simworker.Peers
	kept := tokens(0, 2*256)
	keep := func(o *simworker.Options) {
		o.Capacity = 5
		o.Keep = [][]int64{kept}
		o.Peers = &peers
	}
	a, b := c.worker("a", keep), c.worker("b", keep)
	a.Store(kept)
	promptTokens := lmcache.TokensOf(kept...)
	do(t, a, &lmcache.MoveWorkerMsg{WorkerEventID: "e", OldPosition: simworker.LocalCPU,
		NewPosition: [2]string{*b.PeerInitURL(), simworker.LocalCPU}, Tokens: &promptTokens, Copy: new(true)})
	for _, w := range []*simworker.Worker{a, b} {
		for i := range 10 {
			w.Store(tokens(5000*(i+1), 2*256))
		}
		holds := w.Holds(simworker.LocalCPU)
		if len(holds) != 5 || !slices.Contains(holds, w.Chunks(kept)[0]) || !slices.Contains(holds, w.Chunks(kept)[1]) {
			t.Errorf("%s holds %v, want five chunks with both of %v", w, holds, w.Chunks(kept))
		}
	}
	c.awaitIndex(a, b)
	do(t, a, &lmcache.ClearWorkerMsg{Location: simworker.LocalCPU})
	if n := len(a.Holds(simworker.LocalCPU)); n != 0 {
		t.Errorf("got %d chunks after a clear, want 0", n)
	}
}

func TestWorker_Commands(t *testing.T) {
	c := startController(t)
	var peers simworker.Peers
	a := c.worker("a", func(o *simworker.Options) { o.Peers = &peers })
	b := c.worker("b", func(o *simworker.Options) { o.Peers = &peers })
	alone := c.worker("alone", nil)
	prompt := tokens(0, 4*256)
	a.Store(prompt)
	alone.Store(prompt)
	promptTokens := lmcache.TokensOf(prompt...)
	move := func(to *simworker.Worker, tokens *[]lmcache.Token) *lmcache.MoveWorkerMsg {
		url := "nowhere:1"
		if to.PeerInitURL() != nil {
			url = *to.PeerInitURL()
		}
		return &lmcache.MoveWorkerMsg{WorkerEventID: "e", OldPosition: simworker.LocalCPU,
			NewPosition: [2]string{url, simworker.LocalCPU}, Tokens: tokens}
	}
	copyToB := move(b, &promptTokens)
	copyToB.Copy = new(true)
	moveToDisk := move(b, &promptTokens)
	moveToDisk.NewPosition[1] = simworker.LocalDisk

	// Each step builds on the previous ones.
	for _, tt := range []struct {
		name             string
		worker           *simworker.Worker
		command          lmcache.Message
		want             lmcache.Message
		wantOnA, wantOnB int // the chunks in their CPU caches afterward
	}{
		{
			name:    "health",
			worker:  a,
			command: &lmcache.HealthWorkerMsg{},
			want:    &lmcache.HealthWorkerRetMsg{},
			wantOnA: 4, wantOnB: 0,
		},
		{
			name:    "copy",
			worker:  a,
			command: copyToB,
			want:    &lmcache.MoveWorkerRetMsg{NumTokens: 1024},
			wantOnA: 4, wantOnB: 4,
		},
		{
			name:    "clear",
			worker:  b,
			command: &lmcache.ClearWorkerMsg{Location: simworker.LocalCPU},
			want:    &lmcache.ClearWorkerRetMsg{NumTokens: 1024},
			wantOnA: 4, wantOnB: 0,
		},
		{
			name:    "clear of disk",
			worker:  a,
			command: &lmcache.ClearWorkerMsg{Location: simworker.LocalDisk},
			want:    &lmcache.ClearWorkerRetMsg{},
			wantOnA: 4, wantOnB: 0,
		},
		{
			name:    "move",
			worker:  a,
			command: move(b, new(promptTokens[:600])),
			want:    &lmcache.MoveWorkerRetMsg{NumTokens: 512},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "move of a prompt whose beginning is gone",
			worker:  a,
			command: move(b, &promptTokens),
			want:    &lmcache.MoveWorkerRetMsg{},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "move to disk",
			worker:  a,
			command: moveToDisk,
			want:    &lmcache.ErrorMsg{Error: "Worker error: Only support moving to cpu for now."},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "move without tokens",
			worker:  a,
			command: move(b, nil),
			want:    &lmcache.ErrorMsg{Error: "Worker error: "},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "move without P2P",
			worker:  alone,
			command: move(b, &promptTokens),
			want:    &lmcache.ErrorMsg{Error: "Worker error: 'P2PBackend'"},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "move to an unknown peer",
			worker:  b,
			command: move(alone, &promptTokens),
			want:    &lmcache.ErrorMsg{Error: "Worker error: no peer at nowhere:1"},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "pin",
			worker:  b,
			command: &lmcache.PinWorkerMsg{Location: simworker.LocalCPU, Tokens: promptTokens},
			want:    &lmcache.PinWorkerRetMsg{NumTokens: 512},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "clear of pinned",
			worker:  b,
			command: &lmcache.ClearWorkerMsg{Location: simworker.LocalCPU},
			want:    &lmcache.ClearWorkerRetMsg{},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:   "compress",
			worker: b,
			command: &lmcache.CompressWorkerMsg{
				Method: "cachegen", Location: simworker.LocalCPU, Tokens: &promptTokens,
			},
			want:    &lmcache.CompressWorkerRetMsg{NumTokens: 512},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:   "decompress by an unknown method",
			worker: b,
			command: &lmcache.DecompressWorkerMsg{
				Method: "zip", Location: simworker.LocalCPU, Tokens: &promptTokens,
			},
			want:    &lmcache.DecompressWorkerRetMsg{},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "compress without tokens",
			worker:  b,
			command: &lmcache.CompressWorkerMsg{Method: "cachegen"},
			want:    &lmcache.ErrorMsg{Error: "Worker error: "},
			wantOnA: 2, wantOnB: 2,
		},
		{
			name:    "unsupported message",
			worker:  a,
			command: &lmcache.CheckFinishWorkerMsg{},
			want:    &lmcache.ErrorMsg{Error: "Unknown message: CheckFinishWorkerMsg"},
			wantOnA: 2, wantOnB: 2,
		},
	} {
		if got := do(t, tt.worker, tt.command); fmt.Sprintf("%#v", got) != fmt.Sprintf("%#v", tt.want) {
			t.Errorf("%s: got %#v, want %#v", tt.name, got, tt.want)
		}
		onA, onB := len(a.Holds(simworker.LocalCPU)), len(b.Holds(simworker.LocalCPU))
		if onA != tt.wantOnA || onB != tt.wantOnB {
			t.Errorf("%s: got %d and %d chunks, want %d and %d", tt.name, onA, onB, tt.wantOnA, tt.wantOnB)
		}
	}
	c.awaitIndex(a, b, alone)
	var hit lmcache.P2PLayout
	var err error
	eventually(t, "the controller has probed a peer", func() bool {
		hit, err = a.Lookup(context.Background(), a.Chunks(prompt))
		return err != nil || hit.InstanceID != ""
	})
	if err != nil || hit.InstanceID != "b" || hit.HitChunks != 2 || hit.PeerInitURL != *b.PeerInitURL() {
		t.Errorf("peer lookup: %+v, %v, want two chunks at b", hit, err)
	}
	if n := len(b.Received()); n != 7 {
		t.Errorf("%d commands recorded at b, want 7", n)
	}
}

func TestWorker_Script(t *testing.T) {
	c := startController(t)
	w := c.worker("a", func(o *simworker.Options) {
		o.Script = map[string]simworker.Scripted{
			"ClearWorkerMsg":  {Message: &lmcache.ClearWorkerRetMsg{NumTokens: 600}},
			"PinWorkerMsg":    {Raw: []byte{0xc1}},
			"HealthWorkerMsg": {Silent: true},
			"*":               {Message: &lmcache.ErrorMsg{Error: "no such location"}},
		}
	})
	if got, ok := do(t, w, &lmcache.ClearWorkerMsg{}).(*lmcache.ClearWorkerRetMsg); !ok || got.NumTokens != 600 {
		t.Errorf("clear: %+v, want the scripted 600", got)
	}
	if got, ok := do(t, w, &lmcache.MoveWorkerMsg{}).(*lmcache.ErrorMsg); !ok || got.Error != "no such location" {
		t.Errorf("move: %+v, want the default script", got)
	}
	if _, raw, err := command(t, w, zmq.DEALER, lmcache.Append(nil, &lmcache.PinWorkerMsg{}),
		time.Minute); err == nil || string(raw) != "\xc1" {
		t.Errorf("pin: % x, %v, want the scripted byte", raw, err)
	}
	if _, _, err := command(t, w, zmq.REQ, lmcache.Append(nil, &lmcache.HealthWorkerMsg{}),
		50*time.Millisecond); err == nil {
		t.Error("health was answered")
	}
	w.Script("HealthWorkerMsg", simworker.Scripted{Delay: time.Millisecond})
	if got := do(t, w, &lmcache.HealthWorkerMsg{}); got.Type() != "HealthWorkerRetMsg" {
		t.Errorf("health after the script changed: %s", got.Type())
	}
	if got, _, err := command(t, w, zmq.REQ, []byte("garbage"), time.Minute); err != nil || got.Type() != "ErrorMsg" {
		t.Errorf("garbage: %v, %v, want ErrorMsg", got, err)
	}
	types := []string{}
	for _, r := range w.Received() {
		if r.Message != nil {
			types = append(types, r.Message.Type())
		} else {
			types = append(types, string(r.Raw))
		}
	}
	want := []string{"ClearWorkerMsg", "MoveWorkerMsg", "PinWorkerMsg", "HealthWorkerMsg", "HealthWorkerMsg", "garbage"}
	if !slices.Equal(types, want) {
		t.Errorf("received %v, want %v", types, want)
	}
}

func TestWorker_FullSyncAfterALoss(t *testing.T) {
	c := startController(t)
	var sentBatches sync.Map
	w := c.worker("a", func(o *simworker.Options) {
		o.HeartbeatInterval, o.HeartbeatDelay = 5*time.Millisecond, time.Millisecond
		o.BatchOps = 1                       // Each event is sent in its own message.
		o.Sync.Lose = func(batch int) bool { // Batch 1 is lost the first time, so the controller asks for it again.
			_, before := sentBatches.LoadOrStore(batch, true)
			return batch == 1 && !before
		}
	})
	w.Store(tokens(0, 10*256))
	c.awaitIndex(w)
	w.LoseNext(2)
	w.Store(tokens(90000, 3*256))
	eventually(t, "the loss was repaired by a full sync", func() bool {
		st := w.Stats()
		return st.SyncsGood == 1 && st.Sent.Lost == 2
	})
	c.awaitIndex(w)
	eventually(t, "the worker stores again", func() bool { return !w.Frozen() })
	if l := c.info(w).Locations[0]; l.Lossy {
		t.Errorf("stream %+v is still lossy", l)
	}
	w.Store(tokens(70000, 256))
	c.awaitIndex(w)
}

func TestWorker_KnownAgainByItsHeartbeat(t *testing.T) {
	c := startController(t)
	w := c.worker("a", func(o *simworker.Options) {
		o.HeartbeatInterval, o.HeartbeatDelay = 5*time.Millisecond, time.Millisecond
	})
	w.Store(tokens(0, 10*256))
	c.awaitIndex(w)
	w.Deregister() // This has the same effect as a controller that has lost its state.
	eventually(t, "the worker has registered again and synced", func() bool { return w.Stats().SyncsGood >= 1 })
	c.awaitIndex(w)
}

func TestWorker_StaysDeregisteredAfterStopHeartbeats(t *testing.T) {
	c := startController(t)
	w := c.worker("a", func(o *simworker.Options) {
		o.HeartbeatInterval, o.HeartbeatDelay = time.Microsecond, time.Microsecond
	})
	eventually(t, "a heartbeat is answered", func() bool { return w.Stats().Heartbeats > 0 })
	w.StopHeartbeats()
	heartbeats := w.Stats().Heartbeats
	w.Deregister()
	eventually(t, "the worker has left", func() bool { return c.log.Registry().Totals().Workers == 0 })
	if got := w.Stats().Heartbeats; got != heartbeats {
		t.Errorf("got %d heartbeats, want %d", got, heartbeats)
	}
}

func TestFleet_SameSeedSameChunks(t *testing.T) {
	holds := func(seed uint64) (out []string) {
		c := startController(t)
		f, err := simworker.NewFleet(simworker.FleetOptions{Instances: 3, Ranks: 2, Seed: seed,
			Endpoints: []simworker.Endpoint{c.endpoint()},
			Worker:    simworker.Options{Capacity: 40, ChunkSize: 16, Sync: quickSync}})
		testutil.Must(t, err)
		testutil.Must(t, f.Start(context.Background()))
		for range 60 {
			f.Step()
		}
		if !f.Flush(10 * time.Second) {
			t.Error("Flush() = false, want all events to be sent")
		}
		c.awaitIndex(f.Workers()...)
		if n := c.log.Registry().Totals(); n.Instances != 3 || n.Workers != 6 || n.Gaps != 0 {
			t.Errorf("totals %+v, want 3 instances, 6 workers, no gap", n)
		}
		for _, w := range f.Workers() {
			keys := w.Holds(simworker.LocalCPU)
			if len(keys) == 0 || len(keys) > 40 {
				t.Errorf("%s holds %d chunks, capacity 40", w, len(keys))
			}
			out = append(out, fmt.Sprint(w, keys))
		}
		testutil.Must(t, f.Restart(context.Background(), 1, 0))
		if n := len(f.Worker(1, 0).Holds(simworker.LocalCPU)); n != 0 {
			t.Errorf("got %d chunks after the restart, want 0", n)
		}
		c.awaitIndex(f.Workers()...)
		testutil.Must(t, f.Stop())
		return out
	}
	first := holds(7)
	if again := holds(7); !slices.Equal(first, again) {
		t.Error("the same seed gives other chunks")
	}
	if other := holds(8); slices.Equal(first, other) {
		t.Error("another seed gives the same chunks")
	}
}

func TestFleet_Run(t *testing.T) {
	c := startController(t)
	f, err := simworker.NewFleet(simworker.FleetOptions{Instances: 2, Seed: 1, Parallel: 2,
		Endpoints: []simworker.Endpoint{c.endpoint()},
		Worker:    simworker.Options{ChunkSize: 16, HeartbeatInterval: 5 * time.Millisecond, Sync: quickSync}})
	testutil.Must(t, err)
	testutil.Must(t, f.Start(context.Background()))
	ctx, cancel := context.WithCancel(context.Background())
	ran := make(chan struct{})
	go func() { defer close(ran); f.Run(ctx, 2000) }()
	eventually(t, "events and heartbeats", func() bool {
		st := f.Stats()
		return st.Sent.Operations > 200 && st.Heartbeats > 4
	})
	cancel()
	<-ran
	testutil.Must(t, f.Stop())
}

func TestOptions_Refusals(t *testing.T) {
	for name, o := range map[string]simworker.Options{
		"no name":         {Pull: "x:1", Reply: "x:2"},
		"deaf, no port":   {Instance: "a", Pull: "x:1", Reply: "x:2", Deaf: true},
		"unknown profile": {Instance: "a", Pull: "x:1", Reply: "x:2", Profile: "md5@0"},
	} {
		if _, err := simworker.New(o); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
	if _, err := simworker.NewFleet(simworker.FleetOptions{}); err == nil {
		t.Error("a fleet without an endpoint has no error")
	}
}

func TestWorker_NobodyAnswers(t *testing.T) {
	l, err := net.Listen("tcp4", "127.0.0.1:0") // It accepts connections, but never responds.
	testutil.Must(t, err)
	defer l.Close()
	w, err := simworker.New(simworker.Options{Instance: "a", Pull: l.Addr().String(), Reply: l.Addr().String(),
		ResponseTimeout: 50 * time.Millisecond})
	testutil.Must(t, err)
	if err := w.Start(context.Background()); err == nil {
		t.Error("Start() = nil without a response, want an error")
	}
	testutil.Must(t, w.Stop())
}
