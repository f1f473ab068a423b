package api

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// maxEvents limits the body of one POST /events. LMCache sends all that has happened since
	// the last one, without any limit: 20 000 chunks with their token ids are 40 MB.
	maxEvents = 256 << 20
	// largeEvents is from where on a body takes a core for more than some milliseconds.
	largeEvents = 1 << 20

	// eventsHold is how long events wait for the log before they are answered. Their sender
	// gives up after 2 s, and never sends them again. Once the log has taken nothing for so long,
	// nobody waits for it: LMCache drops what its servers do while they wait for an answer.
	eventsHold = 1500 * time.Millisecond

	// eventsSeen is how long they then wait for this replica to apply them, so that whoever asks
	// it next sees them. One that is further behind must not hold up its servers.
	eventsSeen = 100 * time.Millisecond
)

// eventRoutes are the endpoints for what MP servers report.
func (s *Server) eventRoutes() []replica.Route {
	return []replica.Route{
		{Method: "POST", Path: "/events", Fleet: true, Handle: s.events, Body: bodyEvents, Answer: "Taken",
			Errors: []int{400, 404, 413, 422, 503}, Summary: "Report cache events from MP servers"},
	}
}

var bodyEvents = rest.Schema{
	{Name: "batches", Kind: rest.KindAny, Doc: "LMCache's CacheEventBatch objects, in order.",
		Shape: map[string]any{"type": "array", "items": replica.SchemaRef("EventBatch")}},
}

// taken is LMCache's answer, and how many batches this replica still keeps for the log.
type taken struct {
	Applied    int `json:"applied"`
	Duplicates int `json:"duplicates"`
	Stale      int `json:"stale"`
	Queued     int `json:"queued,omitempty"`
	// Refused counts the batches that exceeded a limit of the state, and Limit describes the first such limit.
	Refused int    `json:"refused,omitempty"`
	Limit   string `json:"limit,omitempty"`
}

// events takes batches of events. They are in the log when it answers, or safe in the outbox:
// while there is no leader, a refusal would lose them for certain.
func (s *Server) events(w http.ResponseWriter, r *http.Request) error {
	if s.opts.Kafka != nil {
		return errKafka
	}
	var batches []directory.Batch
	var arrived time.Time // the sender's 2 s begin
	if err := s.WithBodyUpTo(w, r, max(maxEvents, s.MaxBody), func(body []byte) (err error) {
		arrived = time.Now()
		if err = rest.ContentType(r, body); err == nil {
			batches, err = s.readEvents(r.Context(), body)
		}
		return err
	}); err != nil {
		return err
	}
	s.hear(batches)
	until, put, committed := arrived.Add(eventsHold), s.opts.Outbox.Put, r.Header.Get(rest.HeaderCommit) != ""
	switch {
	case committed: // its sender is patient, and would only send all of it again
		if err := s.CheckNotPartitioned(); err != nil {
			return err // The sender is a relay, which retries at another replica.
		}
		until, put = time.Now().Add(replica.DefaultHold), s.opts.Outbox.Try
	case s.opts.Outbox.Figures().Waiting >= eventsHold:
		until = arrived
	}
	ctx, cancel := context.WithDeadline(r.Context(), until)
	defer cancel()
	answer, err := put(ctx, batches)
	switch {
	case errors.Is(err, outbox.ErrFull):
		return &rest.Problem{Code: rest.CodeBusy, Detail: err.Error()}
	case errors.Is(err, outbox.ErrClosed):
		return &rest.Problem{Code: rest.CodeStopping, Detail: err.Error()}
	case errors.Is(err, outbox.ErrQueued) && committed:
		return &rest.Problem{Code: rest.CodeUnknownOutcome, Plain: true,
			Detail: err.Error() + ": retry the request; it is idempotent"}
	case err != nil && !errors.Is(err, outbox.ErrQueued):
		return err
	}
	seen, cancel := context.WithTimeout(ctx, eventsSeen)
	defer cancel()
	s.awaitApplied(seen, w, answer.Index)
	response := count(answer.Verdicts)
	response.Limit = s.firstExceededLimit(batches, answer.Verdicts)
	return s.WriteJSON(w, http.StatusOK, response)
}

