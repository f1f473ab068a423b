package simserver

import (
	"context"
	"encoding/hex"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

const (
	// maxPending is how many entries wait for the next report. LMCache drops more than about as
	// many, before it numbers them.
	maxPending = 100_000
	// maxTokenBindings is the number of chunks whose token IDs LMCache remembers for its store events.
	maxTokenBindings = 1 << 16
)

// reports are what the coordinator has not been told yet.
type reports struct {
	batches []batch
	entries int // in all of them
	seq     int // of the last batch sent
	dropped int // entries sent in vain, or not at all

	declare  bool // capacities have to be told
	revision int  // of the last declaration

	lose  bool // see LoseReports
	delay bool // see DelayReports

	// bound and boundEarlier are two generations of the chunk hashes whose token IDs the server knows. LMCache learns
	// token IDs only from an engine's store, so the store event of a fetched chunk usually has none.
	bound, boundEarlier map[string]bool
}

// batch has neighbouring events of one kind in one tier. Its entries are JSON, each with a comma
// behind it.
type batch struct {
	kind, tier, backend string
	entries             []byte
	n                   int
	capacity            int64
}

func (r *reports) store(s *Server, t *tier, o object, c *chunk) { r.add(s, "store", t, o, c) }
func (r *reports) remove(s *Server, t *tier, o object)          { r.add(s, "delete", t, o, nil) }
func (r *reports) access(s *Server, t *tier, o object)          { r.add(s, "access", t, o, nil) }

// bindTokens records that store events can include the token IDs of a chunk.
func (r *reports) bindTokens(hash string) {
	if r.bound == nil || len(r.bound) >= maxTokenBindings/2 {
		r.boundEarlier = r.bound
		r.bound = map[string]bool{}
	}
	r.bound[hash] = true
}

// add queues an event. c is nil unless it is a store.
func (r *reports) add(s *Server, kind string, t *tier, o object, c *chunk) {
	if s.opts.Flush < 0 {
		return
	}
	if r.entries >= maxPending {
		r.dropped++
		return
	}
	b := batch{kind: kind, tier: t.name, backend: t.backend}
	if kind == "access" && t == s.l1 {
		b.backend = ""
	}
	if n := len(r.batches); n == 0 || r.batches[n-1].kind != b.kind || r.batches[n-1].tier != b.tier {
		r.batches = append(r.batches, b)
	}
	last := &r.batches[len(r.batches)-1]
	last.n++
	r.entries++
	e := append(last.entries, `{"key":`...)
	e = s.appendKey(e, o)
	e = append(e, `,"size_bytes":`...)
	if c == nil {
		last.entries = append(e, `0,"token_ids":[],"token_offset":-1},`...)
		return
	}
	e = append(strconv.AppendInt(e, s.opts.ChunkBytes, 10), `,"token_ids":[`...)
	if !r.bound[o.hash] && !r.boundEarlier[o.hash] {
		last.entries = append(e, `],"token_offset":-1},`...)
		return
	}
	for _, id := range c.tokens {
		e = append(strconv.AppendUint(e, uint64(id), 10), ',')
	}
	e = append(e[:len(e)-1], `],"token_offset":`...)
	last.entries = append(strconv.AppendInt(e, int64(c.offset), 10), `},`...)
}

// appendKey appends a key as LMCache writes it.
func (s *Server) appendKey(b []byte, o object) []byte {
	b = append(b, `{"chunk_hash_hex":"`...)
	b = hex.AppendEncode(b, []byte(o.hash))
	b = appendText(append(b, `","model_name":`...), o.model)
	b = strconv.AppendInt(append(b, `,"kv_rank":`...), chunks.KVRank(s.opts.Ranks, o.rank), 10)
	b = strconv.AppendInt(append(b, `,"object_group_id":`...), int64(o.group), 10)
	b = appendText(append(b, `,"cache_salt":`...), s.opts.Salt)
	return append(b, '}')
}

// take returns the next report as JSON and what it contains, or nothing if there is no news.
func (s *Server) take() (body []byte, batches, entries int, declared bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	r := &s.reports
	if r.delay {
		return nil, 0, 0, false
	}
	all := r.batches
	if declared = r.declare; declared {
		r.declare = false
		r.revision++
		var first []batch
		for _, t := range s.tiers {
			if t.capacity > 0 {
				first = append(first, batch{kind: "config", tier: t.name, backend: t.backend,
					capacity: int64(t.capacity) * s.opts.ChunkBytes})
			}
		}
		all = append(first, all...)
	}
	if len(all) == 0 {
		return nil, 0, 0, false
	}
	entries = r.entries
	r.batches, r.entries = nil, 0
	now := float64(time.Now().Add(s.opts.ClockSkew).UnixMicro()) / 1e6
	size := 0
	for _, x := range all {
		size += len(x.entries) + 256
	}
	b := append(make([]byte, 0, size), `{"batches":[`...)
	for _, x := range all {
		r.seq++
		b = appendText(append(b, `{"instance_id":`...), s.opts.ID)
		b = strconv.AppendInt(append(b, `,"incarnation":`...), s.opts.Incarnation, 10)
		b = strconv.AppendInt(append(b, `,"seq":`...), int64(r.seq), 10)
		b = appendText(append(b, `,"event_type":`...), x.kind)
		b = appendText(append(b, `,"tier":`...), x.tier)
		b = appendText(append(b, `,"backend":`...), x.backend)
		b = append(append(b, `,"entries":[`...), x.entries[:max(len(x.entries)-1, 0)]...)
		b = strconv.AppendFloat(append(b, `],"shared":false,"ts":`...), now, 'f', 6, 64)
		b = strconv.AppendInt(append(b, `,"capacity_bytes":`...), x.capacity, 10)
		revision := 0
		if x.kind == "config" {
			revision = r.revision
		}
		b = strconv.AppendInt(append(b, `,"capacity_revision":`...), int64(revision), 10)
		b = strconv.AppendInt(append(b, `,"dropped_events":`...), int64(r.dropped), 10)
		b = append(b, `},`...)
	}
	return append(b[:len(b)-1], `]}`...), len(all), entries, declared
}

var errReportLost = errors.New("report dropped by LoseReports")

// Report sends the pending events now and waits for the response. The events of a failed report are lost.
func (s *Server) Report(ctx context.Context) {
	if s.opts.Flush < 0 {
		return
	}
	select {
	case s.reportSlot <- struct{}{}:
		defer func() { <-s.reportSlot }()
	case <-ctx.Done():
		return
	}
	body, batches, entries, declared := s.take()
	if body == nil {
		return
	}
	s.mu.Lock()
	lose := s.reports.lose
	s.mu.Unlock()
	err := errReportLost
	if !lose {
		ctx, cancel := context.WithTimeout(ctx, s.opts.Patience)
		defer cancel()
		err = s.coord.call(ctx, http.MethodPost, "/events", body)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		s.reports.dropped += entries
		s.reports.declare = s.reports.declare || declared // the only thing that is sent again
		return
	}
	s.stats.Batches += batches
	s.stats.Entries += entries
}

// keepReporting sends reports until loop ends. A report in flight continues until requests ends.
func (s *Server) keepReporting(loop, requests context.Context) {
	for s.opts.Clock.For(loop, s.opts.Flush) {
		s.Report(requests)
	}
}

// LoseReports makes all reports fail, or ends that fault. The coordinator notices the loss with the next report that
// it receives, from the gap in the sequence numbers and from dropped_events.
func (s *Server) LoseReports(lose bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reports.lose = lose
}

// DelayReports holds back all events, or ends that fault. Nothing is lost, and heartbeats continue.
func (s *Server) DelayReports(delay bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reports.delay = delay
}

// full reports whether more events would soon be dropped.
func (s *Server) full() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.reports.entries >= maxPending/2
}
