package kafka

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestHealth_TopicIsMissingUntilItIsCreated(t *testing.T) {
	w := newWorld(t, 0)
	c, stop := w.lead()
	w.await("the missing topic", func() bool { return c.Health().TopicMissing })
	if health := c.Health(); health.Blocked() {
		t.Errorf("got %+v, want no blocked events", health)
	}
	w.create(topicName, 1)
	w.await("the topic", func() bool { return c.Health() == Health{} })
	stop()
	if health := c.Health(); health != (Health{}) {
		t.Errorf("got %+v on a follower, want nothing", health)
	}
}

func TestHealth_FollowsAnOutage(t *testing.T) {
	type respond func(kmsg.Request) (response kmsg.Response, handled bool, err error)
	for name, tc := range map[string]struct {
		respond   respond
		wantError string
		// knownLags is the number of partitions whose lag is still reported.
		knownLags int
	}{
		"the brokers close every connection": {
			respond: func(kmsg.Request) (kmsg.Response, bool, error) { return nil, true, errors.New("down") },
		},
		"one partition is unavailable": {respond: failOffsetsOfPartition1, wantError: "partition 1", knownLags: 1},
		"fetches are refused":          {respond: refuseFetches, wantError: "cannot fetch", knownLags: 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, 2)
			var down atomic.Bool
			w.broker.Control(func(request kmsg.Request) (kmsg.Response, error, bool) {
				if !down.Load() {
					return nil, nil, false
				}
				w.broker.KeepControl()
				response, handled, err := tc.respond(request)
				return response, err, handled
			})
			c, _ := w.lead()
			isHealthy := func() bool { return c.Health() == Health{} && len(c.Stats().Unread) == 2 }
			w.await("the start", isHealthy)
			down.Store(true)
			w.await("the outage", func() bool {
				health := c.Health()
				return health.Blocked() && strings.Contains(health.Error, tc.wantError) &&
					len(c.Stats().Unread) == tc.knownLags
			})
			down.Store(false)
			w.await("the recovery", isHealthy)
			w.produce(oneKeyReport("a", 1))
			w.awaitApplied(1)
		})
	}
}

// Whatever a partition fails with, the health names it, and the other partitions are still read.
func TestHealth_FailedPartitionHoldsBackOnlyItself(t *testing.T) {
	refuse := func(err *kerr.Error, keys ...kmsg.Key) func(*world) func() {
		return func(w *world) func() {
			return w.broker.Fault(kfake.Fault{Keys: keys, Partitions: []int32{1}, Err: err, Count: -1}).Remove
		}
	}
	for name, fail := range map[string]func(*world) (repair func()){
		"it has no leader":         refuse(kerr.LeaderNotAvailable, kmsg.Metadata, kmsg.Fetch),
		"its offsets are unknown":  refuse(kerr.UnknownServerError, kmsg.ListOffsets),
		"its records are withheld": refuse(kerr.UnknownServerError, kmsg.Fetch),
		"its broker is down":       moveToDeadBroker,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, 2)
			var servers [2][]string // by partition
			for server := range strings.FieldsSeq("a b c d e f") {
				r := oneKeyReport(server, 1)
				w.produce(r)
				servers[r.Partition] = append(servers[r.Partition], server)
			}
			repair := fail(w)
			c, _ := w.lead()
			w.await("the failure", func() bool { return strings.Contains(c.Health().Error, "partition 1") })
			w.produce(oneKeyReport(servers[0][0], 2))
			readable := len(servers[0]) + 1
			w.wantAppliedOnce(uint64(readable), int64(readable))
			repair()
			all := readable + len(servers[1])
			w.wantAppliedOnce(uint64(all), int64(all))
			w.await("the recovery", func() bool { return c.Health() == Health{} })
		})
	}
}

