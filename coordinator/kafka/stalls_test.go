package kafka

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestStallDetector(t *testing.T) {
	// offsets describes one partition at a refresh. Its end lies beyond stable by the size of an open transaction.
	type offsets struct{ start, next, stable, open int64 }
	stuck := func(int64) offsets { return offsets{next: 5, stable: 9} }
	current := func(i int64) offsets { return offsets{next: 100*i - 3, stable: 100 * i} }
	backlogUntil := func(last int64) func(int64) offsets {
		return func(i int64) offsets { return offsets{next: min(i, last), stable: last} }
	}
	for name, tc := range map[string]struct {
		partition, other func(refresh int64) offsets
		isBlocked        func(refresh int64) bool
		want             string // for each refresh: . is flowing, ? untested, and ! stalled
	}{
		"nothing arrives":       {partition: stuck, want: "???!!!!!!!"},
		"beside steady traffic": {partition: stuck, other: current, want: "???!!!!!!!"},
		"beside a backlog":      {partition: stuck, other: backlogUntil(6), want: "????????!!"},
		"a later backlog does not hide it": {partition: stuck, want: "???!!!!!!!", other: func(i int64) offsets {
			return offsets{next: max(i-5, 0), stable: 100 * (i / 5)}
		}},
		"it recovers": {want: "???!!.....", partition: func(i int64) offsets {
			return offsets{next: max(i, 5), stable: 99}
		}},
		"it fails later": {want: "?.....!!!!", partition: func(i int64) offsets {
			return offsets{next: min(i, 4), stable: 99}
		}},
		"it fails under transactions": {want: "???!!!!!!!", partition: func(i int64) offsets {
			return offsets{next: 5, stable: 9 * i, open: 2}
		}},
		"the consumer is often busy": {partition: stuck, isBlocked: func(i int64) bool { return i%2 == 1 },
			want: "?????!!!!!"},

		"steady traffic":        {partition: current, want: "?........."},
		"a slow consumer":       {partition: backlogUntil(1000), want: "?........."},
		"it waits for its turn": {partition: stuck, other: backlogUntil(1000), want: "??????????"},
		"the log has no quorum": {partition: stuck, isBlocked: func(int64) bool { return true }, want: "??????????"},
		"idle": {want: "..........", partition: func(int64) offsets {
			return offsets{next: 9, stable: 9}
		}},
		"its records have expired": {want: "..........", partition: func(int64) offsets {
			return offsets{start: 9, next: 5, stable: 9}
		}},
		"an open transaction": {want: "..........", partition: func(int64) offsets {
			return offsets{next: 5, stable: 5, open: 4}
		}},
		"aborted records before an open transaction": {want: "??????????", partition: func(int64) offsets {
			return offsets{next: 5, stable: 7, open: 4}
		}},
	} {
		detector, got := newStallDetector(5*time.Second), ""
		for i := int64(1); i <= 10; i++ {
			topic := &topicMetadata{startOffsets: map[int32]int64{}, stableOffsets: map[int32]int64{},
				endOffsets: map[int32]int64{}}
			positions := map[int32]int64{}
			for n, at := range map[int32]func(int64) offsets{0: tc.partition, 1: tc.other} {
				if at != nil {
					o := at(i)
					topic.startOffsets[n], positions[n] = o.start, o.next
					topic.stableOffsets[n], topic.endOffsets[n] = o.stable, o.stable+o.open
				}
			}
			got += string(".?!"[detector.update(topic, positions, tc.isBlocked == nil || !tc.isBlocked(i))[0]])
		}
		if got != tc.want {
			t.Errorf("%s: got %s, want %s", name, got, tc.want)
		}
	}
}

// The Kafka client retries these errors without returning them. The server's next batch is in a new partition.
func TestHealth_NamesAPartitionThatFailsSilently(t *testing.T) {
	for _, hidden := range []*kerr.Error{kerr.KafkaStorageError, kerr.OffsetNotAvailable, kerr.NotLeaderForPartition} {
		t.Run(hidden.Message, func(t *testing.T) {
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

			outage := w.broker.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Partitions: []int32{1}, Err: hidden,
				Count: -1})
			w.options.NewPartitionDelay = minStallTime / 2
			c, _ := w.lead()
			w.await("the failure", func() bool { return strings.Contains(c.Health().Error, "partition 1") })
			w.wantAppliedOnce(1, 1)
			outage.Remove()
			w.await("the last batch", func() bool { s := w.dir.BatchStats(); return s.Applied+s.Late == 3 })
			w.await("the recovery", func() bool { return c.Health() == Health{} })
		})
	}
}

// wantHealthyBeyondAStall checks the health for twice as many refreshes as the detection of a stall takes.
func (w *world) wantHealthyBeyondAStall(c *Consumer) {
	w.t.Helper()
	w.await("the start", func() bool { return c.Health() == Health{} && c.metadata.Load() != nil })
	refreshes := map[*topicMetadata]bool{}
	w.await("the refreshes", func() bool {
		if health := c.Health(); health != (Health{}) {
			w.t.Fatalf("got %+v, want a healthy consumer", health)
		}
		refreshes[c.metadata.Load()] = true
		return len(refreshes) > int(2*minStallTime/w.options.Refresh)
	})
}

func TestHealth_OpenTransactionIsNoStall(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	begin := func(id string, seq int) *kgo.Client {
		producer, err := kgo.NewClient(append(producerOptions(w.broker), kgo.TransactionalID(id))...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(producer.Close)
		err = errors.Join(producer.BeginTransaction(),
			producer.ProduceSync(t.Context(), oneKeyReport(id, seq)).FirstErr())
		if err != nil {
			t.Fatal(err)
		}
		return producer
	}
	aborted, open := begin("a", 1), begin("b", 1)
	if err := aborted.EndTransaction(t.Context(), kgo.TryAbort); err != nil {
		t.Fatal(err)
	}
	c, _ := w.lead()
	w.wantHealthyBeyondAStall(c)
	if err := open.EndTransaction(t.Context(), kgo.TryCommit); err != nil {
		t.Fatal(err)
	}
	w.wantAppliedOnce(1, 1)
}
