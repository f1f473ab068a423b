package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

const (
	testChunkSize = 16 // tokens in a chunk: short prompts
	keptChunks    = 3  // chunks of a prompt that is looked up
)

// keptPrompt is a prompt whose chunks every rank of an instance holds and never evicts.
type keptPrompt struct {
	instance string
	tokens   []int64
}

// sentCommand is a command that is retried until it gets a response, together with that response.
type sentCommand struct {
	id, path string
	body     map[string]any
	worker   string // the only worker that may receive it

	status int    // 0 if there was no response
	state  string // the operation's state in the response
	tokens int64

	began time.Time
	call  int64 // began, on the history's clock
	took  time.Duration
}

// registration is a worker that got its RegisterRetMsg.
type registration struct {
	instance string
	port     int
}

// reservePort keeps the port of a stopped worker for the rest of the test, and reports
// whether it could. Otherwise the system may give it to another worker, and an address belongs
// to the worker that registers it last.
func reservePort(t *testing.T, host string, port int) bool {
	err := Poll(time.Second, func() error { // libzmq closes the port a moment after the worker stops.
		l, err := net.Listen("tcp", net.JoinHostPort(host, strconv.Itoa(port)))
		if err == nil {
			t.Cleanup(func() { l.Close() })
		}
		return err
	})
	return err == nil
}

// countSyncs returns how many full syncs workers have run.
func countSyncs(workers []*simworker.Worker) (n uint64) {
	for _, w := range workers {
		n += w.Stats().Syncs
	}
	return n
}

func randomKeys(rng *rand.Rand, n int) []lmcache.Key {
	keys := make([]lmcache.Key, n)
	for i := range keys {
		keys[i] = lmcache.Key(rng.Uint64())
	}
	return keys
}

func randomTokens(rng *rand.Rand, chunks int) []int64 {
	tokens := make([]int64, chunks*testChunkSize)
	for i := range tokens {
		tokens[i] = rng.Int64N(128_000)
	}
	return tokens
}

// tick waits briefly and reports whether ctx is still active.
func tick(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

// randomCommand returns a random clear, pin or move, the n-th of its sender, to one of three
// workers.
func randomCommand(rng *rand.Rand, to *simworker.Fleet, id string, n int) *sentCommand {
	at := rng.IntN(3)
	from := to.Worker(at, 0)
	tokens := randomTokens(rng, 2)
	from.Store(tokens)
	s := &sentCommand{id: id, worker: from.String()}
	switch rng.IntN(3) {
	case 0:
		s.path = "/clear"
		s.body = map[string]any{"instance_id": from.Instance(), "location": simworker.LocalCPU}
	case 1:
		s.path = "/pin"
		s.body = map[string]any{"instance_id": from.Instance(), "location": simworker.LocalCPU, "tokens": tokens}
	default:
		dest := to.Worker((at+1+rng.IntN(2))%3, 0) // one of the other two
		s.path = "/move"
		s.body = map[string]any{
			"old_position": []string{from.Instance(), simworker.LocalCPU},
			"new_position": []string{dest.Instance(), simworker.LocalCPU},
			"tokens":       tokens,
			"copy":         n%2 == 0,
		}
	}
	s.body["event_id"] = id
	return s
}

// compareChunkCounts returns an error unless the replica shows as many chunks as a worker holds. After lost events, it
// requires a completed full sync instead.
func compareChunkCounts(w *simworker.Worker, view workerView) error {
	for _, location := range w.Locations() {
		keys, gaps, lossy := view.at(location)
		held := len(w.Holds(location))
		var ok bool
		switch {
		case gaps == 0:
			ok = keys == held
		case location != simworker.LocalCPU:
			ok = true // Full syncs cover only the CPU cache, so nothing repairs this location.
		default:
			// A full sync misses the changes that happen after the worker has listed its chunks.
			isCountRight := keys == held || w.Outdated()
			ok = isCountRight && !lossy && view.SyncState == "completed" && !w.Frozen()
		}
		if !ok {
			return fmt.Errorf("worker %s holds %d chunks in %s, the replica shows %d (gaps %d, lossy %v, sync %s)",
				w, held, location, keys, gaps, lossy, view.SyncState)
		}
	}
	return nil
}

// exposeTailLosses lets workers store one more chunk in each location, so that a loss at the end of
// a stream becomes visible as a gap.
func exposeTailLosses(t *testing.T, workers []*simworker.Worker, rng *rand.Rand) {
	t.Helper()
	for _, w := range workers {
		for _, location := range w.Locations() {
			storeOne(t, w, location, rng)
		}
	}
}

func storeOne(t *testing.T, w *simworker.Worker, location string, rng *rand.Rand) {
	t.Helper()
	Eventually(t, readyTimeout, "one more chunk on "+w.String(), func() error {
		if w.StoreKeys(location, randomKeys(rng, 1)) == 0 {
			return errors.New("the worker is frozen by a full sync")
		}
		return nil
	})
}

// awaitHeartbeats waits until every worker has received two more heartbeat responses.
func awaitHeartbeats(t *testing.T, workers []*simworker.Worker) {
	t.Helper()
	before := map[string]uint64{}
	for _, w := range workers {
		before[w.String()] = w.Stats().Heartbeats
	}
	Eventually(t, readyTimeout, "heartbeats", func() error {
		for _, w := range workers {
			if n := w.Stats().Heartbeats; n < before[w.String()]+2 {
				return fmt.Errorf("worker %s has %d heartbeat responses, up from %d", w, n, before[w.String()])
			}
		}
		return nil
	})
}

// countDeliveries counts how often each command reached a worker, by worker event id.
func countDeliveries(to []*simworker.Worker) map[string]int {
	got := map[string]int{}
	for _, w := range to {
		for _, c := range w.Received() {
			switch m := c.Message.(type) {
			case *lmcache.ClearWorkerMsg:
				got[m.WorkerEventID]++
			case *lmcache.PinWorkerMsg:
				got[m.WorkerEventID]++
			case *lmcache.MoveWorkerMsg:
				got[moveKey(m.Tokens, m.Copy != nil && *m.Copy)]++
			}
		}
	}
	return got
}

// moveKey identifies a step of a move by its tokens, which are different for each, because the worker
// event id of a move does not contain the event's id.
func moveKey(tokens *[]lmcache.Token, isCopy bool) string {
	if tokens == nil {
		return "move without tokens"
	}
	return fmt.Sprint("move ", *tokens, isCopy)
}

// delivered returns how often a command reached its worker.
func (s *sentCommand) delivered(got map[string]int) int {
	if s.path == "/move" {
		tokens := lmcache.TokensOf(s.body["tokens"].([]int64)...)
		return max(got[moveKey(&tokens, true)], got[moveKey(&tokens, false)])
	}
	rank := s.worker[strings.LastIndexByte(s.worker, '/')+1:]
	return got["Worker"+rank+s.id] // the worker event ID, in LMCache's format
}