// moveToDeadBroker gives partition 1 to a new broker, which closes every connection until it is repaired.
func moveToDeadBroker(w *world) (repair func()) {
	const node = 1
	if _, _, err := w.broker.AddNode(node, 0); err != nil {
		w.t.Fatal(err)
	}
	for partition, leader := range []int32{0, node} {
		if err := w.broker.MoveTopicPartition(topicName, int32(partition), leader); err != nil {
			w.t.Fatal(err)
		}
	}
	var repaired atomic.Bool
	w.broker.Control(func(kmsg.Request) (kmsg.Response, error, bool) {
		if repaired.Load() || w.broker.CurrentNode() != node {
			return nil, nil, false
		}
		w.broker.KeepControl()
		return nil, errors.New("down"), true
	})
	return func() { repaired.Store(true) }
}

func failOffsetsOfPartition1(request kmsg.Request) (kmsg.Response, bool, error) {
	response, isList := request.ResponseKind().(*kmsg.ListOffsetsResponse)
	if !isList {
		return nil, false, nil
	}
	response.Topics = []kmsg.ListOffsetsResponseTopic{{
		Topic: topicName,
		Partitions: []kmsg.ListOffsetsResponseTopicPartition{
			{Partition: 0}, {Partition: 1, ErrorCode: kerr.UnknownServerError.Code},
		},
	}}
	return response, true, nil
}

func refuseFetches(request kmsg.Request) (kmsg.Response, bool, error) {
	fetch, isFetch := request.(*kmsg.FetchRequest)
	if !isFetch {
		return nil, false, nil
	}
	response := fetch.ResponseKind().(*kmsg.FetchResponse)
	for _, topic := range fetch.Topics {
		refused := kmsg.FetchResponseTopic{Topic: topic.Topic, TopicID: topic.TopicID}
		for _, partition := range topic.Partitions {
			refused.Partitions = append(refused.Partitions, kmsg.FetchResponseTopicPartition{
				Partition: partition.Partition, ErrorCode: kerr.TopicAuthorizationFailed.Code, PreferredReadReplica: -1,
			})
		}
		response.Topics = append(response.Topics, refused)
	}
	if len(fetch.Topics) == 0 { // An incremental fetch names no topic, so make the client send a full one.
		response.ErrorCode = kerr.FetchSessionIDNotFound.Code
	}
	return response, true, nil
}

// The brokers describe the topic, so the consumer is healthy, but they do not deliver its record yet.
func TestAppliedUntil_WaitsForTheBacklog(t *testing.T) {
	w := newWorld(t, 1)
	var held atomic.Bool
	held.Store(true)
	w.broker.ControlKey(int16(kmsg.Fetch), func(request kmsg.Request) (kmsg.Response, error, bool) {
		if !held.Load() {
			return nil, nil, false
		}
		w.broker.KeepControl()
		return request.ResponseKind(), nil, true
	})
	w.produce(oneKeyReport("a", 1))
	published := time.Now()
	c, _ := w.lead()
	w.await("the backlog", func() bool { return c.Health() == Health{} && c.Stats().Unread[0] == 1 })
	if got := c.AppliedUntil(); got.After(published) {
		t.Errorf("got %v with an unread record from %v", got, published)
	}
	held.Store(false)
	w.await("the progress", func() bool { return c.AppliedUntil().After(published) })
	w.wantAppliedOnce(1, w.dir.Chunks().Keys())
}

func TestAppliedUntil_LetsProducersReconnect(t *testing.T) {
	c, err := New(Options{Servers: []string{"127.0.0.1:1"}, Topic: topicName, Refresh: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	c.recordMetadata(&topicMetadata{requestedAt: time.Now()})
	before := c.AppliedUntil()
	c.setHealth(errors.New("down"))
	c.recordMetadata(&topicMetadata{requestedAt: time.Now().Add(time.Minute)})
	if got := c.AppliedUntil(); before.IsZero() || !got.Equal(before) {
		t.Errorf("got %v right after the outage, want %v", got, before)
	}
	later := time.Now().Add((reconnectRefreshes + 1) * time.Minute)
	c.recordMetadata(&topicMetadata{requestedAt: later})
	if got := c.AppliedUntil(); !got.Equal(later) {
		t.Errorf("got %v, want %v", got, later)
	}
}
