package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// leaderKills is the number of times that BenchmarkCoordinator_Kills kills the leader.
const leaderKills = 10

// BenchmarkCoordinator_Kills counts the store events that are lost while the leader is killed repeatedly. Each MP
// server reports four stores per second and, like LMCache, never resends one.
//
// Three servers report directly, each to a different replica. They fall back to the next replica if the connection is
// refused, as they would with a DNS name for all three. Three more servers report through a relay.
func BenchmarkCoordinator_Kills(b *testing.B) {
	c := StartCluster(b, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	var urls []string
	for _, r := range c.Replicas() {
		urls = append(urls, r.URL(""))
	}
	var direct, relayed []*eventReporter
	end := make(chan struct{})
	var servers sync.WaitGroup
	for i := range urls {
		rotated := slices.Concat(urls[i:], urls[:i])
		direct = append(direct, &eventReporter{instance: fmt.Sprintf("direct-%d", i), urls: rotated})
		relayed = append(relayed,
			&eventReporter{instance: fmt.Sprintf("relayed-%d", i), urls: []string{startRelay(b, urls)}})
	}
	for _, s := range slices.Concat(direct, relayed) {
		servers.Go(func() { s.run(end) })
	}
	for n := range leaderKills {
		time.Sleep(time.Second)
		leader := c.Await()
		leader.ExpectDown()
		leader.Kill()
		killed := time.Now()
		c.Await()
		fmt.Printf("%s %2d: another leader after %s\n", b.Name(), n+1, time.Since(killed).Round(time.Millisecond))
		leader.Restart()
	}
	close(end)
	servers.Wait()
	c.Converge()

	sent, inFlight, lost := countStores(b, c, direct)
	fmt.Printf("%s: %d stores, %d of them in flight at a killed replica; %d others lost\n", b.Name(), sent,
		inFlight, lost)
	b.ReportMetric(float64(lost), "lost")
	b.ReportMetric(float64(inFlight), "in-flight")
	sent, inFlight, lost = countStores(b, c, relayed)
	fmt.Printf("%s: %d stores through relays, %d lost\n", b.Name(), sent, lost+inFlight)
	b.ReportMetric(float64(lost+inFlight), "lost-through-relay")
	b.ReportMetric(0, "ns/op")
}

// countStores returns how many stores the servers have sent, how many of them were in flight at a killed replica, and
// how many of the others are missing from the directory.
func countStores(b *testing.B, c *Cluster, servers []*eventReporter) (sent, inFlight, lost int) {
	const deliveryGrace = 20 * time.Second // A relay may still be delivering after its server has stopped.
	for _, s := range servers {
		var missing int
		Eventually(b, formTimeout, "the stores of "+s.instance, func() error {
			stored, err := s.stored(c.Leader())
			missing = 0
			if err != nil {
				return err
			}
			for seq := 1; seq <= s.sent; seq++ {
				if !stored[s.hash(seq)] && !s.inFlight[seq] {
					missing++
				}
			}
			if missing > 0 && time.Since(s.ended) < deliveryGrace {
				return fmt.Errorf("%d are missing", missing)
			}
			return nil
		})
		sent += s.sent
		inFlight += len(s.inFlight)
		lost += missing
	}
	return sent, inFlight, lost
}

// startRelay starts a relay, and returns its URL.
func startRelay(b *testing.B, urls []string) string {
	b.Helper()
	dir, at := b.TempDir(), addr(FreePorts(b, 1))
	p, err := launch(Binary(b), []string{"relay", "--coordinator", strings.Join(urls, ","), "--listen", at,
		"--data-dir", filepath.Join(dir, "data")},
		cleanEnv(), filepath.Join(dir, "log"), "")
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() {
		if err := p.signal(syscall.SIGTERM); err != nil {
			b.Error(err)
		}
		<-p.done
	})
	Eventually(b, formTimeout, "a relay", func() error {
		resp, err := http.Get("http://" + at + "/relay/healthz")
		if err == nil {
			resp.Body.Close()
		}
		return err
	})
	return "http://" + at
}

// eventReporter simulates an MP server that reports a new chunk every 250 ms.
type eventReporter struct {
	instance string
	urls     []string // tried in order, until one accepts the connection

	sent     int
	inFlight map[int]bool // sequence numbers that got no response, because the replica was killed
	ended    time.Time
}

func (s *eventReporter) hash(seq int) string { return fmt.Sprintf("%x%032x", s.instance[:4], seq) }

func (s *eventReporter) run(end chan struct{}) {
	s.inFlight = map[int]bool{}
	client := &http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	for tick := time.Tick(250 * time.Millisecond); ; {
		select {
		case <-end:
			s.ended = time.Now()
			return
		case <-tick:
		}
		s.sent++
		body := fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":%d,"event_type":"store","tier":"l2",
			"backend":"fs","entries":[
			{"key":{"chunk_hash_hex":%q,"model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`,
			s.instance, s.sent, s.hash(s.sent))
		for _, url := range s.urls {
			resp, err := client.Post(url+"/events", "application/json", strings.NewReader(body))
			if errors.Is(err, syscall.ECONNREFUSED) {
				continue
			}
			if err == nil {
				resp.Body.Close()
			} else if !os.IsTimeout(err) {
				s.inFlight[s.sent] = true
			}
			break
		}
	}
}

// stored returns the hashes of this server's chunks in the directory.
func (s *eventReporter) stored(r *Replica) (map[string]bool, error) {
	resp, err := http.Get(r.URL("/directory/keys?limit=10000&instance_id=" + s.instance))
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var list struct {
		Keys []struct {
			Key struct {
				Hash string `json:"chunk_hash_hex"`
			}
		}
	}
	if err := json.NewDecoder(resp.Body).Decode(&list); err != nil {
		return nil, err
	}
	all := map[string]bool{}
	for _, k := range list.Keys {
		all[k.Key.Hash] = true
	}
	return all, nil
}
