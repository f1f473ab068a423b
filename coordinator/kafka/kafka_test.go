package kafka

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

const topicName = "lmcache-cache-events"

// leader is a Raft log and the directory to which it is applied.
type leader struct {
	*memlog.Log
	dir *directory.Directory
}

func newLeader() *leader {
	dir := &directory.Directory{}
	return &leader{memlog.New(mpfsm.Plane{Directory: dir}), dir}
}

// world holds a fake Kafka broker, a producer, and the leader for which the tests run consumers.
type world struct {
	*leader
	t        testing.TB
	broker   *kfake.Cluster
	producer *kgo.Client
	admin    *kadm.Client
	options  Options
}

// producerOptions returns the options of a producer that soon sees new topics and partitions.
func producerOptions(broker *kfake.Cluster) []kgo.Opt {
	return []kgo.Opt{kgo.SeedBrokers(broker.ListenAddrs()...), kgo.MetadataMinAge(10 * time.Millisecond),
		kgo.MetadataMaxAge(50 * time.Millisecond)}
}

// newWorld starts the broker. It creates the topic unless partitions is 0.
func newWorld(t testing.TB, partitions int32) *world {
	broker, err := kfake.NewCluster(kfake.NumBrokers(1))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(broker.Close)
	producer, err := kgo.NewClient(producerOptions(broker)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(producer.Close)
	w := &world{leader: newLeader(), t: t, broker: broker, producer: producer, admin: kadm.NewClient(producer)}
	w.options = Options{Servers: broker.ListenAddrs(), Topic: topicName, Log: w.leader, Directory: w.dir,
		TokenMemory: 1 << 20, Refresh: 50 * time.Millisecond}
	if partitions > 0 {
		w.create(topicName, partitions)
	}
	return w
}

func (w *world) create(topic string, partitions int32) {
	w.t.Helper()
	if _, err := w.admin.CreateTopic(w.t.Context(), partitions, 1, nil, topic); err != nil {
		w.t.Fatal(err)
	}
}

// lead runs a new consumer for one term, which lasts until stop is called or the test ends.
func (w *world) lead() (c *Consumer, stop func()) {
	w.t.Helper()
	c, err := New(w.options)
	if err != nil {
		w.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- c.LeaderTask().Run(ctx, 1) }()
	once := sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			w.t.Error(err)
		}
	})
	w.t.Cleanup(once)
	return c, once
}

// produce sends records, each to the partition of its server.
func (w *world) produce(records ...*kgo.Record) {
	w.t.Helper()
	if err := w.producer.ProduceSync(w.t.Context(), records...).FirstErr(); err != nil {
		w.t.Fatal(err)
	}
}

// report returns a record as LMCache writes it. The record has one batch that stores the given number of chunks, each
// with one key and the given number of token IDs.
func report(instance string, seq, chunks, tokens int) *kgo.Record {
	var b strings.Builder
	fmt.Fprintf(&b, `{"batches":[{"instance_id":%q,"incarnation":1,"seq":%d,"event_type":"store","tier":"l1",`+
		`"backend":"dram","entries":[`, instance, seq)
	for i := range chunks {
		hash := sha256.Sum256(fmt.Append(nil, instance, "/", seq, "/", i))
		if i > 0 {
			b.WriteByte(',')
		}
		fmt.Fprintf(&b, `{"key":{"chunk_hash_hex":"%x","model_name":"m","kv_rank":16777472,"object_group_id":0,`+
			`"cache_salt":""},"size_bytes":10,"token_ids":[`, hash)
		for n := range tokens {
			if n > 0 {
				b.WriteByte(',')
			}
			fmt.Fprint(&b, 100_000+n+seq)
		}
		fmt.Fprintf(&b, `],"token_offset":%d}`, i*tokens)
	}
	b.WriteString(`],"shared":false,"ts":1760000000.5,"capacity_bytes":0,"capacity_revision":0,"dropped_events":0}]}`)
	return &kgo.Record{Topic: topicName, Key: []byte(instance), Value: []byte(b.String())}
}

