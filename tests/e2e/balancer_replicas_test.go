package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// simulateBehind runs a fleet that only knows the load balancer. Instance sim-0 stores the tokens 0 to 1023.
// stop ends the fleet and returns its statistics.
func simulateBehind(t *testing.T, lb *Balancer) (stop func() (heartbeats, syncs int)) {
	t.Helper()
	var out bytes.Buffer
	cmd := exec.Command(Binary(t), "simulate", "--pull", lb.Addr(lb.Ports.Pull), "--reply", lb.Addr(lb.Ports.Reply),
		"--prompt", "0..1023",
		"--heartbeat", "100ms", "--instances", "3")
	cmd.Env, cmd.SysProcAttr, cmd.Stdout, cmd.Stderr = cleanEnv(), sysProcAttr(), &out, &out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	end := sync.OnceValue(func() error {
		late := time.AfterFunc(exitTimeout, func() { _ = cmd.Process.Kill() })
		defer late.Stop()
		return errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait())
	})
	t.Cleanup(func() { _ = end() })
	return func() (heartbeats, syncs int) {
		t.Helper()
		err := end()
		said := out.String()
		_, last, _ := strings.Cut(said, " messages, ")
		_, scanned := fmt.Sscanf(last, "%d heartbeats, %d full syncs", &heartbeats, &syncs)
		if err != nil || scanned != nil {
			t.Fatalf("the fleet ended with %v and %q", err, said)
		}
		return heartbeats, syncs
	}
}

// post sends a request to the load balancer and returns the body of a 200 answer.
func (lb *Balancer) post(ctx context.Context, path, body string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, lb.URL(path), strings.NewReader(body))
	if err != nil {
		return "", err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		return "", err
	}
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("POST %s: %d %s", path, resp.StatusCode, b)
	}
	return string(b), nil
}

