package kafka

import (
	"context"
	"crypto/sha256"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

const topicName = "lmcache-cache-events"

// leader is a log, and the directory that it is applied to.
type leader struct {
	*memlog.Log
	dir *directory.Directory
}

func newLeader() *leader {
	dir := &directory.Directory{}
	return &leader{memlog.New(coordinator.Plane{Directory: dir}), dir}
}

// world is a broker, a log, and somebody who produces.
type world struct {
	*leader
	t        testing.TB
	broker   *kfake.Cluster
	producer *kgo.Client
	admin    *kadm.Client
	options  Options
}

// produces returns the options of a producer that soon sees new topics and partitions.
func produces(broker *kfake.Cluster) []kgo.Opt {
	return []kgo.Opt{kgo.SeedBrokers(broker.ListenAddrs()...), kgo.MetadataMinAge(10 * time.Millisecond),
		kgo.MetadataMaxAge(50 * time.Millisecond)}
}

func newWorld(t testing.TB, partitions int32) *world {
	broker, err := kfake.NewCluster(kfake.NumBrokers(1))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(broker.Close)
	producer, err := kgo.NewClient(produces(broker)...)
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

// lead runs the task for one term.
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

// report is a record as LMCache writes it: one batch, with one key for each chunk.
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

// complete checks that every batch was applied, and none a second time.
func (w *world) complete(batches uint64, keys int64) {
	w.t.Helper()
	w.awaitApplied(batches)
	w.await("the keys", func() bool { return w.dir.Chunks().Keys() >= keys }) // a batch is counted first
	if c := w.dir.BatchStats(); c != (directory.BatchStats{Applied: batches}) || w.dir.Chunks().Keys() != keys {
		w.t.Errorf("%+v, %d keys, want %d batches and %d keys", c, w.dir.Chunks().Keys(), batches, keys)
	}
}

// Terms come and go while servers report: every record is applied once.
func TestConsumer_Terms(t *testing.T) {
	w := newWorld(t, 5)
	const servers, each = 12, 600
	var producing sync.WaitGroup
	producing.Go(func() {
		for seq := 1; seq <= each; seq++ {
			var all []*kgo.Record
			for s := range servers {
				all = append(all, report(fmt.Sprintf("server-%d", s), seq, 3, 4))
			}
			w.produce(all...)
		}
	})
	for w.dir.BatchStats().Applied < servers*each {
		c, stop := w.lead()
		w.awaitApplied(min(servers*each, w.dir.BatchStats().Applied+500))
		if f := c.Stats(); f.Partitions != 5 && f.Partitions != 0 {
			t.Errorf("%+v", f)
		}
		stop()
		if f := c.Stats(); f.Partitions != 0 || len(f.Next) != 0 {
			t.Errorf("after the term: %+v", f)
		}
	}
	producing.Wait()
	w.complete(servers*each, servers*each*3)
}

// Whatever happens to entries, every record is applied, in order.
func TestConsumer_Faults(t *testing.T) {
	w := newWorld(t, 3)
	var attempts atomic.Int64
	w.SetFault(func(context.Context, []byte) (bool, error) {
		n := attempts.Add(1)
		return n%5 == 0, []error{nil, cluster.ErrNoLeader, cluster.ErrUnknownOutcome, nil, cluster.ErrBusy,
			cluster.ErrUnknownOutcome}[n%6]
	})
	w.lead()
	for seq := 1; seq <= 50; seq++ {
		w.produce(report("a", seq, 2, 0), report("b", seq, 2, 0), report("c", seq, 2, 0))
	}
	w.awaitApplied(150)
	w.await("the keys", func() bool { return w.dir.Chunks().Keys() >= 300 })
	if c := w.dir.BatchStats(); c.Applied != 150 || c.Late+c.Missing+c.Stale != 0 || w.dir.Chunks().Keys() != 300 {
		t.Errorf("%+v, %d keys", c, w.dir.Chunks().Keys())
	}
}

// Topics and partitions may appear later, and a topic that is created anew is read anew.
func TestConsumer_TopicChanges(t *testing.T) {
	w := newWorld(t, 0)
	c, stop := w.lead()
	time.Sleep(100 * time.Millisecond)
	w.create(topicName, 1)
	w.produce(report("a", 1, 1, 0))
	w.awaitApplied(1)
	if _, err := w.admin.CreatePartitions(t.Context(), 3, topicName); err != nil {
		t.Fatal(err)
	}
	w.await("partitions", func() bool { return c.Stats().Partitions == 4 })
	sent := uint64(1)
	w.await("records in the new ones", func() bool { // until the producer sees them, too
		r := report(fmt.Sprint("s", sent), 1, 1, 0)
		w.produce(r)
		sent++
		return r.Partition > 0
	})
	w.complete(sent, int64(sent))
	w.await("the figures", func() bool { return c.Stats().Applied >= sent }) // they follow the state
	if f := c.Stats(); f.Applied != sent || len(f.Next) < 2 {
		t.Errorf("%+v after %d records", f, sent)
	}
	if _, err := w.admin.DeleteTopic(t.Context(), topicName); err != nil {
		t.Fatal(err)
	}
	w.create(topicName, 2)
	w.producer.PurgeTopicsFromClient(topicName)
	w.await("the new topic", func() bool { return c.Stats().Partitions == 2 })
	w.produce(report("a", 2, 1, 0))
	w.complete(sent+1, int64(sent)+1)
	stop()

	w.options.Topic = "another"
	w.create("another", 1)
	w.lead()
	r := report("a", 3, 1, 0)
	r.Topic = "another"
	w.produce(r)
	w.complete(sent+2, int64(sent)+2)
}

// When partitions are added, Kafka moves servers to them. What they reported before comes first.
func TestConsumer_MovedServer(t *testing.T) {
	w := newWorld(t, 1)
	_, stop := w.lead()
	w.produce(report("first", 1, 1, 0))
	w.awaitApplied(1)
	stop()
	manual, err := kgo.NewClient(append(produces(w.broker), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
	if err != nil {
		t.Fatal(err)
	}
	defer manual.Close()
	if _, err := w.admin.CreatePartitions(t.Context(), 1, topicName); err != nil {
		t.Fatal(err)
	}
	for seq := 1; seq <= 400; seq++ {
		r := report("a", seq, 50, 0)
		r.Partition = int32(seq / 399)
		if err := manual.ProduceSync(t.Context(), r).FirstErr(); err != nil {
			t.Fatal(err)
		}
	}
	w.lead()
	w.complete(401, 1+400*50)
}

// Records that the broker has deleted are a gap, and reading goes on.
func TestConsumer_Retention(t *testing.T) {
	w := newWorld(t, 1)
	_, stop := w.lead()
	w.produce(report("a", 1, 1, 0), report("a", 2, 1, 0))
	w.awaitApplied(2)
	stop()
	for seq := 3; seq <= 10; seq++ {
		w.produce(report("a", seq, 1, 0))
	}
	w.deleteBefore(7)
	c, stop := w.lead()
	w.awaitApplied(5)
	w.await("the position", func() bool { return c.Stats().Next[0] == 10 })
	f, streams := c.Stats(), w.dir.Streams()
	if f.Lost[0] != 5 || f.Next[0] != 10 || f.Unread[0] != 0 || !streams[0].Gap || streams[0].Missing != 5 {
		t.Errorf("%+v, %+v", f, streams)
	}
	stop()
	c, _ = w.lead() // it is still known
	w.await("partitions", func() bool { return c.Stats().Partitions == 1 })
	if f := c.Stats(); f.Lost[0] != 5 {
		t.Errorf("%+v", f)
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

// What is no report is skipped, once.
func TestConsumer_Undecodable(t *testing.T) {
	w := newWorld(t, 1)
	for _, value := range []string{"", "{", `{"batches":[{}]}`, `[]`} {
		w.produce(&kgo.Record{Topic: topicName, Value: []byte(value)})
	}
	w.produce(report("a", 1, 1, 0), &kgo.Record{Topic: topicName})
	c, stop := w.lead()
	w.await("all records", func() bool { return c.Stats().Next[0] == 6 })
	w.await("their counts", func() bool { return c.Stats().Counts == Counts{Applied: 1, Undecodable: 5} })
	stop()
	c, _ = w.lead()
	w.produce(report("a", 2, 1, 0))
	w.complete(2, 2)
	w.await("the count", func() bool { return c.Stats().Counts == Counts{Applied: 1} })
}

// A record that takes several entries is applied whole when the leader changes in the middle,
// although the state then knows some of its contents.
func TestConsumer_LargeRecord(t *testing.T) {
	w := newWorld(t, 1)
	w.options.TokenMemory = 64 << 20
	w.produce(report("a", 1, 400, 256), report("a", 2, 1, 1))
	entries := 0
	w.SetFault(func(ctx context.Context, _ []byte) (bool, error) {
		entries++
		if entries == 2 {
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
		t.Errorf("%+v", s)
	}
	largest := 0
	for _, entry := range w.Entries() {
		largest = max(largest, len(entry))
	}
	if largest > fsm.MaxEntry || largest < coordinator.PartSize/2 {
		t.Errorf("the largest entry has %d bytes", largest)
	}
}

// While the log takes nothing, reading stops, and it goes on afterwards.
func TestConsumer_NoQuorum(t *testing.T) {
	w := newWorld(t, 2)
	var held sync.Mutex
	held.Lock()
	w.SetFault(func(ctx context.Context, _ []byte) (bool, error) {
		if held.TryLock() {
			held.Unlock()
			return false, nil
		}
		return false, cluster.ErrNoLeader
	})
	w.lead()
	const records = 60 // of some 200 KB
	for seq := 1; seq <= records; seq++ {
		w.produce(report("a", seq, 1000, 0))
	}
	time.Sleep(200 * time.Millisecond)
	if w.dir.BatchStats().Applied != 0 {
		t.Error("applied without a log")
	}
	held.Unlock()
	w.complete(records, 1000*records)
}

// One batch that the log refuses for good takes no others with it.
func TestConsumer_Refused(t *testing.T) {
	w := newWorld(t, 1)
	w.SetFault(func(_ context.Context, entry []byte) (bool, error) {
		if strings.Contains(string(entry), "unfit") {
			return false, cluster.ErrInvalid
		}
		return false, nil
	})
	w.produce(report("a", 1, 1, 0), report("unfit", 1, 1, 0), report("b", 1, 1, 0))
	c, _ := w.lead()
	w.await("all records", func() bool { return c.Stats().Counts == Counts{Applied: 2, Failed: 1} })
	if f := c.Stats(); f.Next[0] != 3 || w.dir.BatchStats().Applied != 2 {
		t.Errorf("%+v %+v", f, w.dir.BatchStats())
	}
}

func TestNew_Invalid(t *testing.T) {
	for _, o := range []Options{{Topic: "t"}, {Servers: []string{"a:port"}, Topic: "t"}, {Servers: []string{"a:1"}}} {
		if _, err := New(o); err == nil {
			t.Errorf("%+v is taken", o)
		}
	}
}
