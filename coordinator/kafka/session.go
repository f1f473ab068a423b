package kafka

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// session consumes a fixed set of partitions. It ends when the topic's partitions change, or to retry a failed fetch.
type session struct {
	*Consumer
	topic      *topicMetadata
	client     *kgo.Client
	partitions map[int32]*partition
	backlog    *backlog
	queue      *outbox.Outbox
	stalls     *stallDetector
	isPolling  atomic.Bool // poll is waiting for the brokers
	// followsFailedFetch is true if the previous session ended with errFetch. The error is then cleared only after one
	// refresh without a failed fetch.
	followsFailedFetch bool
	// fetchErr is the first error of a fetch. It ends the session at the next refresh.
	fetchErr atomic.Pointer[error]
}

// run consumes until the topic's partitions change, a fetch fails, or ctx ends.
func (s *session) run(ctx context.Context) (err error) {
	if s.client, err = kgo.NewClient(s.opts.clientOptions()...); err != nil {
		return err
	}
	defer s.client.Close()
	if s.topic, err = s.fetchMetadata(ctx); err != nil {
		s.forgetOffsets()
		return err
	}
	immediate, deferred := s.startOffsets()
	s.stalls = newStallDetector(s.opts.Refresh)
	s.checkFlows(s.topic, deferred)
	s.metadata.Store(s.topic)
	s.dropTarget()
	if !s.followsFailedFetch {
		s.recordMetadata(s.topic)
	}
	s.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{s.opts.Topic: immediate})
	s.opts.Logger.Info("reading cache events from Kafka", "topic", s.opts.Topic, "partitions", len(immediate),
		"deferred_partitions", len(deferred))

	s.queue = outbox.New(outbox.Options{Log: leaderLog{s.opts.Log}, Clock: s.opts.Clock, Directory: s.opts.Directory,
		TokenMemory: s.opts.TokenMemory, MaxBytes: maxQueuedBytes, Logger: s.opts.Logger})
	reading, stop := context.WithCancel(ctx)
	var all panics.Group
	all.GoErr(func() error {
		defer stop()
		return s.watchMetadata(reading, deferred)
	})
	all.Go(func() {
		defer stop()
		s.poll(reading)
	})
	s.queue.Run(reading, ctx) // Records that were already consumed are committed even if the topic changes.
	return all.Wait()
}

// startOffsets initializes s.partitions and s.backlog, and returns the offset at which to start each partition.
// Partitions that were never consumed are deferred while there is a backlog.
func (s *session) startOffsets() (immediate, deferred map[int32]kgo.Offset) {
	immediate = map[int32]kgo.Offset{}
	deferred = map[int32]kgo.Offset{}
	s.partitions = map[int32]*partition{}
	for n, source := range s.topic.partitions {
		next := s.offsets.Position(source)
		s.partitions[n] = &partition{source: source, lost: s.offsets.Position(lostCounterName(source))}
		s.partitions[n].next.Store(next)
		switch end, known := s.topic.endOffsets[n]; {
		case next == 0:
			deferred[n] = kgo.NewOffset().AtStart()
		case known && next > end:
			s.opts.Logger.Error("Kafka partition lost records; reading it again from the beginning",
				"source", source, "read_up_to", next, "end", end)
			immediate[n] = kgo.NewOffset().AtStart()
		default:
			immediate[n] = kgo.NewOffset().At(next)
		}
	}
	if s.backlog = newBacklog(s.topic, s.offsets); s.backlog.isRead() {
		maps.Copy(immediate, deferred)
		return immediate, nil
	}
	return immediate, deferred
}

// watchMetadata refreshes the topic metadata periodically, and returns an error if the partitions have changed or a
// fetch has failed. It also starts the deferred partitions when they are due.
func (s *session) watchMetadata(ctx context.Context, deferred map[int32]kgo.Offset) error {
	for backoff.Sleep(ctx, s.opts.Refresh) {
		if err := s.fetchErr.Load(); err != nil {
			return *err
		}
		t, err := s.fetchMetadata(ctx)
		switch {
		case ctx.Err() != nil:
		case err != nil:
			s.forgetOffsets()
			s.setHealth(err)
			s.logLimit.Log(s.opts.Logger.Warn, "watch", "cannot fetch Kafka topic metadata; will retry",
				"topic", s.opts.Topic, "error", err)
		case !maps.Equal(t.partitions, s.topic.partitions):
			return errTopicChanged
		default:
			s.checkFlows(t, deferred)
			s.metadata.Store(t)
			s.recordMetadata(t)
		}
		if len(deferred) == 0 {
			continue
		}
		s.backlog.update(s.metadata.Load())
		if s.backlog.isRead() || s.backlog.availableFor() > s.opts.NewPartitionDelay {
			s.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{s.opts.Topic: deferred})
			deferred = nil
		}
	}
	return nil
}

