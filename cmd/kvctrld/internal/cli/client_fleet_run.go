package cli

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file sends the requests of a command for many instances. It starts no more of them than the cluster completes,
// and waits out a failover, a frozen replica and a rate limit.
//
// A request without a response may be held up by its engine, which must delay no other, or by the cluster, which must
// get no further load. Only a later request that succeeds promptly tells the two apart.

const (
	// maxFleetRequests is the number of instances that get a command at the same time, apart from those whose request
	// has been open for longer than slowRequest.
	maxFleetRequests = 32
	slowRequest      = 2 * time.Second
	// maxUnexplained limits the open requests, including slow ones, after which none has succeeded promptly.
	maxUnexplained = 128

	// firstResponseWait is when a request is sent to the next replica, because its own may be frozen. The wait doubles
	// each time. The request keeps its operation ID, so a slow engine gets it only once.
	firstResponseWait = 3 * time.Second
	// retryPause follows a refusal, and a failure at every replica.
	retryPause = time.Second
)

// fleetRun is what the requests of one command share. It is safe for concurrent use once it has started.
type fleetRun struct {
	command   *clientCommand // Tasks may use only its name.
	ctx       context.Context
	client    restClient
	firstWait time.Duration
	// patience is how long the cluster may complete nothing before the remaining requests fail.
	patience time.Duration
	routes   map[replica.Plane]*fleetRoute

	wasInterrupted atomic.Bool // An operation was repeated, and its first attempt may have had the effect.

	mu          sync.Mutex
	turns       map[*fleetTurn]time.Time // when the request of each running task was sent
	completedAt time.Time                // when a request last got its outcome
	provenAt    time.Time                // when the latest request that has succeeded promptly was sent
}

// fleetRoute has the replicas' addresses for one plane, or else an error.
type fleetRoute struct {
	addrs     []string
	err       error
	preferred atomic.Int64 // an index into addrs: the replica that last stood in for another
}

// fleetTurn sends the requests of one task, one at a time.
type fleetTurn struct{ *fleetRun }

// newFleetRun returns a run that has not started. connect must have succeeded.
func (c *clientCommand) newFleetRun() *fleetRun {
	c.warnOfFailedProbes()
	return &fleetRun{
		command: c, ctx: c.Context(), client: *c.client, firstWait: firstResponseWait, patience: c.client.idleTimeout,
		routes: map[replica.Plane]*fleetRoute{}, turns: map[*fleetTurn]time.Time{},
	}
}

// addPlane finds the replicas' ports for a plane, so that not every request has to probe them.
func (r *fleetRun) addPlane(plane replica.Plane) {
	if r.routes[plane] != nil {
		return
	}
	route := &fleetRoute{}
	for _, target := range r.command.replicas {
		if addr, err := r.command.planeURL(target, plane); err == nil {
			route.addrs = append(route.addrs, addr)
		} else {
			route.err = errors.Join(route.err, err)
		}
	}
	r.routes[plane] = route
}

// getPatiently is like get, but waits out what a command for many instances does.
func (c *clientCommand) getPatiently(plane replica.Plane, path string) (response []byte, err error) {
	<-c.newFleetRun().start([]fleetTask{{plane: plane, run: func(t *fleetTurn) []fleetRow {
		response, err = t.get(plane, path)
		return nil
	}}})
	return response, err
}

// start runs the tasks. It returns a channel with the rows of each, which is closed after the last. Once the command
// is interrupted or out of patience, the remaining tasks fail without a request.
func (r *fleetRun) start(tasks []fleetTask) <-chan []fleetRow {
	for _, task := range tasks {
		r.addPlane(task.plane)
	}
	r.completedAt = time.Now()
	results := make(chan []fleetRow, len(tasks))
	go func() { // ends with the last task
		defer close(results)
		var running sync.WaitGroup
		defer running.Wait()
		ended := make(chan struct{}, len(tasks))
		aging := time.NewTicker(slowRequest / 20)
		defer aging.Stop()
		for _, task := range tasks {
			turn := &fleetTurn{r}
			for !turn.tryBegin() {
				select {
				case <-ended:
				case <-aging.C:
				}
			}
			running.Go(func() {
				results <- task.run(turn)
				turn.end()
				ended <- struct{}{}
			})
		}
	}()
	return results
}