// oneKeyReport returns a record that stores one key, without token IDs.
func oneKeyReport(instance string, seq int) *kgo.Record { return report(instance, seq, 1, 0) }

func (w *world) await(what string, ok func() bool) {
	w.t.Helper()
	for began := time.Now(); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			w.t.Fatalf("%s: not within a minute: %+v, streams %+v", what, w.dir.BatchStats(), w.dir.Streams())
		}
	}
}

func (w *world) awaitApplied(n uint64) {
	w.t.Helper()
	w.await(fmt.Sprintf("%d batches", n), func() bool { return w.dir.BatchStats().Applied >= n })
}

// wantAppliedOnce waits for the given totals of batches and keys, and checks that no batch was repeated or skipped.
func (w *world) wantAppliedOnce(batches uint64, keys int64) {
	w.t.Helper()
	w.awaitApplied(batches)
	w.await("the keys", func() bool { return w.dir.Chunks().Keys() >= keys }) // A batch is counted before its keys.
	if c := w.dir.BatchStats(); c != (directory.BatchStats{Applied: batches}) || w.dir.Chunks().Keys() != keys {
		w.t.Errorf("%+v, %d keys, want %d batches and %d keys", c, w.dir.Chunks().Keys(), batches, keys)
	}
}

// Every record is applied exactly once, although the leader changes after every 500 batches.
func TestConsumer_Terms(t *testing.T) {
	w := newWorld(t, 5)
	const servers, perServer, chunksPerBatch, tokensPerChunk = 12, 600, 3, 4
	var producing sync.WaitGroup
	producing.Go(func() {
		for seq := 1; seq <= perServer; seq++ {
			var all []*kgo.Record
			for s := range servers {
				all = append(all, report(fmt.Sprintf("server-%d", s), seq, chunksPerBatch, tokensPerChunk))
			}
			w.produce(all...)
		}
	})
	for w.dir.BatchStats().Applied < servers*perServer {
		c, stop := w.lead()
		w.awaitApplied(min(servers*perServer, w.dir.BatchStats().Applied+500))
		if stats := c.Stats(); stats.Partitions != 5 && stats.Partitions != 0 {
			t.Errorf("during the term: got %+v, want all 5 partitions or none yet", stats)
		}
		stop()
		if stats := c.Stats(); stats.Partitions != 0 || len(stats.Next) != 0 {
			t.Errorf("after the term: got %+v, want no partitions", stats)
		}
	}
	producing.Wait()
	w.wantAppliedOnce(servers*perServer, servers*perServer*chunksPerBatch)
}

// Every record is applied in order, although most proposals fail, and some take effect despite their error.
func TestConsumer_Faults(t *testing.T) {
	const batchesPerServer, chunksPerBatch = 50, 2
	const batches = 3 * batchesPerServer
	const keys = batches * chunksPerBatch
	w := newWorld(t, 3)
	outcomes := []error{
		nil, cluster.ErrNoLeader, cluster.ErrUnknownOutcome, nil, cluster.ErrBusy, cluster.ErrUnknownOutcome,
	}
	var attempts atomic.Int64
	w.SetFault(func(context.Context, []byte) (bool, error) {
		n := int(attempts.Add(1))
		applyDespiteError := n%5 == 0
		return applyDespiteError, outcomes[n%len(outcomes)]
	})
	w.lead()
	for seq := 1; seq <= batchesPerServer; seq++ {
		w.produce(
			report("a", seq, chunksPerBatch, 0),
			report("b", seq, chunksPerBatch, 0),
			report("c", seq, chunksPerBatch, 0))
	}
	w.awaitApplied(batches)
	w.await("the keys", func() bool { return w.dir.Chunks().Keys() >= keys })
	if got := w.dir.BatchStats(); got.Applied != batches || got.Late+got.Missing+got.Stale != 0 {
		t.Errorf("got %+v, want %d applied batches, and none late, missing or stale", got, batches)
	}
	if got := w.dir.Chunks().Keys(); got != keys {
		t.Errorf("got %d keys, want %d", got, keys)
	}
}

