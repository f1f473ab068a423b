package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// register is a prompt that serves as a register in the linearizability check; see history_test.go. Its value is the
// number of its chunks that a lookup finds. One worker changes the value by storing and evicting chunks.
type register struct {
	name     string
	instance string
	tokens   []int64
}

// freshRead is a read that specifies how fresh the response must be.
type freshRead struct {
	consistency string
	query       string
	bound       time.Duration // maximum staleness that the response may report
}

var (
	linearizableRead = freshRead{consistency: "linearizable", query: "consistency=linearizable&timeout=5s"}
	boundedRead      = freshRead{
		consistency: "bounded", query: "consistency=bounded&max_staleness=200ms&timeout=5s",
		bound: 200 * time.Millisecond,
	}
	staleRead = freshRead{consistency: "stale", query: "consistency=stale", bound: never}

	// readMix is the list from which readers pick at random. Half of their reads are linearizable.
	readMix = []freshRead{linearizableRead, linearizableRead, boundedRead, staleRead}
)

// startRegisters lets one worker at each replica write registers, and readers at all
// replicas read them, including paused and cut-off replicas.
func (l *clusterLoad) startRegisters(storing, requesting context.Context) {
	ws := l.regs.Workers()
	l.current = make([]register, len(ws))
	for i, w := range ws {
		l.current[i] = l.newRegister(i, 0, w)
		l.running.Go(func() { l.writeRegisters(storing, i, w) })
	}
	for i := range l.clients {
		for k := range 2 {
			l.running.Go(func() { l.readRegisters(requesting, i, k) })
		}
	}
}

// newRegister returns register number n of worker i.
func (l *clusterLoad) newRegister(i, n int, w *simworker.Worker) register {
	rng := l.random(uint64(10_000 + 1000*i + n))
	return register{
		name:     fmt.Sprintf("register %d of worker %d", n, i),
		instance: w.Instance(),
		tokens:   randomTokens(rng, registerChunks),
	}
}

// writeRegisters stores a register's chunks one at a time, evicts them in reverse order, and starts a new register.
func (l *clusterLoad) writeRegisters(ctx context.Context, i int, w *simworker.Worker) {
	for n := 1; ; n++ {
		l.mu.Lock()
		reg := l.current[i]
		l.mu.Unlock()
		keys := l.chunksOf(reg.tokens)
		for op := 1; op <= 2*registerChunks; op++ {
			if !tick(ctx, 20*time.Millisecond) {
				return
			}
			call := l.registers.now()
			if op <= registerChunks {
				// Nothing can be stored during a full sync, which the loss of its replica
				// may have caused.
				for w.StoreKeys(simworker.LocalCPU, keys[op-1:op]) == 0 {
					if !tick(ctx, 20*time.Millisecond) {
						return
					}
				}
			} else {
				last := 2*registerChunks - op
				w.Evict(simworker.LocalCPU, []lmcache.Key{keys[last]})
			}
			l.registers.add(reg.name, registerWrite(op), nil, call, never)
		}
		l.mu.Lock()
		l.current[i] = l.newRegister(i, n, w)
		l.mu.Unlock()
	}
}

// readRegisters reads the registers from one replica, live or not: a read that waits in a
// paused process is the most likely to return old data.
func (l *clusterLoad) readRegisters(ctx context.Context, i, k int) {
	rng := l.random(uint64(20_000 + 10*i + k))
	for tick(ctx, time.Duration(rng.IntN(40))*time.Millisecond) {
		l.mu.Lock()
		reg := l.current[rng.IntN(len(l.current))]
		l.mu.Unlock()
		how := readMix[rng.IntN(len(readMix))]
		if err := l.readRegister(ctx, i, reg, how); err != nil {
			l.recordError(err)
		}
	}
}

// readFromPaused sends many linearizable reads to a paused replica at once. They wait in its
// connections, and when it resumes, it reads them before it learns what it has missed.
func (l *clusterLoad) readFromPaused(r *Replica) {
	l.t.Helper()
	i := slices.IndexFunc(l.clients, func(cl *client) bool { return cl.r == r })
	l.mu.Lock()
	registers := slices.Clone(l.current)
	l.mu.Unlock()
	for range 16 {
		for _, reg := range registers {
			l.running.Go(func() { // exits on the response or the client's timeout
				if err := l.readRegister(context.Background(), i, reg, linearizableRead); err != nil {
					l.recordError(err)
				}
			})
		}
	}
	<-time.After(100 * time.Millisecond) // for the connections
}

