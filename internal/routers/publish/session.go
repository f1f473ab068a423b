package publish

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

const (
	// batchDelay is how long a session waits after a change, to send it together with later changes.
	batchDelay = 20 * time.Millisecond
	// sendTimeout is how long a router may leave a message unread before it is disconnected.
	sendTimeout = time.Minute
	// checkInterval is how often an idle session checks for scheduled resyncs and for the loss of the leader.
	checkInterval = time.Minute
	// periodicResyncInterval is the minimum time between resyncs of a pod on an outbound connection; jitter
	// adds up to the same again. llm-d silently forgets blocks when its index is full, and pods that were
	// briefly unavailable.
	periodicResyncInterval = 15 * time.Minute
	// unreadableResyncDelay is the time until a stream resynchronizes after it had to omit chunks.
	unreadableResyncDelay = time.Minute
)

var (
	errPodRemoved = errors.New("the pod was removed from the pod map, or its port changed")
	errLeaderLost = errors.New("this replica has lost its leader")
)

// session serves one connection to a router. An outbound session publishes all pods. An inbound session
// publishes the pod whose port the router connected to.
//
// Concurrency: the goroutine that runs sendLoop owns all fields. A second goroutine updates subscriptions.
type session struct {
	publisher     *Publisher
	inboundPod    *podmap.Pod // nil for an outbound session
	link          *zmtp.Link
	subscriptions *subscriptions
	seq           uint64    // sequence number of the last message
	catchUpUntil  time.Time // end of the session's catchUpPeriod
	hadLeader     bool      // this replica has been ready at some point during the session

	streams            map[string]*stream // pod address -> stream; nil until the router has subscribed
	sortedStreams      []*stream
	pendingRetractions []retiredPod
	podsVersion        int // the Publisher.podsVersion that streams reflects, or staleVersion
}

// staleVersion is a session.podsVersion that forces the streams to be reconciled.
const staleVersion = -1

// runSession serves a router until ctx ends or the connection fails. inboundPod is nil for an outbound connection,
// and endpoint is empty for an inbound one.
func (p *Publisher) runSession(
	ctx context.Context, conn io.ReadWriteCloser, inboundPod *podmap.Pod, endpoint string,
) error {
	link, err := zmtp.Connect(ctx, conn, zmtp.Pub, zmtp.MaxTopic)
	if err != nil {
		return err
	}
	s := &session{
		publisher: p, inboundPod: inboundPod, link: link, subscriptions: newSubscriptions(),
		seq:          p.stats.initialSeq(p.opts.Now()),
		catchUpUntil: time.Now().Add(catchUpPeriod), hadLeader: p.opts.Ready() == nil,
		podsVersion: staleVersion,
	}
	connections := &p.stats.outbound
	if s.isInbound() {
		connections = &p.stats.inbound
	} else {
		p.routers.addConnections(endpoint, 1)
		defer p.routers.addConnections(endpoint, -1)
	}
	connections.Add(1)
	defer connections.Add(-1)

	var group panics.Group
	ctx = group.Attach(ctx)
	defer context.AfterFunc(ctx, func() { link.Close() })()
	group.GoErr(func() error { return s.subscriptions.receive(link) })
	group.GoErr(func() error { return s.sendLoop(ctx) })
	return group.Wait()
}

func (s *session) isInbound() bool { return s.inboundPod != nil }

// sendLoop sends events until ctx ends or the session fails.
func (s *session) sendLoop(ctx context.Context) error {
	check := time.NewTicker(checkInterval)
	defer check.Stop()
	for {
		pending, changed, err := s.pendingStreams()
		if err != nil {
			return err
		}
		if len(pending) > 0 {
			if err := s.sendRound(pending); err != nil {
				return err
			}
			continue
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.subscriptions.changed:
		case <-check.C:
			if err := s.checkLeader(); err != nil {
				return err
			}
		case <-changed:
			if !backoff.Sleep(ctx, batchDelay) {
				return context.Cause(ctx)
			}
		}
	}
}

// checkLeader ends an inbound session when the replica loses its leader, so that the router can reconnect to
// a replica with newer state. A session that began without a leader continues.
func (s *session) checkLeader() error {
	if !s.isInbound() {
		return nil
	}
	ready := s.publisher.opts.Ready() == nil
	if !ready && s.hadLeader {
		return errLeaderLost
	}
	if ready && !s.hadLeader {
		s.hadLeader = true
		s.catchUpUntil = time.Now().Add(catchUpPeriod)
	}
	return nil
}