// tryBegin takes a turn if one is free. A task that keeps being refused keeps its turn, since its requests are recent.
func (t *fleetTurn) tryBegin() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	var recent, unexplained int
	for _, sent := range t.turns {
		if now.Sub(sent) < slowRequest {
			recent++
		}
		if !sent.Before(t.provenAt) {
			unexplained++
		}
	}
	if recent >= maxFleetRequests || unexplained >= maxUnexplained {
		return false
	}
	t.turns[t] = now
	return true
}

func (t *fleetTurn) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.turns, t)
}

// renew records that the task sends a request that no replica is working on.
func (t *fleetTurn) renew() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.turns[t] = time.Now()
}

// complete records that the task's request has got its outcome.
func (t *fleetTurn) complete(hasSucceeded bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.completedAt = time.Now()
	if sent := t.turns[t]; hasSucceeded && t.completedAt.Sub(sent) < slowRequest && sent.After(t.provenAt) {
		t.provenAt = sent
	}
}

func (r *fleetRun) remainingPatience() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.patience - time.Since(r.completedAt)
}

// send repeats an idempotent request until it gets an outcome. It goes on for as long as the cluster completes others,
// because those may be what uses up a rate limit. Its errors are like those of clientCommand.send.
func (t *fleetTurn) send(req restRequest) ([]byte, error) {
	route := t.routes[req.plane]
	if len(route.addrs) == 0 {
		return nil, route.err
	}
	client := t.client
	wait := t.firstWait
	failures := int64(0)
	first := route.preferred.Load()
	var last error
	var mayHaveArrived bool
	t.renew()
	for t.ctx.Err() == nil {
		if client.idleTimeout = min(wait, t.remainingPatience()); client.idleTimeout <= 0 {
			break
		}
		i := (first + failures) % int64(len(route.addrs))
		response, err := client.send(t.ctx, route.addrs[i], req)
		if !lacksOutcome(req, err) {
			t.complete(err == nil)
			if failures > 0 {
				route.preferred.Store(i)
			}
			return response, err
		}
		last = fmt.Errorf("%s: %w", route.addrs[i], err)
		mayHaveArrived = mayHaveArrived || errors.Is(err, errNoResponse)
		if errors.Is(err, errTimeout) {
			failures++
			wait *= 2
			continue
		}
		t.renew()
		if !isRefusal(err) {
			failures++
		}
		if isRefusal(err) || failures%int64(len(route.addrs)) == 0 {
			backoff.Sleep(t.ctx, retryPause)
		}
	}
	switch {
	case last == nil && t.ctx.Err() != nil:
		return nil, errors.New("the command was interrupted before it was sent")
	case last == nil:
		return nil, fmt.Errorf("not sent, because the cluster has completed nothing for %s", t.patience)
	case mayHaveArrived && !errors.Is(last, errNoResponse):
		return nil, fmt.Errorf("%w, and later %w", errNoResponse, last)
	}
	return nil, last
}

// isRefusal reports whether a limit has kept a request from running.
func isRefusal(err error) bool {
	respErr := asResponseError(err)
	return respErr.status == http.StatusTooManyRequests || respErr.code == string(rest.CodeBusy)
}

// lacksOutcome reports whether the same request may get another result than err.
func lacksOutcome(req restRequest, err error) bool {
	respErr := asResponseError(err)
	state := registry.EventState(respErr.state)
	hasFinished := state != "" && state != registry.EventPending && state != registry.EventRunning
	if err == nil || hasFinished {
		return false
	}
	switch respErr.status {
	case 0, http.StatusTooManyRequests, http.StatusServiceUnavailable:
		return true
	case http.StatusBadGateway, http.StatusGatewayTimeout: // A proxy's error has no code.
		return respErr.code == "" || respErr.code == string(rest.CodeTimeout) && req.method != http.MethodGet
	}
	return false
}

func (t *fleetTurn) get(plane replica.Plane, path string) ([]byte, error) {
	return t.send(restRequest{plane: plane, method: http.MethodGet, path: path})
}

// post is like postRepeatable, for one of many instances.
func (t *fleetTurn) post(plane replica.Plane, path string, body map[string]any) repeatedPost {
	result := postRepeatable(t.send, plane, path, body, t.command.newOperationID)
	if result.wasInterrupted {
		t.wasInterrupted.Store(true)
	}
	return result
}