// readRegister runs one read and records it, with its start backdated by the reported
// staleness. It returns an error for an invalid response, but not for a failed read, which
// proves nothing.
func (l *clusterLoad) readRegister(ctx context.Context, i int, reg register, how freshRead) error {
	cl := l.clients[i]
	body, err := json.Marshal(map[string]any{"tokens": reg.tokens})
	if err != nil {
		return err
	}
	call := l.registers.now()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, cl.r.URL("/lookup?"+how.query), bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := cl.http.Do(req)
	if err != nil {
		l.readFailures.Add(1)
		return nil
	}
	respBody, err := io.ReadAll(resp.Body)
	resp.Body.Close()
	end := l.registers.now()
	if err != nil || resp.StatusCode != http.StatusOK {
		l.readFailures.Add(1)
		return nil
	}
	hits, err := parseHits(respBody)
	if err != nil {
		return err
	}
	header := resp.Header.Get("X-Kvctrl-Staleness-Ms")
	staleness := time.Duration(never)
	if header != "" {
		ms, err := strconv.ParseInt(header, 10, 64)
		if err != nil {
			return fmt.Errorf("%s read on replica %d: X-Kvctrl-Staleness-Ms is %q", how.consistency, i, header)
		}
		staleness = time.Duration(ms) * time.Millisecond
	}
	if staleness > how.bound {
		return fmt.Errorf("%s read on replica %d: X-Kvctrl-Staleness-Ms is %q, want at most %s", how.consistency, i,
			header, how.bound)
	}
	since := int64(0)
	if staleness < time.Duration(call) {
		since = call - int64(staleness)
	}
	by := fmt.Sprintf("%s read on replica %d sent at %.3fs, staleness %q", how.consistency, i,
		time.Duration(call).Seconds(), header)
	l.registers.add(reg.name, registerRead{by}, hits[reg.instance]/testChunkSize, since, end)
	l.reads.Add(1)
	if hits[reg.instance] > 0 {
		l.hits.Add(1)
	}
	return nil
}

// readEvents requests the outcome of a recent command from a random replica, with a
// linearizable read.
func (l *clusterLoad) readEvents(ctx context.Context, k int) {
	rng := l.random(uint64(30_000 + k))
	for tick(ctx, 40*time.Millisecond) {
		l.mu.Lock()
		recent := l.commandIDs[max(0, len(l.commandIDs)-10):]
		l.mu.Unlock()
		if len(recent) == 0 {
			continue
		}
		id, i := recent[rng.IntN(len(recent))], rng.IntN(len(l.clients))
		call := l.commandHistory.now()
		req, err := http.NewRequestWithContext(ctx, http.MethodGet,
			l.clients[i].r.URL("/events/"+url.PathEscape(id)+"?consistency=linearizable&timeout=5s"), nil)
		if err != nil {
			l.recordError(err)
			return
		}
		state, err := l.stateOf(l.clients[i], req)
		if err != nil {
			l.readFailures.Add(1)
			continue
		}
		l.commandHistory.add(id, commandRead{fmt.Sprintf("read on replica %d", i)}, state, call,
			l.commandHistory.now())
		l.reads.Add(1)
	}
}

// stateOf requests an event and returns its state.
func (l *clusterLoad) stateOf(cl *client, req *http.Request) (string, error) {
	resp, err := cl.http.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	respBody, err := io.ReadAll(resp.Body)
	switch {
	case err != nil:
		return "", err
	case resp.StatusCode == http.StatusNotFound:
		return commandAbsent, nil
	case resp.StatusCode != http.StatusOK:
		return "", fmt.Errorf("%s: status %d: %s", req.URL, resp.StatusCode, respBody)
	}
	var e eventView
	err = json.Unmarshal(respBody, &e)
	return e.Status, err
}
