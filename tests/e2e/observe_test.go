package e2e

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	zmq "github.com/pebbe/zmq4"
)

// The port offsets of some workers in the scenario "stuck". They are the keys of replay.ranks, and come from
// testdata/fleets.json.
const (
	restartedWorkerOffset = 0 // silent-a
	lateWorkerOffset      = 3 // late-c
	absentWorkerOffset    = 4 // absent-d
	slowRankOffset        = 6 // rank 0 of slow0-f
	fastRankOffset        = 7 // rank 1 of slow0-f
	leavingWorkerOffset   = 9 // silent-h
)

// beforeRow reproduces what happened during the recording before a row, such as a worker's restart
// or a pending request.
var beforeRow = map[string]func(*replay){
	// The worker returns at the same address, and replies with 9 from now on.
	"stuck: silent: worker restarted at the same address": func(r *replay) {
		reply := mustPack(`{"type":"ClearWorkerRetMsg","num_tokens":9}`)
		r.ranks[restartedWorkerOffset].setReply(scriptedReply{frame: reply})
	},
	// The scripted delay is too short on a busy machine, so rank 0 also waits for rank 1. If the commands were sent one
	// after the other, the row would still fail, at the worker deadline.
	"stuck: slow rank 0": func(r *replay) { r.ranks[slowRankOffset].replyAfter(r.ranks[fastRankOffset]) },
	// A request is waiting for silent-h when it deregisters.
	"stuck: silent: deregisters while a request waits for it": func(r *replay) {
		r.inBackground("silent-h", r.ranks[leavingWorkerOffset])
	},
	// The earlier heartbeats have restored the old address.
	"registry: heartbeat with another address": func(r *replay) {
		Eventually(r.t, settleTimeout, "the address of the last heartbeat", func() error {
			a, err := r.get("/controller/workers?instance_id=inst-a")
			if err == nil && !strings.Contains(string(a.raw), `"ip":"127.0.0.1"`) {
				err = fmt.Errorf("workers are %s", a.raw)
			}
			return err
		})
	},
	// A third worker sends one heartbeat after its registration. Once it has expired, LMCache
	// would also have expired a worker that sends events but no heartbeats.
	"reaping: key stats after 6 s": func(r *replay) { r.awaitExpiry() },
}

func mustPack(message string) []byte {
	frame, err := pack(mustJSON(message))
	if err != nil {
		panic(fmt.Sprintf("bug: message %q: %v", message, err))
	}
	return frame
}

// inBackground starts a /clear and returns when the worker has it.
func (r *replay) inBackground(instance string, k *rank) context.CancelFunc {
	r.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	r.t.Cleanup(cancel)
	answers := make(chan asyncResponse, 1)
	r.background[instance] = answers
	n := k.count()
	go func() { // exits on the response, requestTimeout or cancel; its channel has room
		a, err := r.send(ctx, http.MethodPost, "/clear", map[string]string{"Content-Type": "application/json"},
			strings.NewReader(`{"instance_id":"`+instance+`","location":"LocalCPUBackend"}`))
		answers <- asyncResponse{a, err}
	}()
	Eventually(r.t, settleTimeout, "a command reaches "+k.String(), func() error {
		if k.count() == n {
			return fmt.Errorf("nothing has reached it")
		}
		return nil
	})
	return cancel
}

// observe handles the rows that are not a single request and response.
func (r *replay) observe(row *row) []string {
	_, what, _ := strings.Cut(row.Name, ": ")
	switch {
	case strings.HasPrefix(what, "PULL"):
		// These rows probe whether the PULL socket is still read. Later rows count the keys, so the probe's key must
		// stay only if the Python controller also received it.
		wasReceived := strings.Contains(string(row.zmq.Observed), "true") || row.Scenario == "stuck"
		return r.probe(row, wasReceived)
	case row.Name == "stuck: slow rank 0: rank 1 was reached":
		return r.checkConcurrentDelivery()
	case row.Scenario == "order":
		marks := r.marks()
		a, err := r.post("/clear", `{"instance_id":"tp4","location":"LocalCPUBackend"}`)
		if err != nil || a.status != http.StatusOK {
			return []string{fmt.Sprintf("/clear of four ranks: %v, %d %s", err, a.status, a.raw)}
		}
		want := []string{"tp4/0 ClearWorkerMsg", "tp4/1 ClearWorkerMsg", "tp4/2 ClearWorkerMsg", "tp4/3 ClearWorkerMsg"}
		if got := summarize(r.received(marks)); !slices.Equal(got, want) {
			return []string{fmt.Sprintf("want the commands %q, got %q", want, got)}
		}
		return nil
	}
	return []string{"bug: no observer for this row"}
}

