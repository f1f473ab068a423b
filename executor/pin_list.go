package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
	"github.com/kvctrl/kvctrl/registry"
)

// Pin is a prompt that an engine has pinned. If its ranks differ, Tokens, Created and Remaining are the lowest values.
type Pin struct {
	Location string
	EventID  string // the operation that has set the pin's expiry
	Tokens   int64  // the length of the pinned prefix
	// Created is when the prompt was first pinned, on the engine's clock, so that it is the same in every listing.
	// It is 0 if the engine's plugin is too old.
	Created registry.Micros
	Expires bool
	// Remaining is the time until it expires. The engine measures it, so no two clocks are compared.
	Remaining time.Duration
	Ranks     []int64 // the workers that have the pin, in ascending order
	// ID names the pin for Command.PinID, and PromptTokens is the length of its whole prompt. Both are missing if the
	// engine's plugin is too old.
	ID           string
	PromptTokens int64

	prompt string // its digest
}

// Pins asks every worker of an instance for its pins, and returns them oldest first. It fails unless all workers
// respond within the deadline, which is the executor's default if it is 0. Pins changes nothing, so it needs neither
// the leader nor a place in the workers' queues.
//
// Errors: *UnknownInstanceError, and *PlanError, which also reports a worker's failure.
func (e *Executor) Pins(ctx context.Context, instance string, deadline time.Duration) ([]Pin, error) {
	// A listing needs the same of an engine as the release of all its pins does.
	tasks, err := plan(e.opts.Registry(), &Command{
		Kind: registry.CommandUnpin, Source: registry.Target{Instance: instance}, All: true,
	})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(deadline, e.opts.Deadline))
	defer cancel()
	type listing struct {
		pins []Pin
		err  error
	}
	var all []Pin
	for _, l := range parallel.Map(tasks, func(t task) (l listing) {
		l.pins, l.err = e.pinsOf(ctx, t.source)
		return l
	}) {
		if l.err != nil {
			return nil, l.err
		}
		all = append(all, l.pins...)
	}
	return mergeRanks(all), nil
}

// pinsOf returns the pins in both caches of one worker.
func (e *Executor) pinsOf(ctx context.Context, w registry.WorkerInfo) (pins []Pin, err error) {
	conn := e.zmq.connectionTo(w.Address())
	defer conn.close()
	idPrefix := "Worker" + strconv.FormatInt(w.Worker, 10) // see plan
	for _, location := range []string{cpuBackend, diskBackend} {
		request := pluginwire.ListPins{Location: location}
		for range pluginwire.MaxPins / pluginwire.PageSize {
			page, err := e.askForPins(ctx, w, conn, request)
			if err != nil {
				return nil, err
			}
			for _, listed := range page.Pins {
				pin := Pin{Location: location, EventID: strings.TrimPrefix(listed.CommandID, idPrefix),
					Tokens: listed.Tokens, Ranks: []int64{w.Worker}, prompt: listed.Prompt,
					Created: registry.Micros(math.Round(max(listed.Created, 0) * 1e6))}
				if listed.Length > 0 {
					pin.ID, pin.PromptTokens = listed.Prompt, listed.Length
				}
				if listed.TTL != nil {
					pin.Expires = true
					pin.Remaining = time.Duration(*listed.TTL * float64(time.Second))
				}
				pins = append(pins, pin)
				request.After = listed.Prompt
			}
			if !page.More {
				break
			}
		}
	}
	return pins, nil
}

func listingMessage(w registry.WorkerInfo, request pluginwire.ListPins) lmcache.Message {
	return &lmcache.PinWorkerMsg{WorkerEventID: "Pins" + newWorkerEventID(w.Worker), Location: request.String()}
}

func (e *Executor) askForPins(ctx context.Context, w registry.WorkerInfo, conn *connection,
	request pluginwire.ListPins) (pluginwire.PinPage, error) {
	fail := func(cause Cause, format string, args ...any) (pluginwire.PinPage, error) {
		return pluginwire.PinPage{}, planErrorf(string(cause), "the pins cannot be listed: worker %q/%d %s",
			w.Instance, w.Worker, fmt.Sprintf(format, args...))
	}
	reply, err := e.ask(ctx, processOf(w), conn, payloadOf(listingMessage(w, request), nil, fenceOf(w, noTerm)))
	switch {
	case errors.Is(err, errUnreachable):
		return fail(CauseUnreachable, "could not be reached at %s: %v", w.Address(), err)
	case errors.Is(err, errRestarted):
		return fail(CauseTimeout, "registered again before it responded")
	case errors.Is(err, errConnectionLost):
		return fail(CauseTimeout, "did not respond: %v", err)
	case err != nil:
		return fail(CauseTimeout, "did not respond in time; it may be busy with a command")
	}
	m, err := lmcache.Decode(reply)
	if err != nil {
		return fail(CauseBadResponse, "sent a response that cannot be decoded: %v", err)
	}
	switch m := m.(type) {
	case *lmcache.ErrorMsg:
		return fail(causeOfError(m.Error), "returned an error: %.1000s", m.Error)
	case *lmcache.PinWorkerRetMsg:
		page, err := pluginwire.ParsePinPage(m.Pins, request)
		if err != nil {
			return fail(CauseBadResponse, "sent an invalid response: %v", err)
		}
		return page, nil
	}
	return fail(CauseBadResponse, "responded with %s, want PinWorkerRetMsg", m.Type())
}

// mergeRanks combines the pins that one operation has made on several ranks. pins must be in the order of their ranks.
func mergeRanks(pins []Pin) (merged []Pin) {
	type identity struct{ location, eventID, prompt string }
	indexes := map[identity]int{}
	for _, pin := range pins {
		id := identity{pin.Location, pin.EventID, pin.prompt}
		i, seen := indexes[id]
		if !seen {
			indexes[id] = len(merged)
			merged = append(merged, pin)
			continue
		}
		m := &merged[i]
		m.Tokens = min(m.Tokens, pin.Tokens)
		m.Created = min(m.Created, pin.Created)
		m.Ranks = append(m.Ranks, pin.Ranks...)
		isOutlasted := !m.Expires || pin.Remaining < m.Remaining
		if pin.Expires && isOutlasted {
			m.Expires, m.Remaining = true, pin.Remaining
		}
	}
	slices.SortFunc(merged, func(a, b Pin) int {
		return cmp.Or(cmp.Compare(a.Created, b.Created), cmp.Compare(a.Location, b.Location),
			cmp.Compare(b.Tokens, a.Tokens), cmp.Compare(a.EventID, b.EventID), cmp.Compare(a.prompt, b.prompt))
	})
	return merged
}
