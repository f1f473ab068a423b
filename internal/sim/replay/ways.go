package replay

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"
)

// Way is how a router chooses.
type Way interface {
	Name() string
	// Choose returns a server's place in the fleet, and whether it was chosen without knowing who has what.
	Choose(ctx context.Context, f *Fleet, at time.Duration, prompt []int64) (server int, blind bool, err error)
}

// InTurn sends each request to the next server.
type InTurn struct{ n int }

// Name is part of Way.
func (*InTurn) Name() string { return "in turn" }

// Choose is part of Way.
func (w *InTurn) Choose(_ context.Context, f *Fleet, _ time.Duration, _ []int64) (int, bool, error) {
	w.n++
	return w.n % len(f.servers), false, nil
}

// ByHash sends all prompts with the same first block to the same server.
type ByHash struct{}

// Name is part of Way.
func (ByHash) Name() string { return "by the hash of the first block" }

// Choose is part of Way.
func (ByHash) Choose(_ context.Context, f *Fleet, _ time.Duration, prompt []int64) (int, bool, error) {
	return int(prompt[0]/blockTokens) % len(f.servers), false, nil
}

// Perfect knows what each server has at this moment, and sends the request where it is done first.
type Perfect struct{}

// Name is part of Way.
func (Perfect) Name() string { return "perfect knowledge" }

// Choose is part of Way.
func (Perfect) Choose(_ context.Context, f *Fleet, at time.Duration, prompt []int64) (int, bool, error) {
	return f.soonest(at, len(prompt), func(i int) int { return f.servers[i].Holds(prompt) }), false, nil
}

// Query asks replicas of kvctrl what each server has, and chooses as Perfect does.
type Query struct {
	Addrs []string // http://host:port of the replicas, asked one after the other until one answers
	Key   string   // "" for none
	Model string
	// Restarts is when the router is started again: it forgets what it has sent where.
	Restarts []time.Duration

	client http.Client
	n      int
	body   []byte
	took   time.Duration // the longest answer
}

// askLimit is how long a router waits for an answer. Real ones wait 10 to 100 ms, on machines of their own.
const askLimit = time.Second

// orderLimit is how long it waits for the answer to an order, which has to be on disk.
const orderLimit = 10 * time.Second

// Name is part of Way.
func (*Query) Name() string { return "POST /query" }

// Choose is part of Way.
func (w *Query) Choose(ctx context.Context, f *Fleet, at time.Duration, prompt []int64) (int, bool, error) {
	if len(w.Restarts) > 0 && at >= w.Restarts[0] {
		w.Restarts = w.Restarts[1:]
		f.forget()
	}
	w.body = append(w.body[:0], `{"model_name":`...)
	w.body = strconv.AppendQuote(w.body, w.Model)
	w.body = append(w.body, `,"token_ids":[`...)
	for _, t := range prompt {
		w.body = append(strconv.AppendInt(w.body, t, 10), ',')
	}
	w.body = append(w.body[:len(w.body)-1], "]}"...)
	var found struct {
		Instances map[string]struct {
			Matched int `json:"longest_matched"`
		}
	}
	err := w.call(ctx, askLimit, http.MethodPost, "/query", w.body, &found)
	if ctx.Err() != nil {
		return 0, false, context.Cause(ctx)
	}
	has := func(i int) int { return found.Instances[f.servers[i].ID()].Matched }
	return f.soonest(at, len(prompt), has), err != nil, nil
}

// call sends a request to one replica after the other until one answers, and stays with that one. What nobody knows
// (404) leaves into as it is.
func (w *Query) call(ctx context.Context, limit time.Duration, method, path string, body []byte, into any) error {
	var faults []error
	for range w.Addrs {
		began := time.Now()
		err := w.ask(ctx, limit, method, w.Addrs[w.n%len(w.Addrs)]+path, body, into)
		if err == nil {
			if path == "/query" {
				w.took = max(w.took, time.Since(began))
			}
			return nil
		}
		w.n++
		faults = append(faults, err)
	}
	return errors.Join(faults...)
}

func (w *Query) ask(ctx context.Context, limit time.Duration, method, url string, body []byte, into any) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	r.Header.Set("Content-Type", "application/json")
	if w.Key != "" {
		r.Header.Set("Authorization", "Bearer "+w.Key)
	}
	answer, err := w.client.Do(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	b, err := io.ReadAll(io.LimitReader(answer.Body, 1<<20))
	switch {
	case err != nil:
		return err
	case answer.StatusCode == http.StatusNotFound:
		return nil
	case answer.StatusCode/100 != 2:
		return fmt.Errorf("%s: %s: %s", url, answer.Status, b)
	}
	return json.Unmarshal(b, into)
}

// Clean makes the replicas forget the servers of a fleet, and what these had on disk.
func (w *Query) Clean(ctx context.Context, f *Fleet) error {
	for _, s := range f.servers {
		var answer any
		body := fmt.Appendf(nil, `{"instance_id":%q,"storage":true}`, s.ID())
		if err := w.call(ctx, orderLimit, http.MethodPost, "/admin/forget", body, &answer); err != nil {
			return err
		}
	}
	return nil
}

// Took returns how long the slowest answer took.
func (w *Query) Took() time.Duration { return w.took }
