package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"
)

// commandTimeout is how long a client tries to get the outcome of a command.
const commandTimeout = 20 * time.Second

// commandLoop sends commands at the given rate, each through a random replica. They do not
// wait for each other.
func (l *clusterLoad) commandLoop(ctx context.Context) {
	rng := l.random(5)
	var waiting sync.WaitGroup
	defer waiting.Wait()
	for n := 0; tick(ctx, time.Duration(float64(time.Second)/l.target.commands)); n++ {
		s := l.newCommand(rng, n)
		seed := rng.Uint64()
		waiting.Go(func() { l.runCommand(ctx, s, rand.New(rand.NewPCG(seed, 0))) })
	}
}

// newCommand creates a random command to one of the workers reserved for commands, and
// records it.
func (l *clusterLoad) newCommand(rng *rand.Rand, n int) *sentCommand {
	s := randomCommand(rng, l.cmd, fmt.Sprintf("%s-%d", l.name, n), n)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.commands = append(l.commands, s)
	return s
}

// commandResponse contains the fields of a command's response that the tests read, whether it
// succeeded or not.
type commandResponse struct {
	EventID   string `json:"event_id"`
	NumTokens int64  `json:"num_tokens"`
	Status    string `json:"status"`
	Code      string `json:"code"`
	Detail    string `json:"detail"`
}

// runCommand sends a command with the same event id through one live replica after the other,
// until one of them returns its outcome.
func (l *clusterLoad) runCommand(ctx context.Context, s *sentCommand, rng *rand.Rand) {
	s.call = l.commandHistory.now()
	l.mu.Lock()
	l.commandIDs = append(l.commandIDs, s.id)
	l.mu.Unlock()
	s.began = time.Now()
	end := int64(never)
	for deadline := s.began.Add(commandTimeout); time.Now().Before(deadline); {
		i, epoch, ok := l.pickLive(rng)
		if !ok {
			tick(context.Background(), 20*time.Millisecond)
			continue
		}
		sent := time.Now()
		status, header, result, err := l.sendCommand(i, s)
		if err == nil && status != http.StatusServiceUnavailable && !l.wentDown(i, epoch) {
			l.mu.Lock()
			l.latencies = append(l.latencies, commandLatency{id: s.id, replica: i, sent: sent, took: time.Since(sent)})
			l.mu.Unlock()
		}
		if err != nil {
			if !l.wentDown(i, epoch) {
				l.recordError(fmt.Errorf("%s %s through live replica %d: %w", s.path, s.id, i, err))
			}
			tick(context.Background(), 20*time.Millisecond)
			continue
		}
		hasFinalError := result.EventID == s.id && isTerminal(result.Status)
		if status != http.StatusOK && !hasFinalError {
			if status != http.StatusServiceUnavailable && status != http.StatusGatewayTimeout {
				l.recordError(fmt.Errorf("%s %s through replica %d returned %d %+v", s.path, s.id, i, status,
					result))
				break
			}
			tick(context.Background(), 50*time.Millisecond)
			continue
		}
		end = l.commandHistory.now()
		l.mu.Lock()
		s.took = time.Since(s.began)
		s.status, s.state, s.tokens = status, result.Status, result.NumTokens
		if status == http.StatusOK {
			s.state = "done"
		}
		l.mu.Unlock()
		l.readYourWrite(rng, s, header.Get("X-Kvctrl-Index"))
		break
	}
	l.commandHistory.add(s.id, commandCreated{}, nil, s.call, end)
	l.commandHistory.add(s.id, commandSent{}, nil, s.call, end)
	if s.status != 0 {
		l.commandHistory.add(s.id, commandEnded{}, s.state, s.call, end)
	}
}

// commandLatency is the latency of one command through a replica that was live.
type commandLatency struct {
	id      string
	replica int
	sent    time.Time
	took    time.Duration
}

// checkCommandProgress checks that commands sent through live replicas since from complete. On an
// idle machine, the long form also checks their number and latency.
func (l *clusterLoad) checkCommandProgress(from time.Time) {
	l.t.Helper()
	elapsed := time.Since(from).Seconds()
	if *long && !l.busyMachine {
		answered, slowest := l.completedSince(from)
		if float64(answered) < elapsed*l.target.commands/4 || slowest.took > 4*time.Second {
			l.t.Errorf("%d commands completed in %.1f s, with %.0f sent per second; the slowest, %s "+
				"through live replica %d, took %s",
				answered, elapsed, l.target.commands, slowest.id, slowest.replica, slowest.took)
		}
		return
	}
	err := Poll(readyTimeout, func() error {
		if n, _ := l.completedSince(from); n == 0 {
			return fmt.Errorf("no command has completed in the last %s", time.Since(from))
		}
		return nil
	})
	if err != nil {
		l.t.Error(err)
	}
}

// completedSince returns how many commands sent since from have completed, and the slowest
// one.
func (l *clusterLoad) completedSince(from time.Time) (n int, slowest commandLatency) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.latencies {
		if a.sent.Before(from) {
			continue
		}
		n++
		if a.took > slowest.took {
			slowest = a
		}
	}
	return n, slowest
}

