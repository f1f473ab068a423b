package engines

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// minReconnectDelay and maxReconnectDelay bound the exponential backoff between connection attempts.
	minReconnectDelay = 250 * time.Millisecond
	maxReconnectDelay = 5 * time.Second
	// absenceTimeout is how long an engine's blocks stay in the index while the engine is unreachable, or while service
	// discovery no longer reports it.
	absenceTimeout = time.Minute
	// maxRetainedBatchBytes is the payload size above which a stream releases its decoding buffers after the batch.
	maxRetainedBatchBytes = 1 << 20
)

// errNotKVEvents is returned if a socket sends a message without a valid sequence number frame.
var errNotKVEvents = errors.New("the stream does not contain KV events")

// stream receives the KV events of one data-parallel rank of an engine, and applies them to the index.
//
// Concurrency: the goroutine that calls run owns all mutable fields, except connected and lastError.
type stream struct {
	transport     transport
	index         *index
	log           hclog.Logger
	cache         *rankCache // this rank's part of the index
	requestResync func()     // calls Options.Changed for the pod
	modelLearned  func()     // Options.ModelLearned
	eventsAddress string     // HOST:PORT of the PUB socket
	replayAddress string     // HOST:PORT of the replay socket, or "" if the engine has none

	nextSeq       int64          // sequence number of the next expected batch; 0 until a batch has been applied
	batch         kvevents.Batch // decoding buffer, reused for each batch
	sawTopicModel bool           // a topic has supplied a model name, so later topics need no parsing

	// Each of the two warnings of warnAboutUnsupportedEvents is logged only once.
	warnedUnreadable bool
	warnedLookahead  bool

	connected bool                  // true while the PUB socket is connected; guarded by index.mu
	lastError atomic.Pointer[error] // the reason why the stream cannot be read or decoded, or nil
}

// run receives events, and reconnects with backoff after each failure, until ctx ends. It then removes the stream's
// cache from the index.
func (s *stream) run(ctx context.Context) {
	defer s.index.removeCache(s.cache)
	disconnectedAt := time.Now()
	loggedOutage := false
	retry := backoff.Exponential{Initial: minReconnectDelay, Max: maxReconnectDelay}
	for {
		wasConnected, err := s.connectAndReceive(ctx)
		if ctx.Err() != nil {
			return
		}
		s.setError(err)
		if wasConnected {
			disconnectedAt = time.Now()
			loggedOutage = false
			retry.Reset()
		}
		if !loggedOutage {
			s.log.Warn("cannot receive KV events from engine; will retry", "address", s.eventsAddress, "error", err)
			loggedOutage = true
		}
		// A refused connection means that the engine's process has exited, so its cache is gone.
		if errors.Is(err, syscall.ECONNREFUSED) || time.Since(disconnectedAt) > absenceTimeout {
			s.reset()
		}
		if !backoff.Sleep(ctx, retry.Next()) {
			return
		}
	}
}

// connectAndReceive subscribes to the engine, replays the missed batches, and then applies live batches until the
// connection fails or ctx ends. wasConnected is false if the subscription could not be established.
func (s *stream) connectAndReceive(ctx context.Context) (wasConnected bool, err error) {
	conn, err := s.transport.Subscribe(ctx, s.eventsAddress)
	if err != nil {
		return false, err
	}
	defer conn.Close()
	s.clearConnectionError()
	s.setConnected(true)
	defer s.setConnected(false)
	s.log.Info("reading KV events from engine", "address", s.eventsAddress)

	nextSeqAtConnect := s.nextSeq
	s.replayUntil(ctx, endOfBuffer)
	for {
		frames, err := conn.Receive()
		if err != nil {
			return true, err
		}
		seq, payload, ok := kvevents.Split(frames)
		if !ok || seq < 0 {
			return true, errNotKVEvents
		}
		s.readModelFromTopic(frames)
		switch {
		case seq < nextSeqAtConnect:
			// The engine has restarted, and its new process counts from 0.
			s.reset()
			nextSeqAtConnect = 0
		case seq < s.nextSeq:
			// A replay has already delivered this batch.
			continue
		}
		s.replayUntil(ctx, seq)
		s.applyBatch(seq, payload)
	}
}

// applyBatch decodes the batch with sequence number seq, and applies it to the index.
//
// If earlier batches are missing, they may have removed blocks. GPU contents change quickly, so all GPU blocks become
// unconfirmed. The larger tiers keep their blocks for longer, and stay as they are.
func (s *stream) applyBatch(seq int64, payload []byte) {
	if s.nextSeq > 0 && seq > s.nextSeq {
		s.log.Warn("KV events lost; the engine's GPU cache contents are unknown", "batches", seq-s.nextSeq)
		s.index.handleEventGap(s.cache)
	}
	s.nextSeq = seq + 1

	// After a decoding error, the batch still holds the events that precede the error.
	err := s.batch.Read(payload)
	s.setError(err)
	needsResync := s.index.applyBatch(s.cache, &s.batch)
	if needsResync {
		s.requestResync()
	}
	if err != nil {
		s.log.Warn("cannot decode a batch of KV events", "seq", seq, "error", err)
	}
	s.warnAboutUnsupportedEvents()
	if len(payload) > maxRetainedBatchBytes {
		s.batch = kvevents.Batch{}
	}
}

// warnAboutUnsupportedEvents logs a warning for the stream's first batch with unreadable events, and another one for
// its first batch that shows that the engine uses EAGLE speculative decoding.
func (s *stream) warnAboutUnsupportedEvents() {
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

// reset removes all blocks of the stream from the index and restarts the sequence, because the engine's process has
// exited or has been unreachable for too long. reset is idempotent.
func (s *stream) reset() {
	if s.nextSeq > 0 {
		s.nextSeq = 0
		s.index.handleRestart(s.cache)
		s.requestResync()
	}
}

// readModelFromTopic sets the pod's model name from a message whose topic has llm-d's form, kv@ADDRESS@MODEL. A
// configured name takes precedence.
func (s *stream) readModelFromTopic(frames [][]byte) {
	const numFramesWithTopic = 3 // topic, sequence number, payload
	if s.sawTopicModel || len(frames) < numFramesWithTopic {
		return
	}
	topic := frames[len(frames)-numFramesWithTopic]
	addressAndModel, hasPrefix := bytes.CutPrefix(topic, []byte("kv@"))
	_, model, hasModel := bytes.Cut(addressAndModel, []byte("@"))
	if hasPrefix && hasModel {
		s.sawTopicModel = true
		s.index.setModelIfUnknown(s.cache.pod, string(model))
		s.modelLearned()
	}
}

// setConnected records whether the PUB socket is connected, for Stats and Sources.
func (s *stream) setConnected(connected bool) {
	s.index.mu.Lock()
	defer s.index.mu.Unlock()
	s.connected = connected
}

// setError records the reason why the stream cannot be read or decoded, for Sources. A nil error clears the record.
func (s *stream) setError(err error) {
	if err == nil {
		s.lastError.Store(nil)
		return
	}
	s.lastError.Store(new(err))
}

// clearConnectionError clears the recorded error after a successful connect. It keeps errNotKVEvents, so that a socket
// that sent something other than KV events stays reported until it delivers a valid batch.
func (s *stream) clearConnectionError() {
	if err := s.lastError.Load(); err != nil && !errors.Is(*err, errNotKVEvents) {
		s.setError(nil)
	}
}
