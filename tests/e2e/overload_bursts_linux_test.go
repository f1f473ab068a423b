package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// BenchmarkHealthyBursts sends bursts through a follower that are no overload, and must not be refused as one. It
// takes -e2e.overload-binary, for a comparison with an older release.
func BenchmarkHealthyBursts(b *testing.B) {
	for name, burst := range map[string]func(*testing.B, *Cluster, *client){
		"moves":        burstOfMoves,
		"long-prompts": burstOfLongPrompts,
		"slow-engines": burstForSlowEngines,
		"slow-uploads": burstBesideSlowUploads,
		"hung-rack":    burstBesideHungRack,
	} {
		b.Run(name, func(b *testing.B) {
			c := StartCluster(b, 3, ClusterOptions{Binary: *overloadBinary})
			c.awaitLevel(registry.NewestLevel)
			_, followers := c.Roles()
			burst(b, c, newClient(b, followers[0]))
		})
	}
}

// wantSuccesses sends n requests at once, of which at least want must succeed.
func wantSuccesses(b *testing.B, n, want int64, send func(i int64) (status int, body []byte, err error)) {
	var succeeded atomic.Int64
	var failure atomic.Value
	var requests sync.WaitGroup
	began := time.Now()
	for i := range n {
		requests.Go(func() {
			if status, body, err := send(i); status == http.StatusOK {
				succeeded.Add(1)
			} else {
				failure.Store(fmt.Sprintf("%d %.200s (%v)", status, body, err))
			}
		})
	}
	requests.Wait()
	b.Logf("%d of %d succeeded in %s", succeeded.Load(), n, time.Since(began).Round(10*time.Millisecond))
	if succeeded.Load() < want {
		b.Errorf("want %d successes; a failure was %s", want, failure.Load())
	}
}

func pinRequestBody(instance string, tokens []byte) []byte {
	return fmt.Appendf(nil, `{"instance_id":%q,"location":"local_cpu","event_id":"pin-%d-of-burst","tokens":%s}`,
		instance, burstPins.Add(1), tokens)
}

var burstPins atomic.Int64

// startDelayingEngines starts engines that take the given time for each pin, and returns the name of the i-th.
func startDelayingEngines(b *testing.B, c *Cluster, n int64, delay time.Duration) (name func(i int64) string) {
	name = func(i int64) string { return fmt.Sprint("takes-", delay, "-", i%n) }
	zctx := newZMQContext(b)
	for i := range n {
		port := servePins(b, zctx, func(int64) { tick(b.Context(), delay) })
		engine(b, c.replicas[0], simworker.Options{Instance: name(i), Deaf: true, Port: port})
	}
	c.Converge()
	return name
}

func burstOfMoves(b *testing.B, c *Cluster, follower *client) {
	const moves = 200
	options := simworker.Options{Instance: "target", Peers: new(simworker.Peers)}
	engine(b, follower.r, options)
	options.Instance = "source"
	source := engine(b, follower.r, options)
	for i := range int64(moves) {
		source.Store(prompt(1000 * i))
	}
	Eventually(b, readyTimeout, "the source holds its prompts", func() error {
		hits, err := follower.lookup(prompt(1000 * (moves - 1)))
		if err == nil && hits["source"] == 0 {
			err = fmt.Errorf("got %v", hits)
		}
		return err
	})
	c.Converge()
	wantSuccesses(b, moves, moves, func(i int64) (int, []byte, error) {
		return follower.post("/move", map[string]any{"tokens": prompt(1000 * i),
			"old_position": []string{"source", "local_cpu"}, "new_position": []string{"target", "local_cpu"}})
	})
}

func burstOfLongPrompts(b *testing.B, c *Cluster, follower *client) {
	name := startDelayingEngines(b, c, 1, 0)
	tokens, _ := json.Marshal(promptOfLength(burstTokens))
	wantSuccesses(b, burstCommands, burstCommands, func(i int64) (int, []byte, error) {
		return follower.do(http.MethodPost, "/pin", pinRequestBody(name(i), tokens))
	})
}

func burstForSlowEngines(b *testing.B, c *Cluster, follower *client) {
	const engines, pins = 500, 1000
	name := startDelayingEngines(b, c, engines, time.Second)
	tokens, _ := json.Marshal(promptOfLength(streamTokens))
	wantSuccesses(b, pins, pins, func(i int64) (int, []byte, error) {
		return follower.do(http.MethodPost, "/pin", pinRequestBody(name(i), tokens))
	})
}

// burstBesideSlowUploads sends the second half of some bodies only after all other pins have ended.
func burstBesideSlowUploads(b *testing.B, c *Cluster, follower *client) {
	const pins, slowPins = 200, 20
	name := startDelayingEngines(b, c, 4, 0)
	tokens, _ := json.Marshal(promptOfLength(50_000))
	var fast sync.WaitGroup
	fast.Add(pins - slowPins)
	wantSuccesses(b, pins, pins, func(i int64) (int, []byte, error) {
		body := pinRequestBody(name(i), tokens)
		if i >= slowPins {
			defer fast.Done()
			return follower.do(http.MethodPost, "/pin", body)
		}
		half := len(body) / 2
		slowly := io.MultiReader(bytes.NewReader(body[:half]), waitingReader{&fast}, bytes.NewReader(body[half:]))
		request, _ := http.NewRequest(http.MethodPost, follower.r.URL("/pin"), slowly)
		request.ContentLength = int64(len(body))
		response, err := follower.http.Do(request)
		if err != nil {
			return 0, nil, err
		}
		return response.StatusCode, nil, response.Body.Close()
	})
}

// waitingReader is empty, and ends when its group does.
type waitingReader struct{ group *sync.WaitGroup }

func (r waitingReader) Read([]byte) (int, error) {
	r.group.Wait()
	return 0, io.EOF
}

// burstBesideHungRack floods hung engines until their queues are full, while each healthy one gets a series of pins.
func burstBesideHungRack(b *testing.B, c *Cluster, follower *client) {
	const hungEngines, healthyEngines, series = 16, 8, 200
	hung := startDelayingEngines(b, c, hungEngines, time.Hour)
	healthy := startDelayingEngines(b, c, healthyEngines, 0)
	tokens, _ := json.Marshal(promptOfLength(streamTokens))
	for i := range int64(2500) {
		_, _, _ = follower.do(http.MethodPost, "/pin?wait=false", pinRequestBody(hung(i), tokens))
	}
	wantSuccesses(b, healthyEngines, healthyEngines, func(i int64) (status int, body []byte, err error) {
		for range series {
			_, _, _ = follower.do(http.MethodPost, "/pin?wait=false", pinRequestBody(hung(i), tokens))
			status, body, err = follower.do(http.MethodPost, "/pin", pinRequestBody(healthy(i), tokens))
			if status != http.StatusOK {
				break
			}
		}
		return status, body, err
	})
}
