package kafka

import (
	"context"
	"errors"
	"maps"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// session reads the partitions that a topic had when it began.
type session struct {
	*Consumer
	topic      *topic
	client     *kgo.Client
	partitions map[int32]*partition
	queue      *outbox.Outbox
}

// newcomerWait is how long new partitions wait for the others at most.
const newcomerWait = time.Minute

// run reads until the topic changes or fails, or ctx ends.
func (s *session) run(ctx context.Context) (err error) {
	if s.client, err = kgo.NewClient(s.opts.client()...); err != nil {
		return err
	}
	defer s.client.Close()
	if s.topic, err = s.find(ctx); err != nil {
		return err
	}
	s.now.Store(s.topic)
	first, later := s.begin()
	s.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{s.opts.Topic: first})
	s.opts.Logger.Info("reading cache events from Kafka", "topic", s.opts.Topic, "partitions", len(first),
		"deferred_partitions", len(later))

	s.queue = outbox.New(outbox.Options{Log: leaderLog{s.opts.Log}, Directory: s.opts.Directory,
		TokenMemory: s.opts.TokenMemory, MaxBytes: maxQueued, Logger: s.opts.Logger})
	reading, stop := context.WithCancel(ctx)
	var all errgroup.Group
	all.Go(func() error {
		defer stop()
		return s.watch(reading, later)
	})
	all.Go(func() error {
		defer stop()
		return s.poll(reading)
	})
	s.queue.Run(reading, ctx) // what was read gets into the log even if the topic changes
	return all.Wait()
}

// begin returns where to start each partition. Those that were never read wait if others have
// records left: when partitions are added, Kafka moves servers to them, and the older events of
// a server must come first.
func (s *session) begin() (first, later map[int32]kgo.Offset) {
	first, later, s.partitions = map[int32]kgo.Offset{}, map[int32]kgo.Offset{}, map[int32]*partition{}
	for n, source := range s.topic.partitions {
		next := s.opts.Directory.Position(source)
		s.partitions[n] = &partition{source, next, s.opts.Directory.Position(lostOf(source))}
		switch end, known := s.topic.ends[n]; {
		case next == 0:
			later[n] = kgo.NewOffset().AtStart()
		case known && next > end:
			s.opts.Logger.Error("Kafka partition lost records; reading it again from the beginning",
				"source", source, "read_up_to", next, "end", end)
			first[n] = kgo.NewOffset().AtStart()
		default:
			first[n] = kgo.NewOffset().At(next)
		}
	}
	if len(first) == 0 || s.caughtUp() {
		maps.Copy(first, later)
		return first, nil
	}
	return first, later
}

// caughtUp reports whether the partitions that were ever read are read up to where they ended
// when the session began.
func (s *session) caughtUp() bool {
	for n, source := range s.topic.partitions {
		if next := s.opts.Directory.Position(source); next > 0 && next < s.topic.ends[n] {
			return false
		}
	}
	return true
}

// watch notices when the topic changes, and begins the partitions that have to wait.
func (s *session) watch(ctx context.Context, later map[int32]kgo.Offset) error {
	for began := time.Now(); backoff.Sleep(ctx, s.opts.Refresh); {
		if len(later) > 0 && (s.caughtUp() || time.Since(began) > newcomerWait) {
			s.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{s.opts.Topic: later})
			later = nil
		}
		t, err := s.find(ctx)
		switch {
		case ctx.Err() != nil:
		case err != nil:
			s.said.Log(s.opts.Logger.Warn, "watch", "cannot fetch Kafka topic metadata; will retry",
				"topic", s.opts.Topic, "error", err)
		case !maps.Equal(t.partitions, s.topic.partitions):
			return errChanged
		default:
			s.now.Store(t)
		}
	}
	return nil
}

const (
	// maxQueued bounds what was read and is not in the log: some entries for each that is in flight.
	maxQueued = 4 << 20
	// decoders is how many partitions are decoded at a time.
	decoders = 4
)

// partition is one that is read. One goroutine at a time has it.
type partition struct {
	source string // its name in the state
	next   int64  // the record that comes next; 0 if none was ever read
	lost   int64  // records that were deleted before they were read
}

// leaderLog is the log as long as this replica leads: what it proposes later is refused.
type leaderLog struct{ Log }

func (l leaderLog) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	return l.Propose(ctx, entry)
}

// poll asks for records until ctx ends, and feeds the queue with them. While that is full, it asks for
// no more.
func (s *session) poll(ctx context.Context) error {
	for {
		fetches := s.client.PollFetches(ctx)
		if ctx.Err() != nil {
			return nil
		}
		var failed error
		fetches.EachError(func(_ string, partition int32, err error) {
			if lost := (*kgo.ErrDataLoss)(nil); errors.As(err, &lost) {
				s.opts.Logger.Error("Kafka partition lost records", "topic", s.opts.Topic, "partition", partition,
					"error", err)
			} else {
				failed = err
			}
		})
		if failed != nil {
			return failed
		}
		var all errgroup.Group
		all.SetLimit(decoders)
		fetches.EachPartition(func(p kgo.FetchTopicPartition) {
			all.Go(func() error { return s.feed(&p.FetchPartition) })
		})
		if all.Wait() != nil { // the queue is closed
			return nil
		}
	}
}

// feed queues the records that came of one partition.
func (s *session) feed(p *kgo.FetchPartition) error {
	at := s.partitions[p.Partition]
	for _, r := range p.Records {
		read := []directory.Position{{Source: at.source, Next: r.Offset + 1}}
		// The servers that deleted records were from show a gap as soon as their next batch comes.
		if deleted := min(r.Offset, p.LogStartOffset) - at.next; at.next > 0 && deleted > 0 {
			at.lost += deleted
			read = append(read, directory.Position{Source: lostOf(at.source), Next: at.lost})
			s.opts.Logger.Error("Kafka deleted cache events before they were read; continuing from the oldest record",
				"topic", s.opts.Topic, "partition", p.Partition, "records", deleted,
				"hint", "increase the topic's retention.ms or retention.bytes")
		}
		at.next = r.Offset + 1
		batches, unread := wire.ReadEvents(r.Value, s.queue.TokenIDFilter())
		if unread != nil {
			s.said.Log(s.opts.Logger.Warn, "undecodable",
				"skipped a Kafka record that is not a cache event report",
				"source", at.source, "offset", r.Offset, "error", unread)
		}
		if err := s.queue.Feed(at.source, read, batches, func(err error) { s.count(unread, err) }); err != nil {
			return err
		}
	}
	return nil
}

// count counts a record that the log has, or refuses for good.
func (c *Consumer) count(unread, refused error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case errors.Is(refused, outbox.ErrClosed): // the next leader reads it again
	case refused != nil:
		c.counts.Failed++
	case unread != nil:
		c.counts.Undecodable++
	default:
		c.counts.Applied++
	}
}
