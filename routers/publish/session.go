package publish

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/internal/zmtp"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// session is a connection to a router. It is told of all pods, or of one if the router has dialled
// that one's port.
type session struct {
	p    *Publisher
	only *podmap.Pod // nil for all
	to   *zmtp.Link
	seq  uint64
	// Until then, the router may know chunks that are new here: from another replica, which was ahead of this one.
	unsure time.Time
	alone  bool // this replica had no leader when the session began

	// What tell knows of the pods.
	streams  map[string]*stream // nil until the router has subscribed
	order    []*stream          // those of one audience are together
	left     []*formerly        // to be taken back before there is a stream for such a pod
	arranged int                // the Publisher's

	mu         sync.Mutex
	filters    map[string]bool
	subscribed bool          // since the streams began
	woken      chan struct{} // capacity 1
}

// stream is what the router is told of a pod.
type stream struct {
	pod string
	*audience
	at     uint64
	how    how
	stated int // the pod's
	repeat time.Time
}

// maxFilters is how many subscriptions of a router count.
const maxFilters = 1024

// errPodGone ends the session of a pod that the map no longer has at this port.
var errPodGone = errors.New("the pod was removed from the pod map, or its port changed")

// errAlone ends the session of a router that had better dial another replica.
var errAlone = errors.New("this replica has lost its leader")

// meet runs a session with a router until ctx or the connection ends.
func (p *Publisher) meet(ctx context.Context, c io.ReadWriteCloser, only *podmap.Pod) error {
	to, err := zmtp.Connect(ctx, c, zmtp.Pub, zmtp.MaxTopic)
	if err != nil {
		return err
	}
	s := &session{p: p, only: only, to: to, seq: p.figures.begin(), unsure: time.Now().Add(catchUp),
		alone:    p.opts.Ready() != nil,
		arranged: -1, filters: map[string]bool{}, woken: make(chan struct{}, 1)}
	p.figures.routers(only, 1)
	defer p.figures.routers(only, -1)
	both, ctx := errgroup.WithContext(ctx)
	defer context.AfterFunc(ctx, func() { to.Close() })()
	both.Go(s.listen)
	both.Go(func() error { return s.tell(ctx) })
	return both.Wait()
}

// listen reads what the router subscribes to. A router that binds sends all its subscriptions again
// whenever anybody connects to it, so that only new ones count.
func (s *session) listen() error {
	for {
		topic, on, err := s.to.Next()
		if err != nil {
			return err
		}
		s.mu.Lock()
		if !on {
			delete(s.filters, topic)
		} else if !s.filters[topic] && len(s.filters) < maxFilters {
			s.filters[topic], s.subscribed = true, true
		}
		s.mu.Unlock()
		select {
		case s.woken <- struct{}{}:
		default:
		}
	}
}

// tell sends what there is, until ctx ends or the router does not read.
func (s *session) tell(ctx context.Context) error {
	look := time.NewTicker(repeat / 15)
	defer look.Stop()
	for {
		due, changed, err := s.due()
		if err != nil {
			return err
		}
		// What is new goes out for all. But everything is repeated for one pod after the other: llm-d
		// works on several at a time, and can lose a block that two of them take back and store.
		repeated := false
		for _, stream := range due {
			if stream.how != changes {
				if repeated {
					continue
				}
				repeated = true
			}
			if err := s.advance(stream); err != nil {
				return err
			}
		}
		if len(due) > 0 {
			continue
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.woken:
		case <-look.C:
			if s.only == nil {
				continue
			}
			switch ready := s.p.opts.Ready() == nil; {
			case ready && s.alone:
				s.alone, s.unsure = false, time.Now().Add(catchUp)
			case !ready && !s.alone:
				return errAlone
			}
		case <-changed:
			if !pause.For(ctx, gather) {
				return context.Cause(ctx)
			}
		}
	}
}

// due returns the streams with something to tell, and a channel that is closed when there may be
// more.
func (s *session) due() (due []*stream, changed <-chan struct{}, err error) {
	s.mu.Lock()
	silent, anew := len(s.filters) == 0, s.subscribed
	s.subscribed = false
	s.mu.Unlock()

	s.p.mu.Lock()
	defer s.p.mu.Unlock()
	changed = s.p.changed
	if silent {
		return nil, changed, nil
	}
	if s.arranged != s.p.arranged {
		s.arrange()
	}
	if s.only != nil && len(s.order) == 0 {
		if pod := s.p.pods[s.only.Address]; pod == nil || pod.Pod != *s.only {
			return nil, nil, errPodGone
		}
	}
	now := time.Now()
	for _, st := range s.order {
		if anew && st.how != goodbye || s.only == nil && st.how == changes && now.After(st.repeat) {
			st.at, st.how = 0, again
		}
		if st.how != changes || st.at != st.view.End() {
			due = append(due, st)
		}
	}
	return due, changed, nil
}