// probe admits a key and waits until it is counted. Unless keep is set, it then evicts the key.
func (r *replay) probe(row *row, keep bool) []string {
	instance := "inst-a"
	if row.Scenario == "stuck" {
		instance = "fine-e"
	}
	if strings.HasSuffix(row.Name, "from a new connection") {
		sock, err := connect(r.zctx, zmq.PUSH, r.replica.PullAddr())
		if err != nil {
			return []string{err.Error()}
		}
		old := r.push
		r.push = sock
		defer func() {
			r.push = old
			_ = sock.Close() // All of its messages have been read.
		}()
	}
	had, err := r.totalKeys(instance)
	if err != nil {
		return []string{err.Error()}
	}
	const key = 424242
	steps := []struct {
		op   string
		want int64
	}{{"admit", had + 1}, {"evict", had}}
	if keep {
		steps = steps[:1]
		r.extraPushed-- // The recorded message count already includes this admit.
	}
	for _, s := range steps {
		if diffs := r.event(instance, s.op, key+int64(row.Step)); diffs != nil {
			return diffs
		}
		err := Poll(settleTimeout, func() error {
			n, err := r.totalKeys(instance)
			if err == nil && n != s.want {
				err = fmt.Errorf("%s has %d keys after an %s, want %d", instance, n, s.op, s.want)
			}
			return err
		})
		if err != nil {
			return []string{err.Error()}
		}
	}
	return nil
}

// checkConcurrentDelivery checks that rank 1 of slow0-f received its command before rank 0, which is
// slow, had replied.
func (r *replay) checkConcurrentDelivery() []string {
	slow, other := r.ranks[slowRankOffset].since(0), r.ranks[fastRankOffset].since(0)
	if len(slow) != 1 || len(other) != 1 {
		return []string{fmt.Sprintf("want one command at each rank, got %q and %q", summarize(slow), summarize(other))}
	}
	if !other[0].at.Before(slow[0].replied) {
		return []string{fmt.Sprintf("rank 1 was reached %s after rank 0 had replied",
			other[0].at.Sub(slow[0].replied))}
	}
	return nil
}

// awaitExpiry sends what the recording's workers sent for six seconds, until a worker that
// has stopped sending heartbeats has expired.
func (r *replay) awaitExpiry() {
	r.t.Helper()
	const mute = `{"type":"RegisterMsg","instance_id":"mute","worker_id":0,"ip":"127.0.0.1","port":21409,` +
		`"peer_init_url":null}`
	const beat = `{"type":"HeartbeatMsg","instance_id":"beating","worker_id":0,"ip":"127.0.0.1","port":21401,` +
		`"peer_init_url":null}`
	if _, err := r.requestExtra("DEALER/ROUTER", mute); err != nil {
		r.t.Fatal(err)
	}
	if _, err := r.requestExtra("heartbeat DEALER/ROUTER",
		strings.Replace(mute, "RegisterMsg", "HeartbeatMsg", 1)); err != nil {
		r.t.Fatal(err)
	}
	every := time.NewTicker(200 * time.Millisecond)
	defer every.Stop()
	for deadline := time.Now().Add(readyTimeout); ; <-every.C {
		if diffs := r.event("quiet", "admit", 1); diffs != nil {
			r.t.Fatal(diffs)
		}
		if _, err := r.requestExtra("heartbeat DEALER/ROUTER", beat); err != nil {
			r.t.Fatal(err)
		}
		a, err := r.get("/controller/workers?instance_id=mute")
		if err != nil {
			r.t.Fatal(err)
		}
		if a.status == http.StatusNotFound {
			return
		}
		if time.Now().After(deadline) {
			r.t.Fatalf("a silent worker is still registered after %s, with a timeout of 10 s: %s",
				readyTimeout, a.raw)
		}
	}
}
