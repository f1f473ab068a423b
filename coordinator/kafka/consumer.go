package kafka

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

// Log takes entries of the leader only; *cluster.Node implements it.
type Log = cluster.Log

// Options configure a Consumer. Servers, Topic, Log and Directory are required.
type Options struct {
	Servers []string // addresses of some brokers
	Topic   string
	// Name is what the brokers know this fleet's coordinator by: in their logs, metrics and
	// quotas.
	Name      string
	Log       Log
	Directory *directory.Directory
	// Deprecated: Level is not needed: the log itself says what it does not take yet.
	Level func() int
	// TokenMemory is how many bytes of token ids the state may keep; 0 for none.
	TokenMemory int64
	// After is closed when reading may begin; nil if it may at once.
	After <-chan struct{}
	// Refresh is the time between two looks for new partitions (5 s).
	Refresh time.Duration
	Logger  hclog.Logger
}

func (o Options) withDefaults() Options {
	o.Name = cmp.Or(o.Name, "lmcache-coordinator")
	o.Refresh = cmp.Or(o.Refresh, 5*time.Second)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	return o
}

func (o Options) validate() error {
	if o.Topic == "" || len(o.Topic) > 249 {
		return errors.New("want a topic name of 1 to 249 bytes")
	}
	if err := kgo.ValidateOpts(o.client()...); err != nil {
		return fmt.Errorf("bootstrap servers: %w", err)
	}
	return nil
}

const (
	// fetchBytes is what a broker sends at a time. The client has up to two such answers of
	// each broker in memory, and asks for no more until they are read.
	fetchBytes = 4 << 20
	// askWithin limits a question to the brokers.
	askWithin = 10 * time.Second
)

// client returns what a connection to the brokers needs.
func (o Options) client() []kgo.Opt {
	return []kgo.Opt{
		kgo.SeedBrokers(o.Servers...), kgo.ClientID(o.Name),
		kgo.FetchMaxBytes(fetchBytes), kgo.FetchMaxWait(500 * time.Millisecond), // so long new partitions wait
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.MetadataMinAge(o.Refresh / 5), // how long its answers about topics are kept
	}
}

// Consumer reads the topic while this replica leads. Any goroutine may call its methods.
type Consumer struct {
	opts Options
	said loglimit.Limiter
	now  atomic.Pointer[topic] // what is being read; nil while this replica does not lead

	mu     sync.Mutex
	counts Counts
}

// New returns a Consumer. It reads while its LeaderTask runs.
func New(o Options) (*Consumer, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, fmt.Errorf("kafka: %w", err)
	}
	return &Consumer{opts: o, said: loglimit.Limiter{Every: time.Minute, Max: 64}}, nil
}

// LeaderTask reads the topic.
func (c *Consumer) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "kafka", Run: c.lead}
}

// errChanged ends a session whose topic has other partitions now.
var errChanged = errors.New("the topic has changed")

func (c *Consumer) lead(ctx context.Context, _ uint64) error {
	if c.opts.After != nil {
		select {
		case <-c.opts.After:
		case <-ctx.Done():
			return nil
		}
	}
	defer c.now.Store(nil)
	for ctx.Err() == nil {
		s := &session{Consumer: c}
		switch err := s.run(ctx); {
		case ctx.Err() != nil:
		case errors.Is(err, errChanged):
			c.opts.Logger.Info("Kafka topic changed; reading its new partitions",
				"topic", c.opts.Topic)
		default:
			c.said.Log(c.opts.Logger.Warn, "read", "cannot read cache events from Kafka; will retry",
				"topic", c.opts.Topic, "error", err)
			backoff.Sleep(ctx, min(c.opts.Refresh, time.Second))
		}
	}
	return nil
}

// topic is the topic as it was when the brokers were asked. It does not change.
type topic struct {
	partitions map[int32]string // their names in the state, which have the topic's id
	starts     map[int32]int64  // the oldest records
	ends       map[int32]int64
}

// find asks for the topic, and where its partitions end.
func (s *session) find(ctx context.Context) (*topic, error) {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	brokers := kadm.NewClient(s.client)
	all, err := brokers.ListTopics(ctx, s.opts.Topic)
	if err != nil {
		return nil, err
	}
	found := all[s.opts.Topic]
	if found.Err != nil {
		return nil, found.Err
	}
	t := &topic{partitions: map[int32]string{}}
	for n := range found.Partitions {
		t.partitions[n] = source(s.opts.Topic, found.ID, n)
	}
	if len(t.partitions) == 0 {
		return nil, errors.New("the topic has no partitions")
	}
	if t.starts, err = offsets(brokers.ListStartOffsets(ctx, s.opts.Topic)); err != nil {
		return nil, err
	}
	if t.ends, err = offsets(brokers.ListEndOffsets(ctx, s.opts.Topic)); err != nil {
		return nil, err
	}
	return t, nil
}

// offsets returns those of partitions that have a leader.
func offsets(listed kadm.ListedOffsets, err error) (map[int32]int64, error) {
	all := map[int32]int64{}
	listed.Each(func(o kadm.ListedOffset) {
		if o.Err == nil {
			all[o.Partition] = o.Offset
		}
	})
	return all, err
}

// source names a partition in the state. A topic that is deleted and created anew has another
// id, and so has the same name at other brokers: both are read from their beginning.
func source(topic string, id kadm.TopicID, partition int32) string {
	if id != (kadm.TopicID{}) { // brokers before 2.8 have none
		topic += "@" + base64.RawURLEncoding.EncodeToString(id[:])
	}
	return topic + "/" + strconv.Itoa(int(partition))
}

// lostOf names the count of a partition's records that were deleted before they were read.
func lostOf(source string) string { return source + "/lost" }

// Counts are what this replica has read since it started.
type Counts struct {
	Applied     uint64 `json:"records_applied"`     // that are in the log
	Undecodable uint64 `json:"records_undecodable"` // that are no reports of MP servers
	Failed      uint64 `json:"records_failed"`      // that the log has refused
}

// Stats describe what is read at one moment. The maps are by partition, and empty unless this
// replica leads.
type Stats struct {
	Counts
	Partitions int             `json:"partitions_assigned"`
	Next       map[int32]int64 `json:"next_offsets"` // the record that comes next, once any was read
	Unread     map[int32]int64 `json:"unread_records"`
	Lost       map[int32]int64 `json:"lost_records"` // that were deleted before they were read, ever
}

// Stats returns the current ones.
func (c *Consumer) Stats() Stats {
	t := c.now.Load()
	c.mu.Lock()
	f := Stats{Counts: c.counts, Next: map[int32]int64{}, Unread: map[int32]int64{}, Lost: map[int32]int64{}}
	c.mu.Unlock()
	if t == nil {
		return f
	}
	f.Partitions = len(t.partitions)
	for n, source := range t.partitions {
		next := c.opts.Directory.Position(source)
		if next > 0 {
			f.Next[n] = next
		}
		if end, known := t.ends[n]; known {
			f.Unread[n] = max(end-max(next, t.starts[n]), 0)
		}
		f.Lost[n] = c.opts.Directory.Position(lostOf(source))
	}
	return f
}
