package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

const hungCommands = 1000

// A busy machine can take longer than the default of 5 s to forward a burst. The healthy member's timeout stays below
// the 30 s for which a command hangs.
const hungTimeout, healthyTimeout = "?timeout=40s", "?timeout=25s"

// hungFleet is a cluster of three replicas with the members "healthy" and "hung".
type hungFleet struct {
	*Cluster
	path    string
	command func(member string) map[string]any
}

var hungFleets = map[string]func(testing.TB) *hungFleet{"engine": startHungEngine, "server": startHungServer}

func startHungEngine(t testing.TB) *hungFleet {
	c := StartCluster(t, 3, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	engine(t, c.Leader(), simworker.Options{Instance: "healthy"}).Store(prompt(0))
	engine(t, c.Leader(), simworker.Options{Instance: "hung"}).Script("PinWorkerMsg", simworker.Scripted{Silent: true})
	return &hungFleet{Cluster: c, path: "/pin", command: func(member string) map[string]any {
		return map[string]any{"instance_id": member, "location": simworker.LocalCPU, "tokens": prompt(0)}
	}}
}

func startHungServer(t testing.TB) *hungFleet {
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "3600"}})
	c.awaitLevel(registry.NewestLevel)
	for _, id := range []string{"healthy", "hung"} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if id == "hung" && r.Method == http.MethodPost {
				<-t.Context().Done()
			}
			fmt.Fprint(w, `{"request_id": "r", "chunks": 1, "status": "submitted"}`)
		}))
		t.Cleanup(server.Close)
		c.mustPost(c.Leader(), http.StatusOK, "/instances",
			map[string]any{"instance_id": id, "ip": loopback, "http_port": server.Listener.Addr().(*net.TCPAddr).Port})
	}
	return &hungFleet{Cluster: c, path: "/cache/prefetches", command: func(member string) map[string]any {
		return map[string]any{"instance_id": member, "model_name": "m", "world_size": 1, "token_ids": prompt(0)}
	}}
}

// flood sends hungCommands commands for the hung member to a replica. It returns when all are sent, and one has been
// refused with the member's name, which proves that the member's share is full of commands that still hang.
func (f *hungFleet) flood(r *Replica) {
	f.t.Helper()
	body, _ := json.Marshal(f.command("hung"))
	var requests, written sync.WaitGroup
	f.t.Cleanup(requests.Wait)
	responses := make(chan string, hungCommands)
	for range hungCommands {
		written.Add(1)
		requests.Go(func() {
			responses <- postAndNotify(f.t.Context(), r.URL(f.path+hungTimeout), body, sync.OnceFunc(written.Done))
		})
	}
	written.Wait()
	if got := <-responses; !strings.Contains(got, `"busy"`) || !strings.Contains(got, `\"hung\"`) {
		f.t.Fatalf("first response for the hung member = %s, want busy with its name", got)
	}
}

// postAndNotify returns a response body or an error message. It calls written when the request is sent or has failed.
func postAndNotify(ctx context.Context, url string, body []byte, written func()) string {
	defer written()
	trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { written() }}
	ctx = httptrace.WithClientTrace(ctx, trace)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err.Error()
	}
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	return string(text)
}

// timeHealthy sends a command for the healthy member, which must succeed.
func (f *hungFleet) timeHealthy(r *Replica) time.Duration {
	began := time.Now()
	if status, body, err := f.Post(r, f.path+healthyTimeout, f.command("healthy")); status != http.StatusOK {
		f.t.Errorf("command for the healthy member: got %d %s (%v), want 200", status, body, err)
	}
	return time.Since(began)
}

// While commands pile up for a hung member, a burst for a healthy one succeeds through every replica.
func TestIsolation_BurstBesideHungMember(t *testing.T) {
	testutil.SkipUnlessLong(t)
	for name, start := range hungFleets {
		t.Run(name, func(t *testing.T) {
			f := start(t)
			// A follower comes first, so that the commands that hang are forwarded ones. Each burst has a flood of its
			// own, because an earlier one may have timed out.
			for _, r := range f.LeaderLast() {
				f.flood(r)
				var burst sync.WaitGroup
				for range 200 {
					burst.Go(func() { f.timeHealthy(r) })
				}
				burst.Wait()
			}
		})
	}
}