// sendCommand makes one attempt.
func (l *clusterLoad) sendCommand(i int,
	s *sentCommand) (status int, header http.Header, result commandResponse, err error) {
	body, err := json.Marshal(s.body)
	if err != nil {
		return 0, nil, result, err
	}
	status, header, raw, err := l.clients[i].exchange(http.MethodPost, s.path, body)
	if err != nil {
		return 0, nil, result, err
	}
	if err := json.Unmarshal(raw, &result); err != nil {
		return 0, nil, result, fmt.Errorf("response %d %q: %w", status, raw, err)
	}
	return status, header, result, nil
}

// readYourWrite requests the command from another replica, with the index of the response as
// min_index: the outcome must be the same.
func (l *clusterLoad) readYourWrite(rng *rand.Rand, s *sentCommand, index string) {
	i, epoch, ok := l.pickLive(rng)
	if !ok || index == "" {
		return
	}
	timeout := "30s" // On a busy machine, a replica that has restarted needs a while to catch up.
	if l.c.net != nil {
		timeout = "5s"
	}
	req, err := http.NewRequest(http.MethodGet,
		l.clients[i].r.URL("/events/"+url.PathEscape(s.id)+"?timeout="+timeout+"&min_index="+index), nil)
	if err != nil {
		l.recordError(err)
		return
	}
	state, err := l.stateOf(l.clients[i], req)
	if err == nil && state != s.state {
		l.recordError(fmt.Errorf("%s %s returned %s at index %s, but replica %d reports %s with that min_index",
			s.path, s.id, s.state, index, i, state))
	}
	if err != nil && l.c.net == nil && !l.wentDown(i, epoch) { // a cut-off replica may not reach that index
		l.recordError(fmt.Errorf("replica %d: reading %s at index %s: %w", i, s.id, index, err))
	}
}

// checkCommands checks on every replica that a command has the outcome that its client
// received, that one without a response has finished or never started, and that none reached its
// worker twice.
func (l *clusterLoad) checkCommands() (states map[string]int) {
	t := l.t
	t.Helper()
	got := countDeliveries(l.cmd.Workers())
	states = map[string]int{}
	for _, s := range l.commands {
		n := s.delivered(got)
		if n > 1 {
			t.Errorf("%s %s reached worker %s %d times", s.path, s.id, s.worker, n)
		}
		if s.status == http.StatusOK && n != 1 {
			t.Errorf("%s %s returned 200 and reached worker %s %d times", s.path, s.id, s.worker, n)
		}
		state, first := "", true
		for i, cl := range l.clients {
			if _, live := cl.r.Epoch(); !live {
				continue
			}
			e, known, err := cl.event(s.id)
			if err != nil {
				t.Fatal(err)
			}
			if !known {
				e.Status = commandAbsent
			}
			if !first && e.Status != state {
				t.Errorf("%s %s is %s on replica %d and %s on another", s.path, s.id, e.Status, i, state)
			}
			state, first = e.Status, false
			switch {
			case s.status != 0 && (e.Status != s.state || e.NumTokens != s.tokens):
				t.Errorf("%s %s returned %d, %s with %d tokens; replica %d reports %s with %d", s.path, s.id, s.status,
					s.state, s.tokens, i, e.Status, e.NumTokens)
			case s.status == 0 && !slices.Contains([]string{"done", "interrupted", "failed", commandAbsent}, e.Status):
				t.Errorf("%s %s got no response and is %q on replica %d", s.path, s.id, e.Status, i)
			case e.Status == commandAbsent && n != 0:
				t.Errorf("%s %s reached worker %s and is not in the log", s.path, s.id, s.worker)
			}
		}
		if s.status == 0 {
			if isTerminal(state) { // a reader may have seen this outcome
				l.commandHistory.add(s.id, commandEnded{}, state, s.call, never)
			}
			state += ", no response"
		}
		states[state]++
	}
	l.checkIdempotency(got)
	return states
}

// checkIdempotency sends the last commands again, and expects the same outcome without another
// delivery.
func (l *clusterLoad) checkIdempotency(delivered map[string]int) {
	l.t.Helper()
	for _, s := range l.commands[max(0, len(l.commands)-8):] {
		if s.status == 0 {
			continue
		}
		status, _, result, err := l.sendCommand(0, s)
		if status == http.StatusServiceUnavailable && s.status != status { // an election
			l.c.Await()
			status, _, result, err = l.sendCommand(0, s)
		}
		if err != nil || (status == http.StatusOK) != (s.state == "done") {
			l.t.Errorf("%s %s returned %s, but its retry returned %d %+v: %v", s.path, s.id, s.state,
				status, result, err)
		}
	}
	for id, n := range countDeliveries(l.cmd.Workers()) {
		if n != delivered[id] {
			l.t.Errorf("%s reached its worker again", id)
		}
	}
}
