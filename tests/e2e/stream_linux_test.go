package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

var streamTime = flag.Duration("e2e.stream", 10*time.Minute, "how long BenchmarkPinStream sends pins")

const (
	streamEngines, streamRanks, streamTokens = 32, 4, 4096

	// lateRetry is the age at which pins are retried. The Python client gives up then.
	lateRetry = 2 * time.Minute
	// Resources may grow until this many pins have filled the history, and for the retry window after that.
	historyPins, retryWindow = 10_000, 150 * time.Second

	streamSamples = 30
)

// BenchmarkPinStream sends pins as fast as three replicas take them, with one client for each engine, and kills the
// leader after a sixth of the time. No pin may run twice or out of order, even if it is retried late, and the replicas'
// resources must level off. The log is compacted after 1 MiB instead of 64, so that it also does on a slow machine.
//
//	go test -run '^$' -bench PinStream -benchtime 1x -timeout 30m -v ./tests/e2e -e2e.stream 10m
func BenchmarkPinStream(b *testing.B) {
	c := StartCluster(b, 3, ClusterOptions{Args: []string{"--log-bytes-snapshot", "1MiB", "--raft-multiplier", "5"}})
	c.awaitLevel(registry.NewestLevel)
	_, followers := c.Roles()
	s := startPinStream(b, followers)
	c.mustPost(followers[0], http.StatusOK, "/move", map[string]any{"event_id": "operator", "tokens": prompt(0),
		"old_position": []string{"source", simworker.LocalCPU}, "new_position": []string{"target", simworker.LocalCPU}})

	ctx, stop := context.WithCancel(b.Context())
	var clients sync.WaitGroup
	defer clients.Wait()
	defer stop()
	began := time.Now()
	for _, e := range s.engines {
		clients.Go(func() { s.pin(ctx, e) })
	}
	clients.Go(func() { s.lookUp(ctx) })
	var samples []streamUsage
	var historyFullAt time.Time
	for i := 1; i <= streamSamples && !b.Failed(); i++ {
		tick(ctx, time.Until(began.Add(*streamTime*time.Duration(i)/streamSamples)))
		samples = append(samples, streamUsageOf(c))
		b.Logf("after %s and %d pins: %s", time.Since(began).Round(time.Second), s.done.Load(), samples[i-1])
		if historyFullAt.IsZero() && s.done.Load() >= historyPins {
			historyFullAt = time.Now()
		}
		if i == streamSamples/6 {
			leader := c.Leader()
			leader.Kill()
			c.Await()
			leader.Restart()
		}
	}
	stop()
	clients.Wait()
	elapsed := time.Since(began)

	c.Converge()
	s.checkRecords(c)
	if historyFullAt.IsZero() || historyFullAt.Add(retryWindow).Sub(began) > *streamTime*2/3 {
		b.Log("NOT TESTED: the run is too short at this rate to show whether the resources level off")
	} else if !b.Failed() {
		checkLeveledOff(b, samples)
	}
	slices.Sort(s.lookups)
	b.ReportMetric(float64(s.done.Load())/elapsed.Seconds(), "pins/s")
	b.ReportMetric(float64(s.interrupted.Load()), "interrupted")
	b.ReportMetric(float64(s.retried.Load()), "late-retries")
	b.ReportMetric(quantile(s.lookups, 0.5).Seconds()*1000, "lookup-p50-ms")
	b.ReportMetric(quantile(s.lookups, 0.99).Seconds()*1000, "lookup-p99-ms")
}

// pinStream is the fleet and the clients of BenchmarkPinStream.
type pinStream struct {
	t        testing.TB
	replicas []*client // the first followers
	engines  []*streamEngine

	done, interrupted, retried atomic.Int64
	lookups                    []time.Duration // written by lookUp
}

// streamEngine is an engine that holds one prompt. Its pins have the IDs "pin-1-of-" and so on, followed by its name.
type streamEngine struct {
	name   string
	tokens []int64
	fields []byte                    // of a pin's body, except for its ID
	latest [streamRanks]atomic.Int64 // the number of the last pin that each rank has received
}

var streamPinID = regexp.MustCompile(`pin-(\d+)-of-`)