// The consumer picks up a topic and partitions that appear later. It reads a recreated topic, or one with another name,
// from the beginning.
func TestConsumer_TopicChanges(t *testing.T) {
	w := newWorld(t, 0)
	c, stop := w.lead()
	time.Sleep(100 * time.Millisecond)
	w.create(topicName, 1)
	w.produce(oneKeyReport("a", 1))
	w.awaitApplied(1)
	if _, err := w.admin.CreatePartitions(t.Context(), 3, topicName); err != nil {
		t.Fatal(err)
	}
	w.await("partitions", func() bool { return c.Stats().Partitions == 4 })
	sent := uint64(1)
	// Produce for new servers until the producer has noticed the new partitions too.
	w.await("a record in a new partition", func() bool {
		r := oneKeyReport(fmt.Sprint("s", sent), 1)
		w.produce(r)
		sent++
		return r.Partition > 0
	})
	w.wantAppliedOnce(sent, int64(sent))
	w.await("the statistics", func() bool { return c.Stats().Applied >= sent }) // They lag behind the state.
	if stats := c.Stats(); stats.Applied != sent || len(stats.Next) < 2 {
		t.Errorf("got %+v, want %d records from at least 2 partitions", stats, sent)
	}
	if _, err := w.admin.DeleteTopic(t.Context(), topicName); err != nil {
		t.Fatal(err)
	}
	w.create(topicName, 2)
	w.producer.PurgeTopicsFromClient(topicName)
	w.await("the new topic", func() bool { return c.Stats().Partitions == 2 })
	w.produce(oneKeyReport("a", 2))
	w.wantAppliedOnce(sent+1, int64(sent)+1)
	stop()

	w.options.Topic = "another"
	w.create("another", 1)
	w.lead()
	r := oneKeyReport("a", 3)
	r.Topic = "another"
	w.produce(r)
	w.wantAppliedOnce(sent+2, int64(sent)+2)
}

// When partitions are added, Kafka moves some servers to them. A server's records in its old partition must be applied
// before those in its new one.
func TestConsumer_MovedServer(t *testing.T) {
	w := newWorld(t, 1)
	_, stop := w.lead()
	w.produce(oneKeyReport("first", 1))
	w.awaitApplied(1)
	stop()
	manual, err := kgo.NewClient(append(producerOptions(w.broker), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
	if err != nil {
		t.Fatal(err)
	}
	defer manual.Close()
	if _, err := w.admin.CreatePartitions(t.Context(), 1, topicName); err != nil {
		t.Fatal(err)
	}
	const batches, chunksPerBatch = 400, 50
	for seq := 1; seq <= batches; seq++ {
		r := report("a", seq, chunksPerBatch, 0)
		if seq > batches-2 { // The last two batches go to the new partition.
			r.Partition = 1
		}
		if err := manual.ProduceSync(t.Context(), r).FirstErr(); err != nil {
			t.Fatal(err)
		}
	}
	w.lead()
	w.wantAppliedOnce(1+batches, 1+batches*chunksPerBatch)
}

// A new partition waits for an old one for as long as that is unavailable, and no longer.
func TestConsumer_MovedServerDuringAnOutage(t *testing.T) {
	for name, delay := range map[string]time.Duration{"long outage": time.Second, "short outage": time.Hour} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, 3)
			options := append(producerOptions(w.broker), kgo.RecordPartitioner(kgo.ManualPartitioner()))
			manual, err := kgo.NewClient(options...)
			if err != nil {
				t.Fatal(err)
			}
			defer manual.Close()
			produce := func(seq int, partition int32) error {
				r := oneKeyReport("a", seq)
				r.Partition = partition
				return manual.ProduceSync(t.Context(), r).FirstErr()
			}
			_, stop := w.lead()
			if err := produce(1, 1); err != nil {
				t.Fatal(err)
			}
			w.awaitApplied(1)
			stop()
			if err := errors.Join(produce(2, 1), produce(3, 2)); err != nil {
				t.Fatal(err)
			}

			outage := w.broker.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata, kmsg.Fetch}, Partitions: []int32{1},
				Err: kerr.LeaderNotAvailable, Count: -1})
			w.options.NewPartitionDelay = delay
			c, _ := w.lead()
			began := time.Now()
			w.await("a refresh after 2 s", func() bool {
				latest := c.metadata.Load()
				return latest != nil && latest.requestedAt.Sub(began) > 2*time.Second
			})
			w.wantAppliedOnce(1, 1)
			outage.Remove()
			if delay == time.Hour { // With the other, a busy machine may start the new partition too early.
				w.wantAppliedOnce(3, 3)
			}
		})
	}
}