// pendingStreams returns the streams that have events to send, and a channel that is closed when there may
// be more.
func (s *session) pendingStreams() (pending []*stream, changed <-chan struct{}, err error) {
	subscribed, newSubscription := s.subscriptions.poll()
	p := s.publisher
	p.mu.Lock()
	defer p.mu.Unlock()
	if !subscribed {
		return nil, p.changed, nil
	}
	if s.podsVersion != p.podsVersion {
		s.reconcileStreamsLocked()
	}
	if s.isInbound() && len(s.streams) == 0 {
		if pod := p.pods[s.inboundPod.Address]; pod == nil || pod.Pod != *s.inboundPod {
			return nil, nil, errPodRemoved
		}
	}
	now := time.Now()
	for _, st := range s.sortedStreams {
		resyncDue := st.mode == modeDelta && !st.nextResync.IsZero() && now.After(st.nextResync)
		if resyncDue || newSubscription && st.mode != modeRetract {
			st.restart(modeResync)
		}
		if st.mode != modeDelta || st.position != st.group.view.End() {
			pending = append(pending, st)
		}
	}
	return pending, p.changed, nil
}

// sendRound sends one batch for every pending stream in modeDelta, and for the first of the others. Pods are
// resynchronized one at a time because llm-d processes pods concurrently, and can lose a block that one pod
// removes while another pod stores it.
func (s *session) sendRound(pending []*stream) error {
	sentResync := false
	for _, st := range pending {
		if st.mode != modeDelta {
			if sentResync {
				continue
			}
			sentResync = true
		}
		if err := s.sendBatch(st); err != nil {
			return err
		}
	}
	return nil
}

// sendBatch sends the next batch of a stream and advances the stream.
func (s *session) sendBatch(st *stream) error {
	b, reachedEnd := s.nextBatch(st)
	defer b.release()
	b.encode(s.publisher.opts.Source.TokenIDs)
	for _, m := range b.messages {
		if err := s.send(st, m); err != nil {
			return err
		}
	}
	if b.numUnreadable > 0 {
		s.publisher.stats.unreadableChunks.Add(uint64(b.numUnreadable))
		st.scheduleResync(unreadableResyncDelay)
	}
	st.position = b.next
	switch {
	case !reachedEnd && st.mode == modeDelta:
		st.mode = modeResync // a delta is valid only from a position that was the end of the view
	case reachedEnd && st.mode == modeRetract:
		delete(s.streams, st.pod)
		s.podsVersion = staleVersion // the pod may need a new stream
	case reachedEnd && st.mode == modeResync:
		st.mode = modeDelta
		if !s.isInbound() {
			st.scheduleResync(periodicResyncInterval + rand.N(periodicResyncInterval))
		}
	}
	return nil
}

// nextBatch returns the batch at a stream's position, and whether the stream is caught up after sending it.
func (s *session) nextBatch(st *stream) (b *batch, reachedEnd bool) {
	p := s.publisher
	view := st.group.view
	p.mu.Lock()
	defer p.mu.Unlock()
	if 0 < st.position && st.position < view.TruncatedAt() {
		p.stats.missedRemovals.Add(1)
	}
	mode := st.mode
	if now := time.Now(); mode == modeDelta && (now.Before(p.catchUpUntil) || now.Before(s.catchUpUntil)) {
		mode = modeResync
	}
	b = p.batches.get(batchKey{st.group, st.position, mode})
	if mode == modeRetract {
		// The batch may have been cached for a pod that was retired earlier, when the view was shorter.
		return b, b.reachedEnd && b.next == view.End()
	}
	return b, b.reachedEnd
}

// stripBrackets formats an IPv6 address and port as llm-d does, without brackets.
var stripBrackets = strings.NewReplacer("[", "", "]", "")

// send sends a message to the router, unless the router has not subscribed to the message's topic. On an inbound
// connection, send also skips messages about chunks with a cache salt or a LoRA adapter, because the router may ignore
// those fields and would then attribute the chunks to other tenants or to the base model. A skipped message is not an
// error. If sending takes longer than sendTimeout, the connection is closed.
func (s *session) send(st *stream, m message) error {
	topic := "kv@" + stripBrackets.Replace(st.pod) + "@" + m.model
	if s.isInbound() {
		if m.scoped {
			return nil // the router may be vllm-router, which would offer these chunks to all tenants
		}
		topic = s.inboundPod.Topic
	}
	if !s.subscriptions.matches(topic) {
		return nil
	}
	stats := &s.publisher.stats
	s.seq++
	stats.observeSeq(s.seq)
	timeout := time.AfterFunc(sendTimeout, func() {
		stats.sendTimeouts.Add(1)
		s.link.Close()
	})
	defer timeout.Stop()
	if err := s.link.Send([]byte(topic), binary.BigEndian.AppendUint64(nil, s.seq), m.payload); err != nil {
		return err
	}
	stats.events.Add(uint64(m.numEvents))
	stats.bytes.Add(uint64(len(m.payload)))
	return nil
}