func startPinStream(t testing.TB, followers []*Replica) *pinStream {
	s, random := &pinStream{t: t}, rand.New(rand.NewPCG(1, 0))
	for _, r := range followers {
		replica := newClient(t, r)
		replica.http.Transport.(*http.Transport).MaxIdleConnsPerHost = 2 * streamEngines
		s.replicas = append(s.replicas, replica)
	}
	zctx := newZMQContext(t)
	for i := range streamEngines {
		e := &streamEngine{name: fmt.Sprint("engine-", i), tokens: randomPrompt(random, streamTokens)}
		tokens, _ := json.Marshal(e.tokens)
		e.fields = fmt.Appendf(nil, `"instance_id":%q,"location":%q,"tokens":%s`, e.name, simworker.LocalCPU, tokens)
		for rank := range streamRanks {
			port := s.serveRank(zctx, e, rank)
			options := simworker.Options{Instance: e.name, Rank: int64(rank), Deaf: true, Port: port}
			engine(t, followers[0], options).Store(e.tokens)
		}
		s.engines = append(s.engines, e)
	}
	peers := new(simworker.Peers)
	engine(t, followers[0], simworker.Options{Instance: "target", Peers: peers})
	engine(t, followers[0], simworker.Options{Instance: "source", Peers: peers}).Store(prompt(0))
	Eventually(t, readyTimeout, "the source holds its prompt", func() error {
		hits, err := s.replicas[0].lookup(prompt(0))
		if err == nil && hits["source"] == 0 {
			err = fmt.Errorf("got %v", hits)
		}
		return err
	})
	return s
}

// serveRank answers the pins of one rank, and checks their order. It returns the rank's port.
func (s *pinStream) serveRank(zctx *zmq.Context, e *streamEngine, rank int) (port int) {
	return servePins(s.t, zctx, func(n int64) {
		if previous := e.latest[rank].Swap(n); previous >= n {
			s.t.Errorf("%s/%d got pin %d after pin %d", e.name, rank, n, previous)
		}
	})
}

// newZMQContext returns a context that ends with the test.
func newZMQContext(t testing.TB) *zmq.Context {
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = zctx.Term() }) // It waits for the ranks to close their sockets.
	return zctx
}

// servePins answers pins at once on a REP socket, as LMCache's worker has one, without decoding their prompts. It calls
// received with the number in each pin's ID, and returns the socket's port.
func servePins(t testing.TB, zctx *zmq.Context, received func(n int64)) (port int) {
	port = FreePorts(t, 1)
	socket, err := zctx.NewSocket(zmq.REP)
	if err == nil {
		err = socket.Bind("tcp://" + addr(port))
	}
	if err != nil {
		t.Fatal(err)
	}
	pinned, _ := pack(object{{"type", "PinWorkerRetMsg"}, {"num_tokens", json.Number(strconv.Itoa(streamTokens))}})
	healthy, _ := pack(object{{"type", "HealthWorkerRetMsg"}, {"error_code", json.Number("0")}})
	go func() { // ends with zctx
		defer socket.Close()
		for {
			request, err := socket.RecvBytes(0)
			if err != nil {
				return
			}
			response := healthy
			if id := streamPinID.FindSubmatch(request[:min(len(request), 256)]); id != nil {
				n, _ := strconv.ParseInt(string(id[1]), 10, 64)
				received(n)
				response = pinned
			}
			_, _ = socket.SendBytes(response, 0) // The next call reports the end of zctx.
		}
	}()
	return port
}

// pin sends an engine one pin after another until ctx ends, and repeats some of them much later.
func (s *pinStream) pin(ctx context.Context, e *streamEngine) {
	var earlier int64
	var earlierAt time.Time
	for n := int64(1); ctx.Err() == nil && !s.t.Failed(); n++ {
		switch response := s.send(e, n); {
		case response.NumTokens == streamTokens:
			s.done.Add(1)
			for rank := range e.latest {
				if latest := e.latest[rank].Load(); latest != n {
					s.t.Errorf("pin %d of %s has succeeded, but rank %d is at pin %d", n, e.name, rank, latest)
				}
			}
			if earlier == 0 {
				earlier, earlierAt = n, time.Now()
			}
		case response.Code == "interrupted":
			s.interrupted.Add(1)
		default:
			s.t.Errorf("pin %d of %s: got %+v", n, e.name, response)
		}
		if earlier > 0 && time.Since(earlierAt) > min(lateRetry, *streamTime/2) {
			if response := s.send(e, earlier); !response.Replayed || response.NumTokens != streamTokens {
				s.t.Errorf("retry of pin %d of %s: got %+v, want its earlier result", earlier, e.name, response)
			}
			s.retried.Add(1)
			earlier = 0
		}
	}
}