// readEvents decodes a body. Large ones take turns, so that there is always a core for
// heartbeats.
func (s *Server) readEvents(ctx context.Context, body []byte) ([]directory.Batch, error) {
	if len(body) >= largeEvents {
		select {
		case s.large <- struct{}{}:
			defer func() { <-s.large }()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return wire.ReadEvents(body, s.opts.Outbox.Wanted())
}

func count(verdicts []directory.Verdict) (t taken) {
	for _, v := range verdicts {
		switch v {
		case directory.Applied:
			t.Applied++
		case directory.Duplicate, directory.Late, directory.Learned:
			t.Duplicates++
		case 0:
			t.Queued++
		case directory.Refused:
			t.Refused++
		default:
			t.Stale++
		}
	}
	return t
}

// stream is what is known of a server's events.
type stream struct {
	directory.Stream
	// Age and Delay are null if they are not known.
	Age   *float64 `json:"seconds_since_last_event"`
	Delay *float64 `json:"event_delivery_delay_seconds"`
}

// arrivals notes when this replica got the last batch of each server. The state has no clock but
// those of the servers.
type arrivals struct {
	mu   sync.Mutex
	last map[string]arrival
}

type arrival struct {
	incarnation, seq int64
	sent             registry.Micros // by the server's clock; 0 if unknown
	at               time.Time
	// disputed is when an earlier process of the server has spoken last after a later one.
	disputed time.Time
}

// maxArrivals bounds the notes, because strangers may choose the names.
const maxArrivals = 2 * directory.MaxServers

func (a *arrivals) note(b *directory.Batch, now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if _, known := a.last[b.Instance]; a.last == nil || !known && len(a.last) >= maxArrivals {
		a.last = map[string]arrival{} // costs nothing but precision
	}
	disputed := a.last[b.Instance].disputed
	if b.Incarnation < a.last[b.Instance].incarnation {
		disputed = now
	}
	a.last[b.Instance] = arrival{b.Incarnation, b.Seq, b.Sent, now, disputed}
}

// disputed reports whether two processes with the id of one server report here.
func (a *arrivals) disputed(id string, now time.Time) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	d := a.last[id].disputed
	return !d.IsZero() && now.Sub(d) < movedFor
}

// of describes a stream. If its last batch came through another replica, its age comes from the time of the log
// entry. The server's own timestamp is the last resort, for a batch that this replica knows only from a snapshot.
func (a *arrivals) of(d *directory.Directory, s directory.Stream, now time.Time) stream {
	proposedAt, proposalKnown := d.LastBatchTime(s)
	out := stream{Stream: s}
	a.mu.Lock()
	last := a.last[s.Instance]
	a.mu.Unlock()
	switch {
	case last.incarnation == s.Incarnation && last.seq == s.Seq:
		out.Age = new(now.Sub(last.at).Seconds())
		if last.sent != 0 {
			out.Delay = new(last.at.Sub(time.UnixMicro(int64(last.sent))).Seconds())
		}
	case proposalKnown:
		out.Age = new(max(now.Sub(proposedAt).Seconds(), 0))
	case s.Sent != 0:
		out.Age = new(max(now.Sub(time.UnixMicro(int64(s.Sent))).Seconds(), 0))
	}
	return out
}

// hear takes batches for a sign of life of the servers that sent them.
func (s *Server) hear(batches []directory.Batch) {
	now := s.opts.Now()
	for i := range batches {
		b := &batches[i]
		if i+1 < len(batches) && batches[i+1].Instance == b.Instance {
			continue // the last one counts
		}
		s.arrivals.note(b, now)
		if server, registered := s.opts.Directory.Server(b.Instance); registered {
			s.opts.Heard(b.Instance, server.Lease)
		}
	}
}

// errKafka has LMCache's words.
var errKafka = &rest.Problem{Code: rest.CodeNotFound, Plain: true,
	Detail: "POST /events is disabled: this coordinator consumes cache events from Kafka (--event-transport kafka)"}

// source is LMCache's section about where events come from.
type source struct {
	Name   string         `json:"source_name"`
	Replay string         `json:"replay_capability"`
	Reads  *kafka.Figures `json:"reads,omitempty"`
}

func sourceOf(f *kafka.Figures) source {
	if f == nil {
		return source{Name: "http", Replay: "none"}
	}
	return source{"kafka", "seekable", f}
}

// kafka has the metrics of the topic. Only the leader reads it, so the others have no partitions.
func (s *Server) kafka() part {
	if s.opts.Kafka == nil {
		return part{}
	}
	partitions := func(name, help string, v func(*kafka.Figures) map[int32]int64) family {
		return gauges(name, "partition", help, func(s *sample) map[string]int64 {
			all := map[string]int64{}
			for partition, n := range v(s.kafka) {
				all[strconv.Itoa(int(partition))] = n
			}
			return all
		})
	}
	return part{metrics: []family{
		counters("lmcache_coordinator_kafka_records_read_total", "result",
			"Cache-event records read from Kafka, by outcome: applied, or skipped as undecodable or failed.",
			func(s *sample) map[string]uint64 {
				return map[string]uint64{"applied": s.kafka.Applied, "undecodable": s.kafka.Undecodable,
					"failed": s.kafka.Failed}
			}),
		gauge("lmcache_coordinator_kafka_partitions_assigned",
			"Partitions of the cache-event topic that this replica reads: all of them on the leader, 0 on followers.",
			func(s *sample) int { return s.kafka.Partitions }),
		partitions("lmcache_coordinator_kafka_unread_records",
			"Cache-event records not yet read, per partition. Reported only by the leader.",
			func(f *kafka.Figures) map[int32]int64 { return f.Unread }),
		partitions("kvctrl_coordinator_kafka_lost_records",
			"Total cache-event records that Kafka deleted before they were read, per partition. "+
				"Reported only by the leader.",
			func(f *kafka.Figures) map[int32]int64 { return f.Lost }),
	}}
}
