package mpmodel

import (
	"encoding/hex"
	"encoding/json"
	"maps"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

const (
	// MaxPendingEvents is how many events can wait for the next report. LMCache drops further events before it numbers
	// or counts them, so only Counters.DroppedEvents shows the loss.
	MaxPendingEvents = 100_000
	// maxTokenBindings is the number of chunks whose token IDs LMCache remembers for its store events.
	maxTokenBindings = 1 << 16
)

// EventType is LMCache's name for the type of a batch.
type EventType string

// The event types.
const (
	StoreEvent  EventType = "store"
	DeleteEvent EventType = "delete"
	AccessEvent EventType = "access"
	ConfigEvent EventType = "config"
)

// Batch holds consecutive events of one type in one tier.
type Batch struct {
	Seq     int
	Type    EventType
	Tier    Tier
	Backend string
	// Parts are the objects of the events. Chunk is nil unless the event carries token IDs.
	Parts []Part
	// CapacityBytes and Revision are set in a config batch.
	CapacityBytes int64
	Revision      int
}

// Report is the content of one POST /events.
type Report struct {
	Batches []Batch
	Events  int // in all batches

	cfg      *Config
	dropped  int
	declares bool
}

// eventQueue holds the events that have not been reported yet.
type eventQueue struct {
	batches  []Batch
	events   int  // in all batches
	seq      int  // of the last batch that was taken
	declare  bool // the next report declares the capacities
	revision int  // of the last declaration
	flooded  bool // see FloodQueue

	// bound and boundEarlier are two generations of the chunk hashes whose token IDs the server knows. LMCache learns
	// token IDs only from an engine's store, so the store event of a fetched chunk usually has none.
	bound, boundEarlier map[string]bool
}

// bindTokens records that store events can include the token IDs of a chunk.
func (q *eventQueue) bindTokens(hash string) {
	if q.bound == nil || len(q.bound) >= maxTokenBindings/2 {
		q.boundEarlier = q.bound
		q.bound = map[string]bool{}
	}
	q.bound[hash] = true
}

func (s *Server) queueEvent(kind EventType, t *tier, p Part) {
	q := &s.events
	if s.QueueFull() {
		s.counters.DroppedEvents++
		return
	}
	if t == s.l1 && kind != AccessEvent {
		s.countL1Change(kind, p.Salt)
	}
	if s.cfg.NoEvents {
		return
	}
	if n := len(q.batches); n == 0 || q.batches[n-1].Type != kind || q.batches[n-1].Tier != t.name {
		b := Batch{Type: kind, Tier: t.name, Backend: s.backendOf(t)}
		if kind == AccessEvent && t == s.l1 {
			b.Backend = ""
		}
		q.batches = append(q.batches, b)
	}
	if p.Chunk != nil && !q.bound[p.Hash] && !q.boundEarlier[p.Hash] {
		p.Chunk = nil
	}
	last := &q.batches[len(q.batches)-1]
	last.Parts = append(last.Parts, p)
	q.events++
}

// FloodQueue keeps the event queue full, as a burst of requests does, or ends that.
func (s *Server) FloodQueue(on bool) { s.events.flooded = on }

// QueueFull reports whether the server drops new events.
func (s *Server) QueueFull() bool { return s.events.flooded || s.events.events >= MaxPendingEvents }

// KeyFlow counts the objects that have entered and left L1.
type KeyFlow struct{ Written, Removed int64 }

// L1Flows returns the flow of each cache salt. LMCache derives these metrics from the events in its queue.
func (s *Server) L1Flows() map[string]KeyFlow { return maps.Clone(s.l1Flows) }

func (s *Server) countL1Change(kind EventType, salt string) {
	flow := s.l1Flows[salt]
	if kind == StoreEvent {
		flow.Written++
	} else {
		flow.Removed++
	}
	s.l1Flows[salt] = flow
}

// PendingEvents returns the number of events that wait for the next report.
func (s *Server) PendingEvents() int { return s.events.events }

// DeclareCapacities makes the next report start with the capacities of the tiers, as after a registration.
func (s *Server) DeclareCapacities() { s.events.declare = true }

// TakeReport removes the pending events and numbers their batches. It returns nil if there is nothing to report.
func (s *Server) TakeReport(now time.Time) *Report {
	s.Advance(now)
	q := &s.events
	r := &Report{Events: q.events, cfg: &s.cfg, dropped: s.counters.LostEvents, declares: q.declare}
	if q.declare {
		q.revision++
		for _, t := range s.tiers {
			if t.capacity > 0 || s.l1.capacity > 0 { // An adapter without a limit declares 0.
				r.Batches = append(r.Batches, Batch{
					Type: ConfigEvent, Tier: t.name, Backend: s.backendOf(t),
					CapacityBytes: int64(t.capacity) * s.cfg.ObjectBytes, Revision: q.revision,
				})
			}
		}
	}
	r.Batches = append(r.Batches, q.batches...)
	q.batches = nil
	q.events = 0
	q.declare = false
	if len(r.Batches) == 0 {
		return nil
	}
	for i := range r.Batches {
		q.seq++
		r.Batches[i].Seq = q.seq
	}
	return r
}

// ReportFailed counts the events of a report as dropped. LMCache sends nothing again except its capacities.
func (s *Server) ReportFailed(r *Report) {
	s.counters.LostEvents += r.Events
	s.events.declare = s.events.declare || r.declares
}

// AppendJSON appends the request body, with a timestamp by the server's clock. Unlike the methods of Server, it may be
// called concurrently with them.
func (r *Report) AppendJSON(b []byte, sent time.Time) []byte {
	keys := KeyEncoder{Ranks: r.cfg.Engines[0].Ranks}
	id := quote(r.cfg.ID)
	b = append(b, `{"batches":[`...)
	for _, batch := range r.Batches {
		b = append(append(b, `{"instance_id":`...), id...)
		b = strconv.AppendInt(append(b, `,"incarnation":`...), r.cfg.Incarnation, 10)
		b = strconv.AppendInt(append(b, `,"seq":`...), int64(batch.Seq), 10)
		b = append(append(b, `,"event_type":"`...), batch.Type...)
		b = append(append(b, `","tier":"`...), batch.Tier...)
		b = append(append(b, `","backend":"`...), batch.Backend...)
		b = append(b, `","entries":[`...)
		for i, p := range batch.Parts {
			if i > 0 {
				b = append(b, ',')
			}
			b = append(keys.Append(append(b, `{"key":`...), p.Object), `,"size_bytes":`...)
			if batch.Type == StoreEvent {
				b = strconv.AppendInt(b, r.cfg.ObjectBytes, 10)
			} else {
				b = append(b, '0')
			}
			b = appendTokens(b, p.Chunk)
		}
		b = strconv.AppendBool(append(b, `],"shared":`...), batch.Tier == L2 && r.cfg.SharedL2)
		b = strconv.AppendFloat(append(b, `,"ts":`...), float64(sent.UnixMicro())/1e6, 'f', 6, 64)
		b = strconv.AppendInt(append(b, `,"capacity_bytes":`...), batch.CapacityBytes, 10)
		b = strconv.AppendInt(append(b, `,"capacity_revision":`...), int64(batch.Revision), 10)
		b = strconv.AppendInt(append(b, `,"dropped_events":`...), int64(r.dropped), 10)
		b = append(b, `},`...)
	}
	return append(b[:len(b)-1], `]}`...)
}

// appendTokens appends the last fields of an event. c may be nil.
func appendTokens(b []byte, c *Chunk) []byte {
	if c == nil {
		return append(b, `,"token_ids":[],"token_offset":-1}`...)
	}
	b = append(b, `,"token_ids":[`...)
	for _, id := range c.Tokens {
		b = append(strconv.AppendUint(b, uint64(id), 10), ',')
	}
	b = append(b[:len(b)-1], `],"token_offset":`...)
	return append(strconv.AppendInt(b, int64(c.Offset), 10), '}')
}

// KeyEncoder writes keys as LMCache does. It quotes a model and salt only once for consecutive keys.
type KeyEncoder struct {
	Ranks int

	model, salt             string
	quotedModel, quotedSalt []byte
}

// Append appends the JSON form of an object's key.
func (e *KeyEncoder) Append(b []byte, o Object) []byte {
	if e.quotedModel == nil || o.Model != e.model || o.Salt != e.salt {
		e.model, e.salt = o.Model, o.Salt
		e.quotedModel, e.quotedSalt = quote(o.Model), quote(o.Salt)
	}
	b = hex.AppendEncode(append(b, `{"chunk_hash_hex":"`...), []byte(o.Hash))
	b = append(append(b, `","model_name":`...), e.quotedModel...)
	b = strconv.AppendInt(append(b, `,"kv_rank":`...), chunks.KVRank(e.Ranks, o.Rank), 10)
	b = strconv.AppendInt(append(b, `,"object_group_id":`...), int64(o.Group), 10)
	return append(append(append(b, `,"cache_salt":`...), e.quotedSalt...), '}')
}

func quote(text string) []byte {
	quoted, err := json.Marshal(text)
	if err != nil {
		panic("bug: a string as JSON: " + err.Error())
	}
	return quoted
}

// backendOf returns the backend of a tier in events. Servers with different adapters can share one L2.
func (s *Server) backendOf(t *tier) string {
	if t.name == L2 {
		return s.cfg.Adapter
	}
	return l1Backend
}