// Records that the broker has deleted count as lost and leave an event gap. The consumer continues after them.
func TestConsumer_Retention(t *testing.T) {
	w := newWorld(t, 1)
	_, stop := w.lead()
	w.produce(oneKeyReport("a", 1), oneKeyReport("a", 2))
	w.awaitApplied(2)
	stop()
	for seq := 3; seq <= 10; seq++ {
		w.produce(oneKeyReport("a", seq))
	}
	w.deleteBefore(7) // Of the ten records, two have been read, five are lost, and three remain.
	c, stop := w.lead()
	w.awaitApplied(5)
	w.await("the position", func() bool { return c.Stats().Next[0] == 10 })
	if stats := c.Stats(); stats.Lost[0] != 5 || stats.Next[0] != 10 || stats.Unread[0] != 0 {
		t.Errorf("got %+v, want 5 lost records, the offset 10 and no lag", stats)
	}
	if stream := w.dir.Streams()[0]; !stream.Gap || stream.Missing != 5 {
		t.Errorf("got the stream %+v, want a gap of 5 batches", stream)
	}
	stop()

	c, _ = w.lead()
	w.await("partitions", func() bool { return c.Stats().Partitions == 1 })
	if stats := c.Stats(); stats.Lost[0] != 5 {
		t.Errorf("next leader: got %+v, want the same 5 lost records", stats)
	}
}

func (w *world) deleteBefore(offset int64) {
	w.t.Helper()
	o := kadm.Offsets{}
	o.AddOffset(topicName, 0, offset, -1)
	if _, err := w.admin.DeleteRecords(w.t.Context(), o); err != nil {
		w.t.Fatal(err)
	}
}

// A record that is not a valid report is counted and skipped, and the next leader does not read it again.
func TestConsumer_Undecodable(t *testing.T) {
	w := newWorld(t, 1)
	for _, value := range []string{"", "{", `{"batches":[{}]}`, `[]`} {
		w.produce(&kgo.Record{Topic: topicName, Value: []byte(value)})
	}
	w.produce(oneKeyReport("a", 1), &kgo.Record{Topic: topicName})
	c, stop := w.lead()
	w.await("all records", func() bool { return c.Stats().Next[0] == 6 })
	w.await("their counts", func() bool { return c.Stats().Counters == Counters{Applied: 1, Undecodable: 5} })
	stop()
	c, _ = w.lead()
	w.produce(oneKeyReport("a", 2))
	w.wantAppliedOnce(2, 2)
	w.await("the count", func() bool { return c.Stats().Counters == Counters{Applied: 1} })
}