// checkFlows sets t.flows, and logs the stalled partitions.
func (s *session) checkFlows(t *topicMetadata, deferred map[int32]kgo.Offset) {
	positions := map[int32]int64{}
	for n, p := range s.partitions {
		if _, isDeferred := deferred[n]; !isDeferred {
			positions[n] = p.next.Load()
		}
	}
	t.flows = s.stalls.update(t, positions, s.isPolling.Load())
	for n, flow := range t.flows {
		if flow == stalled {
			s.logLimit.Log(s.opts.Logger.Warn, "stall", "a Kafka partition does not deliver its records; will retry",
				"topic", s.opts.Topic, "partition", n, "offset", positions[n], "hint", "check the broker's log")
		}
	}
}

const (
	// maxQueuedBytes limits the consumed but uncommitted records. It allows a few entries per in-flight proposal.
	maxQueuedBytes = 4 << 20
	// maxDecoders is the number of partitions that are decoded concurrently.
	maxDecoders = 4
)

// partition is the consumption state of one partition. Only one goroutine at a time changes a partition.
type partition struct {
	source string       // name in the replicated state (see sourceName)
	next   atomic.Int64 // offset of the next record; 0 if no record was ever consumed
	lost   int64        // number of records that Kafka deleted before they were consumed
}

// leaderLog adapts Log to cluster.Submitter without forwarding to the leader, so a deposed leader's entries are
// rejected.
type leaderLog struct{ cluster.Log }

func (l leaderLog) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	return l.Propose(ctx, entry)
}

// poll fetches records and enqueues their batches until ctx ends. It pauses while the queue is full.
func (s *session) poll(ctx context.Context) {
	for {
		s.isPolling.Store(true)
		fetches := s.client.PollFetches(ctx)
		s.isPolling.Store(false)
		if ctx.Err() != nil {
			return
		}
		fetches.EachError(s.handleFetchError)
		var all panics.Group
		all.SetLimit(maxDecoders)
		fetches.EachPartition(func(p kgo.FetchTopicPartition) {
			all.GoErr(func() error {
				return s.enqueueRecords(&p.FetchPartition)
			})
		})
		if all.Wait() != nil { // the queue is closed
			return
		}
	}
}

// handleFetchError stops fetching what has failed until the next session. The other partitions continue.
func (s *session) handleFetchError(_ string, partition int32, err error) {
	if _, isLoss := errors.AsType[*kgo.ErrDataLoss](err); isLoss { // The client continues by itself.
		s.opts.Logger.Error("Kafka partition lost records", "topic", s.opts.Topic, "partition", partition, "error", err)
		return
	}
	if partition < 0 { // The error concerns the whole topic or connection.
		s.client.PauseFetchTopics(s.opts.Topic)
		err = fmt.Errorf("%w: %w", errFetch, err)
	} else {
		s.client.PauseFetchPartitions(map[string][]int32{s.opts.Topic: {partition}})
		err = fmt.Errorf("%w of partition %d: %w", errFetch, partition, err)
	}
	s.fetchErr.CompareAndSwap(nil, &err)
}

// enqueueRecords decodes the fetched records of one partition and enqueues their batches.
func (s *session) enqueueRecords(p *kgo.FetchPartition) error {
	state := s.partitions[p.Partition]
	for _, r := range p.Records {
		positions := []directory.Position{{Source: state.source, Next: r.Offset + 1}}
		// The MP servers whose records were deleted show an event gap when their next batch arrives.
		next := state.next.Swap(r.Offset + 1)
		if deleted := min(r.Offset, p.LogStartOffset) - next; next > 0 && deleted > 0 {
			state.lost += deleted
			positions = append(positions, directory.Position{Source: lostCounterName(state.source), Next: state.lost})
			s.opts.Logger.Error("Kafka deleted cache events before they were read; continuing from the oldest record",
				"topic", s.opts.Topic, "partition", p.Partition, "records", deleted,
				"hint", "increase the topic's retention.ms or retention.bytes")
		}
		if r.Attrs.IsControl() {
			if err := s.queue.Feed(state.source, positions, nil, func(error) {}); err != nil {
				return err
			}
			continue
		}
		batches, decodeErr := wire.ReadEvents(r.Value, s.queue.TokenIDFilter())
		if decodeErr != nil {
			s.logLimit.Log(s.opts.Logger.Warn, "undecodable",
				"skipped a Kafka record that is not a cache event report",
				"source", state.source, "offset", r.Offset, "error", decodeErr)
		}
		onDone := func(err error) { s.countRecord(decodeErr, err) }
		if err := s.queue.Feed(state.source, positions, batches, onDone); err != nil {
			return err
		}
	}
	return nil
}

// countRecord updates the counters with the final outcome of one record.
func (c *Consumer) countRecord(decodeErr, commitErr error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case errors.Is(commitErr, outbox.ErrClosed): // The next leader consumes the record again.
	case commitErr != nil:
		c.counts.Failed++
	case decodeErr != nil:
		c.counts.Undecodable++
	default:
		c.counts.Applied++
	}
}