type streamResponse struct {
	commandResponse
	Replayed bool `json:"replayed"`
}

// send retries a pin with the same ID until a replica returns its outcome, or for as long as the Python client would.
func (s *pinStream) send(e *streamEngine, n int64) (response streamResponse) {
	body := fmt.Appendf(nil, `{"event_id":"pin-%d-of-%s",%s}`, n, e.name, e.fields)
	attempts := 0
	err := Poll(lateRetry, func() error {
		status, text, err := s.replicas[attempts%len(s.replicas)].do(http.MethodPost, "/pin", body)
		attempts++
		if err != nil {
			return err
		}
		response = streamResponse{}
		err = json.Unmarshal(text, &response)
		if err == nil && status != http.StatusOK && !isTerminal(response.Status) {
			err = fmt.Errorf("status %d: %s", status, text)
		}
		return err
	})
	if err != nil {
		s.t.Errorf("pin %d of %s: %v", n, e.name, err)
	}
	return response
}

// lookUp times a lookup every 10 ms until ctx ends, on the replica that also forwards the pins.
func (s *pinStream) lookUp(ctx context.Context) {
	replica, e := s.replicas[0], s.engines[0]
	body, _ := json.Marshal(map[string]any{"tokens": e.tokens})
	for tick(ctx, 10*time.Millisecond) {
		epoch, wasLive := replica.r.Epoch()
		sent := time.Now()
		_, text, err := replica.do(http.MethodPost, "/lookup", body)
		took := time.Since(sent)
		switch now, _ := replica.r.Epoch(); {
		case !wasLive || now != epoch: // It had become the leader, and was killed.
		case err != nil || !bytes.Contains(text, []byte(e.name)):
			s.t.Errorf("lookup: got %s, %v, want %s", text, err, e.name)
			return
		default:
			s.lookups = append(s.lookups, took)
		}
	}
}

// checkRecords checks that the stream has neither displaced the operator's move nor filled the replicas' output.
func (s *pinStream) checkRecords(c *Cluster) {
	for i, r := range c.Replicas() {
		var moves json.RawMessage
		if err := c.get(r, "/events?kind=move", &moves); err != nil || !bytes.Contains(moves, []byte(`"operator"`)) {
			s.t.Errorf("replica %d: got the moves %s and error %v, want the operator's", i, moves, err)
		}
		if lines, limit := strings.Count(r.Log(), "\n"), 1000+int(streamTime.Minutes()*100); lines > limit {
			s.t.Errorf("replica %d: got %d lines of output, want at most %d", i, lines, limit)
		}
	}
}

// streamUsage is the most that any replica uses of each resource.
type streamUsage map[string]int64

func streamUsageOf(c *Cluster) streamUsage {
	most := streamUsage{}
	for _, r := range c.Running() {
		usage := usageOf(r)
		files, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", r.Pid()))
		most["MiB of memory"] = max(most["MiB of memory"], usage.memory>>20)
		most["MiB of data"] = max(most["MiB of data"], usage.disk>>20)
		most["descriptors"] = max(most["descriptors"], int64(len(files)))
	}
	return most
}

func (u streamUsage) String() string {
	return fmt.Sprintf("%d MiB of memory, %d MiB of data, %d descriptors",
		u["MiB of memory"], u["MiB of data"], u["descriptors"])
}

// checkLeveledOff compares the peak usage in the last third of a run with that before. Steady growth would add half.
func checkLeveledOff(t testing.TB, samples []streamUsage) {
	for resource := range samples[0] {
		var values []int64
		for _, sample := range samples {
			values = append(values, sample[resource])
		}
		lastThird := 2 * len(values) / 3
		if before, after := slices.Max(values[:lastThird]), slices.Max(values[lastThird:]); after > before*5/4 {
			t.Errorf("got %d %s in the last third, want at most a quarter more than %d", after, resource, before)
		}
	}
}
