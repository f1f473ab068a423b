package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

const (
	burstCommands = 64
	burstTokens   = 1_000_000
	burstRanks    = 8
	burstMemory   = 1 << 30
	burstIndex    = "{index}" // in a body, this stands for the request's position in its burst
)

// burstRoute is a route with the fields of its body, up to the name of the prompt's field.
type burstRoute struct{ route, fields string }

// BenchmarkLongCommandsUnderMemoryLimit sends bursts of the longest commands to every route that takes one, first
// through the leader and then through all replicas. Each command must succeed or get busy, and the leader must not
// change. The limit is that of BenchmarkSnapshotInstallUnderMemoryLimit. Run it with -benchtime 1x.
func BenchmarkLongCommandsUnderMemoryLimit(b *testing.B) {
	tokens := (&conversation{chunks: burstTokens / tokensPerChunk}).prompt()[:burstTokens]

	b.Run("controller", func(b *testing.B) {
		c, peers := StartCluster(b, 3, ClusterOptions{}), new(simworker.Peers)
		for rank := range int64(burstRanks) {
			options := simworker.Options{Instance: "a", Rank: rank, Peers: peers, DiscardCommands: true}
			engine(b, c.Leader(), options).Store(tokens)
			options.Instance = "b"
			engine(b, c.Leader(), options)
		}
		const onA = `"instance_id":"a","location":"local_cpu","method":"cachegen","tokens"`
		sendBursts(b, c, tokens, []burstRoute{
			{"POST /pin", onA},
			{"POST /move", `"old_position":["a","local_cpu"],"new_position":["b","local_cpu"],"copy":true,"tokens"`},
			{"POST /compress", onA},
			{"POST /decompress", onA},
			{"POST /pin?wait=false", onA},
		})
	})

	// Each command has an engine of its own, which never responds, so the leader holds as many as its limits allow.
	b.Run("hung", func(b *testing.B) {
		c := StartCluster(b, 3, ClusterOptions{})
		leader := c.Leader()
		for i := range burstCommands * burstRanks {
			engine(b, leader, simworker.Options{
				Instance: fmt.Sprint(i / burstRanks), Rank: int64(i % burstRanks), DiscardCommands: true,
			}).Script("*", simworker.Scripted{Silent: true})
		}
		sendBursts(b, c, tokens, []burstRoute{
			{"POST /pin?wait=false", `"instance_id":"` + burstIndex + `","location":"local_cpu","tokens"`},
		})
	})

	b.Run("coordinator", func(b *testing.B) {
		c := StartCluster(b, 3, ClusterOptions{Coordinator: true})
		fleet, err := simserver.NewFleet(simserver.FleetOptions{Servers: 2, Server: simserver.Options{
			Coordinators: []string{c.Leader().URL("")}, Ranks: burstRanks, Capacity: 1 << 16,
			Heartbeat: time.Second, PeerDiscovery: time.Second / 2, Patience: readyTimeout,
		}})
		if err == nil {
			err = fleet.Start(b.Context())
		}
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() { _ = fleet.Stop() }) // The replicas may be gone by then.
		source, target := fleet.Server(0), fleet.Server(1)
		source.Store(tokens)
		source.Report(b.Context())
		c.Converge()
		prompt := fmt.Sprintf(`"model_name":"sim","world_size":%d,"token_ids"`, burstRanks)
		onTarget := fmt.Sprintf(`"instance_id":%q,%s`, target.ID(), prompt)
		sendBursts(b, c, tokens, []burstRoute{
			{"POST /cache/pins", prompt},
			{"DELETE /cache/pins", prompt},
			{"POST /cache/prefetches", onTarget},
			{"POST /cache/delete", `"force":true,` + onTarget},
			{"POST /cache/moves", fmt.Sprintf(`"source_instance_id":%q,"target_instance_id":%q,"keep_source":true,%s`,
				source.ID(), target.ID(), prompt)},
		})
	})
}

// sendBursts limits the memory of all replicas, and sends two bursts to each route.
func sendBursts(b *testing.B, c *Cluster, tokens []int64, routes []burstRoute) {
	var clients []*client
	for _, r := range c.Replicas() {
		limit := unix.Rlimit{Cur: burstMemory, Max: burstMemory}
		if err := unix.Prlimit(r.Pid(), unix.RLIMIT_DATA, &limit, nil); err != nil {
			b.Fatal(err)
		}
		clients = append(clients, newClient(b, r))
	}
	prompt, err := json.Marshal(tokens)
	if err != nil {
		b.Fatal(err)
	}
	leader := c.Leader()
	term, highest := c.term(leader), int64(0)
	for _, rt := range routes {
		body := fmt.Appendf(nil, "{%s:%s}", rt.fields, prompt)
		var succeeded int64
		peak := peakUsage(b, leader, func() {
			succeeded = sendBurst(b, rt.route, body, newClient(b, leader)) + sendBurst(b, rt.route, body, clients...)
		})
		b.Logf("%s: %d of %d succeeded, with up to %d MiB", rt.route, succeeded, 2*burstCommands, peak.memory>>20)
		highest = max(highest, peak.memory)
		for _, r := range c.Replicas() {
			if !r.Running() {
				b.Fatalf("%s: a replica has exited:\n%s", rt.route, tail(r.Log(), 2000))
			}
		}
		if got := c.term(c.Leader()); got != term || succeeded == 0 {
			b.Fatalf("%s: got term %d and %d successes, want term %d and at least one", rt.route, got, succeeded, term)
		}
	}
	b.ReportMetric(float64(highest>>20), "leader-peak-anon-MiB")
}

// sendBurst sends concurrent requests through the clients in turn, and returns how many have succeeded.
func sendBurst(b *testing.B, route string, body []byte, clients ...*client) int64 {
	method, path, _ := strings.Cut(route, " ")
	var succeeded atomic.Int64
	var requests sync.WaitGroup
	for i := range burstCommands {
		requests.Go(func() {
			body := bytes.Replace(body, []byte(burstIndex), fmt.Append(nil, i), 1)
			status, response, err := clients[i%len(clients)].do(method, path, body)
			if err == nil && status < http.StatusMultipleChoices {
				succeeded.Add(1)
			} else if !bytes.Contains(response, []byte(`"code":"busy"`)) {
				b.Errorf("%s: got %d %.300s (%v), want success or busy", route, status, response, err)
			}
		})
	}
	requests.Wait()
	return succeeded.Load()
}
