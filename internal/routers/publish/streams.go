package publish

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"
)

// streamMode determines which events a stream sends.
type streamMode uint8

const (
	// modeDelta sends only changes. The router has exactly the view's state at the stream's position.
	modeDelta streamMode = iota
	// modeResync sends the full state of each chunk, because the router's state is unknown.
	modeResync
	// modeRetract removes every chunk of the view. The stream ends afterwards.
	modeRetract
)

// stream is a session's cursor in the events of one pod.
type stream struct {
	pod              string // address
	group            *podGroup
	position         uint64
	mode             streamMode
	resyncGeneration int       // the last pod.resyncGeneration that the stream has acted on
	nextResync       time.Time // zero if no resync is scheduled
}

// restart rewinds the stream to the start of its view.
func (st *stream) restart(mode streamMode) {
	st.position = 0
	st.mode = mode
	st.nextResync = time.Time{}
}

// scheduleResync makes the stream resynchronize after the delay, unless an earlier resync is scheduled.
func (st *stream) scheduleResync(delay time.Duration) {
	if at := time.Now().Add(delay); st.nextResync.IsZero() || at.Before(st.nextResync) {
		st.nextResync = at
	}
}

// reconcileStreamsLocked starts, restarts and retracts streams to match the publisher's pods. The caller
// holds Publisher.mu.
func (s *session) reconcileStreamsLocked() {
	p := s.publisher
	s.podsVersion = p.podsVersion
	if s.streams == nil {
		s.streams = map[string]*stream{}
		s.pendingRetractions = slices.Clone(p.retiredPods)
	}
	for address, st := range s.streams {
		switch pod := p.pods[address]; {
		case st.mode == modeRetract:
		case s.groupOf(pod) != st.group:
			st.restart(modeRetract)
		case pod.resyncGeneration != st.resyncGeneration:
			st.restart(modeResync)
			st.resyncGeneration = pod.resyncGeneration
			p.stats.resyncs.Add(1)
		}
	}
	s.pendingRetractions = slices.DeleteFunc(s.pendingRetractions, s.startRetractionLocked)
	for address, pod := range p.pods {
		if group := s.groupOf(pod); group != nil && s.streams[address] == nil {
			s.streams[address] = &stream{
				pod: address, group: group, mode: modeResync, resyncGeneration: pod.resyncGeneration,
			}
			p.stats.resyncs.Add(1)
		}
	}
	// Streams of the same group are adjacent, so that they find each other's batches in the cache.
	s.sortedStreams = slices.SortedFunc(maps.Values(s.streams), func(a, b *stream) int {
		return cmp.Or(strings.Compare(a.group.key, b.group.key), cmp.Compare(a.group.tiers, b.group.tiers),
			strings.Compare(a.pod, b.pod))
	})
}

// groupOf returns the group whose events this session sends for a pod, or nil if it sends none.
func (s *session) groupOf(pod *pod) *podGroup {
	switch {
	case pod == nil:
		return nil
	case !s.isInbound():
		return pod.outbound
	case *s.inboundPod == pod.Pod:
		return pod.inbound
	}
	return nil
}

// startRetractionLocked starts a stream that removes what an earlier connection may have published for a
// retired pod. It returns false if the caller must try again after the pod's current stream has ended.
func (s *session) startRetractionLocked(retired retiredPod) (done bool) {
	address := retired.Address
	group := retired.outbound
	if s.isInbound() {
		if retired.Address != s.inboundPod.Address && retired.Events != s.inboundPod.Events {
			return true
		}
		address = s.inboundPod.Address
		group = retired.inbound
	}
	if group == nil || group == s.groupOf(s.publisher.pods[address]) {
		return true
	}
	if s.streams[address] != nil {
		return false
	}
	s.streams[address] = &stream{pod: address, group: group, mode: modeRetract}
	return true
}