// tokens0to1023 is a body of a request for the fleet's prompt.
func tokens0to1023(t testing.TB, fields map[string]any) string {
	t.Helper()
	tokens := make([]int, 1024)
	for i := range tokens {
		tokens[i] = i
	}
	fields["tokens"] = tokens
	var b bytes.Buffer
	if err := json.NewEncoder(&b).Encode(fields); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// finds looks the prompt up through the load balancer.
func (lb *Balancer) finds(ctx context.Context, t testing.TB) error {
	answer, err := lb.post(ctx, "/lookup", tokens0to1023(t, map[string]any{}))
	if err == nil && !strings.Contains(answer, `"sim-0"`) {
		err = fmt.Errorf("lookup finds %s", answer)
	}
	return err
}

func pinRequest(t testing.TB, id string) string {
	return tokens0to1023(t, map[string]any{"instance_id": "sim-0", "location": "LocalCPUBackend", "event_id": id})
}

// pin pins the prompt through the load balancer, and returns the ID and the response of the request that succeeded. As
// the manual advises, it retries with the same ID, unless an election has interrupted the operation, which is final.
func (lb *Balancer) pin(t *testing.T, id string) (finalID, response string) {
	t.Helper()
	Eventually(t, readyTimeout, "the pin "+id, func() (err error) {
		response, err = lb.post(t.Context(), "/pin", pinRequest(t, id))
		if err != nil && strings.Contains(err.Error(), `"code":"interrupted"`) {
			id += "-again"
		}
		return err
	})
	if !strings.Contains(response, "1024") {
		t.Errorf("pin %s: got %q, want 1024 tokens", id, response)
	}
	return id, response
}

// TestBalancer_ThreeReplicas runs workers and clients that only know the load balancer, and kills each replica
// in turn with kill -9. No lookup through the
// balancer may fail, and a command must complete through the load balancer within seconds, if
// necessary by repeating it with its event id.
func TestBalancer_ThreeReplicas(t *testing.T) {
	t.Parallel()
	HAProxy(t)
	o := BalancerNetwork(t)
	c := StartCluster(t, 3,
		ClusterOptions{balancer: &o, Args: []string{"--monitor-port", "0", "--advertise-host", o.Host}})
	lb := StartBalancer(t, o)
	for i := range o.Replicas {
		lb.AwaitState("workers", fmt.Sprintf("kv-%d", i+1), "UP")
	}
	stop := simulateBehind(t, lb)
	Eventually(t, readyTimeout, "the prompt is found through the load balancer",
		func() error { return lb.finds(t.Context(), t) })
	c.Converge() // so that every replica has it
	workers := lb.request(t, http.MethodGet, "/controller/workers")
	if workers.status != http.StatusOK || strings.Count(workers.body, `"sim-`) < 3 {
		t.Errorf("workers through the load balancer: %d %s", workers.status, workers.body)
	}
	// The third connection goes to the address that replicas return for heartbeats.
	Eventually(t, readyTimeout, "three workers with three connections each", func() error {
		const sessionsColumn = 4
		open, err := lb.statistic("workers", "FRONTEND", sessionsColumn)
		if err == nil && open != "9" {
			err = fmt.Errorf("%s connections", open)
		}
		return err
	})

	for i, r := range c.Replicas() {
		name := fmt.Sprintf("kv-%d", i+1)
		status, err := c.Status(r)
		if err != nil {
			t.Fatal(err)
		}
		looked := lb.keepLooking(t)
		r.Kill()
		killed := time.Now()
		id, pinned := lb.pin(t, "after-"+name)
		took := time.Since(killed)
		lb.AwaitState("workers", name, "DOWN")
		t.Logf("%s, %s: command done %s after its death, meanwhile %d lookups", name, status.Role,
			took.Round(time.Millisecond), looked())
		r.Restart()
		lb.AwaitState("workers", name, "UP")
		c.Converge()
		record := lb.request(t, http.MethodGet, "/events/"+id).body
		if !strings.Contains(pinned, `"replayed"`) { // lb.pin may have had to repeat the request.
			marks := fmt.Sprintf(`"replayed":true,"warnings":[%q,`, replica.ReplayWarning(id))
			pinned = strings.Replace(pinned, `"warnings":[`, marks, 1)
		}
		for range o.Replicas { // HAProxy takes them in turn.
			if got, err := lb.post(t.Context(), "/pin", pinRequest(t, id)); err != nil || got != pinned {
				t.Errorf("repeating %s: got %q and error %v, want %q", id, got, err, pinned)
			}
		}
		if got := lb.request(t, http.MethodGet, "/events/"+id); got.status != http.StatusOK || got.body != record {
			t.Errorf("after repeating %s: got the record %s, want it unchanged: %s", id, got.body, record)
		}
	}
	heartbeats, syncs := stop()
	gaps, err := newClient(t, c.Leader()).metric("kvctrl_registry_sequence_gaps_total")
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("the fleet had %d heartbeats answered and %d full syncs asked, for %v gaps", heartbeats, syncs, gaps)
	if heartbeats == 0 {
		t.Error("no heartbeat was answered")
	}
	if float64(syncs) > gaps {
		t.Errorf("%d full syncs were asked for, and there are %v gaps: a death alone is no reason", syncs, gaps)
	}
}

// keepLooking looks up the prompt through the load balancer until stop is called, which returns the
// number of lookups. Every lookup must find it.
func (lb *Balancer) keepLooking(t *testing.T) (stop func() int64) {
	t.Helper()
	ctx, end := context.WithCancel(t.Context())
	var looking sync.WaitGroup
	var lookups atomic.Int64
	looking.Go(func() {
		for ctx.Err() == nil {
			if err := lb.finds(t.Context(), t); err != nil {
				t.Errorf("lookup %d: %v", lookups.Load(), err)
				return
			}
			lookups.Add(1)
		}
	})
	Eventually(t, readyTimeout, "the first lookup", func() error {
		if lookups.Load() == 0 && !t.Failed() {
			return errors.New("none is answered yet")
		}
		return nil
	})
	return func() int64 {
		end()
		looking.Wait()
		return lookups.Load()
	}
}
