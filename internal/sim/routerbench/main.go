// Command routerbench replays a trace through real vllm-router processes to simulated engines, and prints the token hit
// rate as JSON. With the policy kv_aware, the engines' MP servers report to a kvctrl replica, which publishes KV events
// to the routers.
//
//	routerbench -kvctrld PATH -vllm-router PATH -policy POLICY [flags] TRACE [flags of vllm-router]
//
// To keep the load low, prompts and chunks are shrunk by the same factor, which changes no hit rate.
//
// Callers: make bench LEGS=routers.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/sim/replay"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

const (
	model = "sim"
	// shrink is the number of the trace's tokens that one token stands for.
	shrink    = 16
	chunkSize = trace.DefaultChunkSize / shrink
	// requestTimeout is in real time.
	requestTimeout = 2 * time.Minute
)

type options struct {
	kvctrld, vllmRouter string
	policy              string
	routerFlags         []string

	servers, capacity int
	addedServers      int
	routers, restarts int
	requests          int
	speed             float64
}

func main() {
	var o options
	flag.StringVar(&o.kvctrld, "kvctrld", "bin/kvctrld", "path of kvctrld")
	flag.StringVar(&o.vllmRouter, "vllm-router", "vllm-router", "path of vllm-router")
	flag.StringVar(&o.policy, "policy", "kv_aware", "policy of vllm-router")
	flag.IntVar(&o.servers, "servers", 8, "number of engines, each with its own MP server")
	flag.IntVar(&o.capacity, "capacity", 16_000, "L1 capacity of each MP server, in chunks")
	flag.IntVar(&o.addedServers, "scale-out", 0, "number of the engines that join only halfway through the trace")
	flag.IntVar(&o.routers, "routers", 1, "number of router replicas, which receive requests at random")
	flag.IntVar(&o.restarts, "restarts", 0, "number of evenly spaced restarts of the routers")
	flag.IntVar(&o.requests, "requests", 0, "number of requests to replay; 0 for all")
	flag.Float64Var(&o.speed, "speed", 30, "highest replay speed, as a multiple of real time")
	flag.Parse()
	if flag.NArg() == 0 || o.addedServers < 0 || o.servers <= o.addedServers || o.routers < 1 || o.speed <= 0 ||
		o.addedServers > 0 && o.restarts > 0 {
		flag.Usage()
		os.Exit(2)
	}
	o.routerFlags = flag.Args()[1:]
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, o, flag.Arg(0))
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "routerbench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options, path string) error {
	t, err := trace.ReadFiles(ctx, []string{path}, trace.Format{}, nil)
	if err != nil {
		return err
	}
	if o.requests > 0 {
		t.Requests = t.Requests[:min(o.requests, len(t.Requests))]
	}
	s := &stack{options: o, clock: replay.NewClock(o.speed)}
	defer s.stop()
	if err := s.start(ctx); err != nil {
		return err
	}
	if err := s.replay(ctx, t); err != nil {
		return err
	}
	result := s.engines.result
	return json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"hit_rate": result.HitRate(), "load_imbalance": result.Imbalance(),
		"wait_p90_seconds": result.Wait(90).Seconds(),
	})
}

// replay sends all requests. Trace time stands still while a request is being routed and while the routers restart, so
// a busy machine makes the run longer and does not overload the engines.
func (s *stack) replay(ctx context.Context, t *trace.Trace) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		random := rand.New(rand.NewPCG(1, 2))
		start, restarted := s.clock.Now(), 0
		interval := t.Duration()/time.Duration(s.restarts+1) + 1
		var inFlight sync.WaitGroup
		for i := range t.Requests {
			request := &t.Requests[i]
			var err error
			if request.Arrival > interval*time.Duration(restarted+1) {
				restarted++
				inFlight.Wait() // A graceful restart loses no request.
				err = s.restartRouters(ctx)
			}
			if i == len(t.Requests)/2 {
				err = errors.Join(err, s.scaleOut(ctx))
			}
			if err != nil {
				return err
			}
			arrival := start.Add(request.Arrival)
			if !s.clock.WaitOrRewind(ctx, arrival) {
				return context.Cause(ctx)
			}
			url, prompt := s.routerURLs[random.IntN(s.routers)], shrunk(t.Prompt(request))
			inFlight.Add(1)
			group.Go(func() error {
				defer inFlight.Done()
				return complete(ctx, url, prompt, request.Session)
			})
			select {
			case routed := <-s.engines.arrivals:
				routed <- arrival
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
		return nil
	})
	return group.Wait()
}

// shrunk keeps the first token of every run. Prompts differ in the first token of a chunk, which is among them.
func shrunk(prompt []int64) (short []int64) {
	for i := 0; i < len(prompt); i += shrink {
		short = append(short, prompt[i])
	}
	return short
}

var client = &http.Client{Timeout: requestTimeout, Transport: &http.Transport{MaxIdleConnsPerHost: 256}}

// complete sends a completion request and reads the response.
func complete(ctx context.Context, url string, prompt []int64, session int32) error {
	body, err := json.Marshal(map[string]any{"model": model, "prompt": prompt, "stream": true})
	if err != nil {
		return err
	}
	// consistent_hash sends all requests without this header to one engine. The other policies ignore it.
	header := http.Header{"Content-Type": {"application/json"}, "X-Session-Id": {strconv.Itoa(int(session))}}
	return send(ctx, http.MethodPost, url+"/v1/completions", header, body)
}

func send(ctx context.Context, method, url string, header http.Header, body []byte) error {
	request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header = header
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
	if response.StatusCode/100 != 2 {
		return fmt.Errorf("%s: %s: %s", url, response.Status, content)
	}
	return err
}