// arrange begins and ends streams as the map has it. The caller holds the Publisher's mu.
func (s *session) arrange() {
	s.arranged = s.p.arranged
	if s.streams == nil {
		s.streams, s.left = map[string]*stream{}, slices.Clone(s.p.left)
	}
	for address, st := range s.streams {
		switch pod := s.p.pods[address]; {
		case st.how == goodbye:
		case s.audience(pod) != st.audience:
			st.at, st.how = 0, goodbye
		case pod.stated != st.stated:
			st.at, st.how, st.stated = 0, again, pod.stated
			s.p.figures.restated.Add(1)
		}
	}
	s.left = slices.DeleteFunc(s.left, s.takeBack)
	for address, pod := range s.p.pods {
		if a := s.audience(pod); a != nil && s.streams[address] == nil {
			s.streams[address] = &stream{pod: address, audience: a, how: again, stated: pod.stated}
			s.p.figures.restated.Add(1)
		}
	}
	s.order = s.order[:0]
	for _, st := range s.streams {
		s.order = append(s.order, st)
	}
	slices.SortFunc(s.order, byAudience)
}

// audience returns with whom a pod is told here, or nil if it is not.
func (s *session) audience(pod *pod) *audience {
	switch {
	case pod == nil:
		return nil
	case s.only == nil:
		return pod.dialled
	case *s.only == pod.Pod:
		return pod.dialling
	}
	return nil
}

// takeBack begins to take back what the router may have heard of a pod as it was, and reports whether
// that needs no other call.
func (s *session) takeBack(was *formerly) bool {
	address, a := was.Address, was.dialled
	if s.only != nil {
		if was.Address != s.only.Address && was.Events != s.only.Events {
			return true
		}
		address, a = s.only.Address, was.dialling
	}
	if a == nil || a == s.audience(s.p.pods[address]) {
		return true
	}
	if s.streams[address] != nil { // one after the other
		return false
	}
	s.streams[address] = &stream{pod: address, audience: a, how: goodbye}
	return true
}

// advance sends the next batch of a stream.
func (s *session) advance(st *stream) error {
	p := s.p
	p.mu.Lock()
	if 0 < st.at && st.at < st.view.Lost() {
		p.figures.missed.Add(1)
	}
	how := st.how
	if now := time.Now(); how == changes && (now.Before(p.unsure) || now.Before(s.unsure)) {
		how = again
	}
	b := p.next(batchKey{st.audience, st.at, how, st.engineNames && s.only == nil})
	whole := b.whole && (how != goodbye || b.to == st.view.End()) // another pod may have left before
	p.mu.Unlock()
	for _, m := range b.encode() {
		if err := s.send(st, m); err != nil {
			return err
		}
	}
	switch st.at = b.to; {
	case !whole && st.how == changes:
		st.how = again
	case whole && st.how == goodbye: // if the pod is still there, it begins anew
		delete(s.streams, st.pod)
		s.arranged = -1
	case whole:
		if st.how == again {
			st.repeat = time.Now().Add(repeat + rand.N(repeat))
		}
		st.how = changes
	}
	return nil
}

// bare writes addresses as llm-d does, which leaves the brackets of IPv6 out.
var bare = strings.NewReplacer("[", "", "]", "")

// send sends a message, if it is for this router.
func (s *session) send(st *stream, m message) error {
	topic := "kv@" + bare.Replace(st.pod) + "@" + m.model
	if s.only != nil {
		topic = s.only.Topic
	}
	if s.only != nil && m.apart || !s.wants(topic) { // vllm-router would offer salted ones to all tenants
		return nil
	}
	s.seq++
	s.p.figures.raise(s.seq)
	late := time.AfterFunc(patience, func() {
		s.p.figures.cut.Add(1)
		s.to.Close()
	})
	defer late.Stop()
	if err := s.to.Send([]byte(topic), binary.BigEndian.AppendUint64(nil, s.seq), m.payload); err != nil {
		return err
	}
	s.p.figures.events.Add(uint64(m.events))
	s.p.figures.bytes.Add(uint64(len(m.payload)))
	return nil
}

// wants reports whether a topic begins with anything that the router subscribes to.
func (s *session) wants(topic string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for beginning := range s.filters {
		if strings.HasPrefix(topic, beginning) {
			return true
		}
	}
	return false
}

// byAudience puts those together that are told the same, because they share batches.
func byAudience(a, b *stream) int {
	return cmp.Or(strings.Compare(a.server, b.server), cmp.Compare(a.tiers, b.tiers), strings.Compare(a.pod, b.pod))
}
