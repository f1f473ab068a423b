package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// startServer runs a server command until the test ends.
func startServer(t *testing.T, args string) {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	args += " --host 127.0.0.1"
	dataDir := t.TempDir()
	exitCode := make(chan int)
	var log strings.Builder
	go func() {
		exitCode <- runCommandLine(ctx, append(strings.Fields(args), "--data-dir", dataDir), io.Discard, &log)
	}()
	t.Cleanup(func() {
		stop()
		if code := <-exitCode; code != 0 || t.Failed() {
			t.Errorf("kvctrld %s: got exit code %d, want 0 and a passing test; log:\n%s", args, code, log.String())
		}
	})
}

// Only the leader consumes the topic, so it must do so even if it does not listen for MP servers itself.
func TestServeWithoutCoordinatorPortConsumesKafkaForItsCluster(t *testing.T) {
	t.Parallel()
	const topic = "events"
	broker, err := kfake.NewCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, topic))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(broker.Close)
	producer, err := kgo.NewClient(kgo.SeedBrokers(broker.ListenAddrs()...))
	if err != nil {
		t.Fatal(err)
	}
	defer producer.Close()
	const batch = `{"batches":[{"instance_id":"mp-from-kafka","incarnation":1,"seq":1,"event_type":"store",` +
		`"tier":"l1","backend":"dram","ts":1,"entries":[{"size_bytes":10,"key":{"chunk_hash_hex":"c0ffee",` +
		`"model_name":"m","kv_rank":16777472,"object_group_id":0,"cache_salt":""}}]}]}`
	record := &kgo.Record{Topic: topic, Value: []byte(batch)}
	if err := producer.ProduceSync(t.Context(), record).FirstErr(); err != nil {
		t.Fatal(err)
	}

	port := testutil.FreePorts(t, 4)
	kafka := fmt.Sprintf("--event-transport kafka --kafka-topic %s --kafka-bootstrap-servers %s", topic,
		broker.ListenAddrs()[0])
	startServer(t, fmt.Sprintf("serve --port %d --peer-addr 127.0.0.1:%d --monitor-ports pull:0,reply:0 %s",
		port, port+1, kafka))
	startServer(t, fmt.Sprintf("coordinator --port %d --peer-addr 127.0.0.1:%d --no-vote --bootstrap-expect 0 "+
		"--join 127.0.0.1:%d %s", port+2, port+3, port, kafka))
	pollUntilContains(t, fmt.Sprintf("http://127.0.0.1:%d/directory/keys", port+2), "mp-from-kafka")
}
