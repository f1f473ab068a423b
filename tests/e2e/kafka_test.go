package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// startKafka starts a broker, and returns its address.
func startKafka(t *testing.T, jars string) string {
	t.Helper()
	dir, port := t.TempDir(), FreePorts(t, 2)
	broker := fmt.Sprintf("127.0.0.1:%d", port)
	settings := filepath.Join(dir, "server.properties")
	if err := os.WriteFile(settings, fmt.Appendf(nil, `process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:%d
listeners=PLAINTEXT://%s,CONTROLLER://127.0.0.1:%[1]d
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
log.dirs=%[3]s
num.partitions=4
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
`, port+1, broker, filepath.Join(dir, "data")), 0o600); err != nil {
		t.Fatal(err)
	}
	classes := filepath.Join(jars, "*")
	if out, err := exec.Command("java", "-cp", classes, "kafka.tools.StorageTool", "format", "-t",
		"a3ZjdHJsLWthZmthLXRlcw", "-c", settings).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	p, err := launch("java", []string{"-Xmx512m", "-cp", classes, "kafka.Kafka", settings}, os.Environ(),
		filepath.Join(dir, "log"), "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := p.killGroup(); err != nil {
			t.Error(err)
		}
		<-p.done
	})
	return broker
}

// TestKafka_LeadersAreKilled kills three leaders while LMCache's own sink writes to a real broker. Every record must be
// applied exactly once, and every replica must list the chunks that the servers have stored.
func TestKafka_LeadersAreKilled(t *testing.T) {
	jars, python := os.Getenv("KAFKA_JARS"), os.Getenv("KAFKA_PYTHON")
	if jars == "" || python == "" {
		t.Skip("needs a broker and LMCache: make kafka")
	}
	const servers, batches = 6, 400
	broker := startKafka(t, jars)
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true,
		Args: []string{"--event-transport", "kafka", "--kafka-bootstrap-servers", broker}})
	type result struct {
		out []byte
		err error
	}
	produced := make(chan result, 1)
	go func() {
		cmd := exec.Command(python, "../../interop/inside/kafka_events.py", broker, fmt.Sprint(servers),
			fmt.Sprint(batches))
		cmd.Stderr = os.Stderr
		out, err := cmd.Output()
		produced <- result{out, err}
	}()
	applied := func(r *Replica) (n, duplicate, missing int) {
		_, answer := doRequest(t, http.MethodGet, r.URL("/status"), "")
		var s struct {
			Ingest struct {
				Applied   int `json:"batches_applied"`
				Duplicate int `json:"batches_duplicate"`
				Missing   int `json:"batches_missing"`
			}
		}
		if err := json.Unmarshal([]byte(answer), &s); err != nil {
			t.Fatalf("%v: %.200s", err, answer)
		}
		return s.Ingest.Applied, s.Ingest.Duplicate, s.Ingest.Missing
	}
	for round := range 3 {
		// Kill the leader after each of the first three fifths of the records.
		Eventually(t, 2*time.Minute, "records", func() error {
			if n, _, _ := applied(c.Leader()); n < (round+1)*servers*batches/5 {
				return fmt.Errorf("%d batches", n)
			}
			return nil
		})
		if len(produced) > 0 {
			t.Fatal("the producer finished before the leader was killed")
		}
		leader := c.Leader()
		leader.Kill()
		time.Sleep(time.Second)
		leader.Restart()
		c.Converge()
	}
	p := <-produced
	if p.err != nil {
		t.Fatal(p.err)
	}
	want := strings.Fields(string(p.out)) // two words for each placement: the server and the chunk hash
	for _, r := range c.LeaderLast() {
		Eventually(t, formTimeout, "all records", func() error {
			if n, duplicate, missing := applied(r); n != servers*batches || duplicate+missing != 0 {
				return fmt.Errorf("%d batches applied, %d twice, %d missing, want %d", n, duplicate, missing,
					servers*batches)
			}
			return nil
		})
		if got := placements(t, r); !slices.Equal(got, want) {
			t.Errorf("%d placements, want %d", len(got)/2, len(want)/2)
		}
	}
	t.Logf("%d records of %d servers, %d chunks stored at the end, 3 leaders killed", servers*batches,
		servers, len(want)/2)
}

// placements returns the directory in the producer's format: a server ID followed by a chunk hash for each placement,
// sorted by server and then by hash.
func placements(t *testing.T, r *Replica) (all []string) {
	t.Helper()
	const pageSize = 10_000
	var pairs [][2]string
	for offset := 0; ; offset += pageSize {
		path := fmt.Sprintf("/directory/keys?limit=%d&offset=%d", pageSize, offset)
		_, answer := doRequest(t, http.MethodGet, r.URL(path), "")
		var page struct {
			Total int
			Keys  []struct {
				Key struct {
					Hash string `json:"chunk_hash_hex"`
				}
				Placements []struct {
					Instance string `json:"instance_id"`
				}
			}
		}
		if err := json.Unmarshal([]byte(answer), &page); err != nil {
			t.Fatalf("%v: %.200s", err, answer)
		}
		for _, k := range page.Keys {
			for _, p := range k.Placements {
				pairs = append(pairs, [2]string{p.Instance, k.Key.Hash})
			}
		}
		if offset+pageSize >= page.Total {
			break
		}
	}
	slices.SortFunc(pairs, func(a, b [2]string) int { return slices.Compare(a[:], b[:]) })
	for _, p := range pairs {
		all = append(all, p[:]...)
	}
	return all
}