func TestIsolation_BurstForOneEngine(t *testing.T) {
	testutil.SkipUnlessLong(t)
	f := startHungEngine(t)
	for _, r := range f.LeaderLast()[1:] {
		var burst sync.WaitGroup
		for range 800 {
			burst.Go(func() { f.timeHealthy(r) })
		}
		burst.Wait()
	}
}

func TestIsolation_EveryReplicaNamesHungMember(t *testing.T) {
	t.Parallel()
	for name, start := range hungFleets {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if name == "server" { // Its deadline of 30 s is fixed.
				testutil.SkipUnlessLong(t)
			}
			f := start(t)
			f.mustPost(f.Leader(), http.StatusGatewayTimeout, f.path+"?timeout=2s", f.command("hung"))
			for _, r := range f.Replicas() {
				awaitCLI(t, r.URL(""), 1, []string{"hung", "its latest command"}, "status", "--strict")
			}
		})
	}
}

// BenchmarkHungRack reports how much longer the median command for a healthy engine takes beside 64 hung engines of
// eight ranks. Each gets one command of 131,072 tokens through every replica, and the healthy engine's commands have
// that length too. It alternates between a flooded cluster and a quiet one, so that other load on the machine affects
// both. Use -benchtime 50x.
func BenchmarkHungRack(b *testing.B) {
	const engines, ranks = 64, 8
	encoded, _ := json.Marshal(promptOfLength(131_072))
	start := func() *hungFleet {
		c := StartCluster(b, 3, ClusterOptions{Args: []string{"--worker-deadline", "10m"}})
		c.awaitLevel(registry.NewestLevel)
		for rank := range int64(ranks) {
			engine(b, c.Leader(), simworker.Options{Instance: "healthy", Rank: rank, DiscardCommands: true}).
				Script("PinWorkerMsg", simworker.Scripted{Message: &lmcache.PinWorkerRetMsg{NumTokens: 131_072}})
		}
		return &hungFleet{Cluster: c, path: "/pin", command: func(member string) map[string]any {
			return map[string]any{"instance_id": member, "location": "local_cpu", "tokens": json.RawMessage(encoded)}
		}}
	}
	quiet, flooded := start(), start()
	var requests sync.WaitGroup
	b.Cleanup(requests.Wait)
	leader := flooded.Leader()
	for i := range engines {
		instance := fmt.Sprint("hung-", i)
		for rank := range int64(ranks) {
			engine(b, leader, simworker.Options{Instance: instance, Rank: rank, DiscardCommands: true}).
				Script("*", simworker.Scripted{Silent: true})
		}
		body, _ := json.Marshal(flooded.command(instance))
		for _, r := range flooded.Replicas() {
			requests.Go(func() { postAndNotify(b.Context(), r.URL("/pin"), body, func() {}) })
		}
	}
	Eventually(b, formTimeout, "the commands for the hung engines", func() error {
		var list struct{ Events []struct{} }
		if err := flooded.get(leader, "/events?limit=1000", &list); err != nil || len(list.Events) < 3*engines {
			return fmt.Errorf("%d are recorded (%v)", len(list.Events), err)
		}
		return nil
	})
	compareMedians(b, quiet, flooded)
}

// promptOfLength returns token IDs from a vocabulary of the usual size.
func promptOfLength(length int) []int64 {
	rng, tokens := rand.New(rand.NewPCG(1, 1)), make([]int64, length)
	for i := range tokens {
		tokens[i] = rng.Int64N(128_000)
	}
	return tokens
}

// compareMedians times commands for the healthy member through each replica of both clusters in turn.
func compareMedians(b *testing.B, quiet, flooded *hungFleet) {
	quietReplicas, floodedReplicas := quiet.LeaderLast(), flooded.LeaderLast()
	var usual, beside [3][]time.Duration
	for b.Loop() {
		for i := range usual {
			usual[i] = append(usual[i], quiet.timeHealthy(quietReplicas[i]))
			beside[i] = append(beside[i], flooded.timeHealthy(floodedReplicas[i]))
		}
	}
	median := func(d []time.Duration) float64 { return slices.Sorted(slices.Values(d))[len(d)/2].Seconds() }
	for i, replica := range []string{"follower1", "follower2", "leader"} {
		ratio := median(beside[i]) / median(usual[i])
		b.ReportMetric(1000*median(usual[i]), replica+"-usual-ms")
		b.ReportMetric(ratio, replica+"-ratio")
		if ratio > 2 {
			b.Errorf("%s: commands took %.1f times as long as usual, want at most 2", replica, ratio)
		}
	}
}
