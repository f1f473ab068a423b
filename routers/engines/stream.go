package engines

import (
	"bytes"
	"context"
	"errors"
	"math"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/routers/kvevents"
)

const (
	// The pause after a connection has failed.
	minPause, maxPause = 250 * time.Millisecond, 5 * time.Second
	// maxAway is how long what is known of an engine outlives the connection.
	maxAway = time.Minute
	// replayLimit is how long replays may take on a busy machine. Meanwhile, new events wait at the engine.
	replayLimit = 2 * time.Minute
	// A replay may say nothing for this long before it begins, and then.
	firstSilence, maxSilence = 20 * time.Second, time.Second
	// largeBatch is a payload after which the memory for batches is given back.
	largeBatch = 1 << 20
)

var errNoEvents = errors.New("the stream does not contain KV events")

// stream follows the events of one process of an engine. It is owned by run.
type stream struct {
	network network
	index   *index
	log     hclog.Logger
	cache   *cache
	changed func() // what routers know of the pod
	events  string // where it publishes
	replay  string // where it repeats; "" if it does not

	next  int64 // number of the message after the last one that was applied; 0 if nothing is known
	batch kvevents.Batch
	named bool // the topic has named the model

	warnedUnreadable, warnedLookahead bool

	connected bool // guarded by index.mu

	lastError atomic.Pointer[error] // why the stream cannot be read; nil if it can
}

func (s *stream) run(ctx context.Context) {
	defer s.index.leave(s.cache)
	lost, said := time.Now(), false
	retry := backoff.Exponential{Initial: minPause, Max: maxPause}
	for {
		connected, err := s.follow(ctx)
		if ctx.Err() != nil {
			return
		}
		s.setError(err)
		if connected {
			lost, said = time.Now(), false
			retry.Reset()
		}
		if !said {
			s.log.Warn("cannot receive KV events from engine; will retry", "address", s.events, "error", err)
			said = true
		}
		// Where nobody listens, the process has ended, and its cache with it.
		if errors.Is(err, syscall.ECONNREFUSED) || time.Since(lost) > maxAway {
			s.forget()
		}
		if !backoff.For(ctx, retry.Next()) {
			return
		}
	}
}

// follow applies what the engine tells, until the connection ends.
func (s *stream) follow(ctx context.Context) (connected bool, err error) {
	live, err := s.network.Subscribe(ctx, s.events)
	if err != nil {
		return false, err
	}
	defer live.Close()
	s.clearConnectionError()
	s.connects(true)
	defer s.connects(false)
	s.log.Info("reading KV events from engine", "address", s.events)

	before := s.next
	s.catchUp(ctx, math.MaxInt64)
	for {
		frames, err := live.Receive()
		if err != nil {
			return true, err
		}
		number, payload, ok := kvevents.Split(frames)
		if !ok || number < 0 {
			return true, errNoEvents
		}
		s.topic(frames)
		switch {
		case number < before: // a new process, which counts from 0
			s.forget()
			before = 0
		case number < s.next: // the replay had it
			continue
		}
		s.catchUp(ctx, number)
		s.apply(number, payload)
	}
}

// catchUp applies what was missed before a message, as far as the engine still has it. vLLM up to 0.32 leaves out what
// its replay socket does not take at once, often the end mark, too. So it is asked again from there.
func (s *stream) catchUp(ctx context.Context, number int64) {
	if s.replay == "" {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, replayLimit)
	defer cancel()
	for s.next < number {
		from := s.next
		whole, err := s.ask(ctx, number)
		if whole {
			return
		}
		if s.next == from || ctx.Err() != nil {
			s.log.Warn("cannot replay missed KV events", "address", s.replay, "error", err)
			return
		}
	}
}

// ask applies a replay up to a message, and reports whether nothing is left out of it. What comes before its beginning,
// the engine no longer has.
func (s *stream) ask(ctx context.Context, number int64) (whole bool, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	missed, err := s.network.Replay(ctx, s.replay, s.next)
	if err != nil {
		return false, err
	}
	defer missed.Close()
	silence := time.AfterFunc(firstSilence, cancel)
	defer silence.Stop()
	for begun := false; s.next < number; begun = true {
		frames, err := missed.Receive()
		if err != nil {
			return false, err
		}
		silence.Reset(maxSilence)
		n, payload, ok := kvevents.Split(frames)
		switch {
		case !ok:
			return false, errNoEvents
		case n == kvevents.End:
			return number == math.MaxInt64, nil
		case n > s.next && begun:
			return false, nil
		case n >= number:
			return true, nil
		case n >= s.next:
			s.topic(frames)
			s.apply(n, payload)
		}
	}
	return true, nil
}

// apply applies a batch. If others before it are lost, blocks may have gone with them. The GPU
// changes all the time, so everything there is forgotten; larger tiers keep what they have longer.
func (s *stream) apply(number int64, payload []byte) {
	if s.next > 0 && number > s.next {
		s.log.Warn("KV events lost; the engine's GPU cache contents are unknown", "batches", number-s.next)
		s.index.miss(s.cache)
	}
	s.next = number + 1
	err := s.batch.Read(payload)
	s.setError(err)
	if s.index.apply(s.cache, &s.batch) {
		s.changed()
	}
	if err != nil {
		s.log.Warn("cannot decode a batch of KV events", "seq", number, "error", err)
	}
	s.warnOnce()
	if len(payload) > largeBatch {
		s.batch = kvevents.Batch{}
	}
}

// warnOnce logs the first batch with unreadable events, and the first batch from an engine that runs EAGLE.
func (s *stream) warnOnce() {
	if s.batch.Lost > 0 && !s.warnedUnreadable {
		s.warnedUnreadable = true
		s.log.Warn("skipping KV events in an unsupported format; lookups will miss their blocks",
			"hint", "sparse Mamba blocks and the token pairs of SGLang with EAGLE are not supported; "+
				`kvctrl_engine_events_total{kind="unreadable"} counts the skipped events`)
	}
	if s.batch.HasLookahead() && !s.warnedLookahead {
		s.warnedLookahead = true
		s.log.Warn("the engine's block hashes cover lookahead tokens (EAGLE speculative decoding); " +
			"lookups may overestimate its GPU prefix by one block, and vllm_hash in the pod map has no effect")
	}
}

// forget forgets the engine's process and all that it had.
func (s *stream) forget() {
	if s.next > 0 {
		s.next = 0
		s.index.restart(s.cache)
		s.changed()
	}
}

// topic takes the model's name from a topic of the form that llm-d wants, kv@ADDRESS@MODEL.
func (s *stream) topic(frames [][]byte) {
	if s.named || len(frames) < 3 {
		return
	}
	address, isOne := bytes.CutPrefix(frames[len(frames)-3], []byte("kv@"))
	if _, model, found := bytes.Cut(address, []byte("@")); isOne && found {
		s.named = true
		s.index.model(s.cache.pod, model)
	}
}

func (s *stream) connects(now bool) {
	s.index.mu.Lock()
	defer s.index.mu.Unlock()
	s.connected = now
}