// A record that takes several log entries is applied completely, even if the leader changes after the first of them.
func TestConsumer_LargeRecord(t *testing.T) {
	w := newWorld(t, 1)
	w.options.TokenMemory = 64 << 20
	w.produce(report("a", 1, 400, 256), report("a", 2, 1, 1))
	entries := 0
	w.SetFault(func(ctx context.Context, _ []byte) (bool, error) {
		entries++
		if entries == 2 { // The second entry hangs until the term ends.
			<-ctx.Done()
			return false, ctx.Err()
		}
		return false, nil
	})
	_, stop := w.lead()
	w.awaitApplied(1)
	time.Sleep(50 * time.Millisecond)
	stop()
	w.SetFault(nil)
	c, _ := w.lead()
	w.await("both records", func() bool { return c.Stats().Next[0] == 2 && w.dir.Chunks().Keys() == 401 })
	if s := w.dir.Streams(); s[0].Gap || s[0].Seq != 2 {
		t.Errorf("got the streams %+v, want both batches without a gap", s)
	}
	largest := 0
	for _, entry := range w.Entries() {
		largest = max(largest, len(entry))
	}
	if largest > fsm.MaxEntry || largest < mpfsm.PartSize/2 {
		t.Errorf("the largest entry has %d bytes", largest)
	}
}

// The consumer pauses while the log has no leader, and resumes afterward. It does not blame Kafka.
func TestConsumer_NoQuorum(t *testing.T) {
	w := newWorld(t, 2)
	var hasQuorum atomic.Bool
	w.SetFault(func(context.Context, []byte) (bool, error) {
		if hasQuorum.Load() {
			return false, nil
		}
		return false, cluster.ErrNoLeader
	})
	const records = 60 // of about 200 KB each
	for seq := 1; seq <= records; seq++ {
		w.produce(report("a", seq, 1000, 0))
	}
	c, _ := w.lead()
	w.wantHealthyBeyondAStall(c)
	if w.dir.BatchStats().Applied != 0 {
		t.Error("batches were applied without a quorum")
	}
	hasQuorum.Store(true)
	w.wantAppliedOnce(records, 1000*records)
}

// A batch that the log rejects permanently does not affect the batches around it.
func TestConsumer_Refused(t *testing.T) {
	w := newWorld(t, 1)
	w.SetFault(func(_ context.Context, entry []byte) (bool, error) {
		if strings.Contains(string(entry), "rejected") {
			return false, cluster.ErrInvalid
		}
		return false, nil
	})
	w.produce(oneKeyReport("a", 1), oneKeyReport("rejected", 1), oneKeyReport("b", 1))
	c, _ := w.lead()
	w.await("all records", func() bool { return c.Stats().Counters == Counters{Applied: 2, Failed: 1} })
	if stats := c.Stats(); stats.Next[0] != 3 || w.dir.BatchStats().Applied != 2 {
		t.Errorf("got %+v and %+v, want the offset 3 and 2 applied batches", stats, w.dir.BatchStats())
	}
}

func TestNew_Invalid(t *testing.T) {
	for _, o := range []Options{{Topic: "t"}, {Servers: []string{"a:port"}, Topic: "t"}, {Servers: []string{"a:1"}}} {
		if _, err := New(o); err == nil {
			t.Errorf("got no error for the options %+v", o)
		}
	}
}

// The marker that ends a transaction is no record, but the partition has been read only once its offset has.
func TestConsumer_Transactions(t *testing.T) {
	w := newWorld(t, 1)
	producer, err := kgo.NewClient(append(producerOptions(w.broker), kgo.TransactionalID("mirror"))...)
	if err != nil {
		t.Fatal(err)
	}
	defer producer.Close()
	c, _ := w.lead()
	for i, end := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryAbort} {
		err := errors.Join(producer.BeginTransaction(),
			producer.ProduceSync(t.Context(), oneKeyReport("a", i+1)).FirstErr(),
			producer.EndTransaction(t.Context(), end))
		if err != nil {
			t.Fatal(err)
		}
		ended := time.Now()
		w.await("the end of the partition", func() bool { return c.AppliedUntil().After(ended) })
	}
	w.wantAppliedOnce(1, 1)
	if got := c.Stats(); got.Counters != (Counters{Applied: 1}) || got.Unread[0] != 0 {
		t.Errorf("got %+v, want one applied record and no lag", got)
	}
}
