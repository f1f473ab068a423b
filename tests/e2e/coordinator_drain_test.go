package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// TestCoordinator_Drain kills the leader during a drain of server 0 and a move from server 1 to server 2. It then kills
// the drained server, and checks that the other servers hold every prompt.
//
//test:tier basic
func TestCoordinator_Drain(t *testing.T) {
	t.Parallel()
	const (
		prompts = 40      // on server 0
		tokens  = 64      // per prompt
		chunk   = 16      // tokens per chunk
		bytes   = 1 << 20 // per chunk
	)
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	o := simserver.Options{MemoryOnly: true, ChunkSize: chunk, ChunkBytes: bytes, Heartbeat: time.Second,
		Flush: 100 * time.Millisecond, Patience: readyTimeout, PeerDiscovery: -1}
	for _, r := range c.Replicas() {
		o.Coordinators = append(o.Coordinators, r.URL(""))
	}
	f, err := simserver.NewFleet(simserver.FleetOptions{Servers: 4, Server: o})
	if err == nil {
		err = f.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	prompt := func(n int) (ids []int64) {
		for i := range tokens {
			ids = append(ids, int64(1000*n+i))
		}
		return ids
	}
	for n := range prompts {
		f.Server(0).Serve(prompt(n))
	}
	f.Server(1).Serve(prompt(prompts))
	call := func(method, path, body string, into any) error {
		r := c.Replicas()[rand.IntN(3)]
		status, answer := doRequest(t, method, r.URL(path), body)
		if status < 200 || status > 299 {
			return fmt.Errorf("%s %s: %d %s", method, path, status, answer)
		}
		return json.Unmarshal([]byte(answer), into)
	}
	for id, want := range map[string]int64{"mp-0": prompts * tokens / chunk * bytes, "mp-1": tokens / chunk * bytes} {
		Eventually(t, readyTimeout, "the unique data of "+id+" on every replica", func() error {
			for _, r := range c.Replicas() {
				_, answer := doRequest(t, http.MethodGet, r.URL("/instances/"+id+"/worth"), "")
				var worth struct {
					Only int64 `json:"only_here_bytes"`
				}
				if err := json.Unmarshal([]byte(answer), &worth); err != nil || worth.Only != want {
					return errors.New(answer)
				}
			}
			return nil
		})
	}

	var begun struct {
		Event string `json:"event_id"`
	}
	const limits = `{"max_bytes_per_second":33554432}` // At 32 MiB/s, the 160 MiB take five seconds.
	drain := func() error { return call(http.MethodPost, "/instances/mp-0/drain", limits, &begun) }
	Eventually(t, readyTimeout, "a drain begins", drain)
	if err := call(http.MethodPost, "/cache/moves", fmt.Sprintf(
		`{"source_instance_id":"mp-1","target_instance_id":"mp-2","model_name":"sim","token_ids":%s}`,
		asJSON(t, prompt(prompts))), &struct{}{}); err != nil {
		t.Error(err)
	}
	<-time.After(rand.N(4 * time.Second))
	leader := c.Leader()
	leader.Kill()
	leader.Restart()
	Eventually(t, readyTimeout, "the drain ends", func() error {
		var ev struct {
			Status string
			Copied int64 `json:"copied_bytes"`
			Left   int64 `json:"left_bytes"`
		}
		if err := call(http.MethodGet, "/events/"+begun.Event, "", &ev); err != nil {
			return err
		}
		if ev.Status == "interrupted" {
			if err := drain(); err != nil { // This updates the ID in begun.
				return err
			}
		}
		if ev.Status != "done" {
			return fmt.Errorf("%+v", ev)
		}
		return nil
	})

	if err := f.Server(0).Kill(); err != nil {
		t.Error(err)
	}
	for n := range prompts + 1 {
		lost := tokens
		for i := 1; i < 4 && lost > 0; i++ {
			lost = tokens - f.Server(i).Holds(prompt(n))
		}
		if lost > 0 {
			t.Errorf("prompt %d: engines have to compute %d tokens", n, lost)
		}
	}
	for i := 1; i < 4; i++ {
		if err := f.Server(i).Stop(); err != nil {
			t.Error(err)
		}
	}
}

func asJSON(t *testing.T, v any) string {
	t.Helper()
	b, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}
