package executor

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// fleet is a set of engines with one rank each. They behave like real LMCache, and fail the test if they get a message
// that would harm a real engine.
type fleet struct {
	*fixture
	engines map[string]*engine
}

type engine struct {
	*worker
	fleet  *fleet
	name   string
	chunks map[string]map[registry.Key]*chunk // by location
	events chan delayedEvent
	silent bool // executes commands without responding
}

type chunk struct{ compressed, moved bool }

type delayedEvent struct {
	due    time.Time
	report func()
}

// reportDelay is how long after a response its cache events arrive.
const reportDelay = 300 * time.Millisecond

// withFleet runs a subtest in virtual time. See fixture.report for engines whose names start with "old".
func withFleet(t *testing.T, name string, test func(t *testing.T, f *fleet)) {
	t.Run(name, func(t *testing.T) {
		inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, base *fixture) {
			base.log.Commit(t, fsm.EncodeRaiseLevel(registry.NewestLevel))
			f := &fleet{fixture: base, engines: map[string]*engine{}}
			defer f.settle()
			for _, name := range []string{"a", "b", "c", "old-a", "old-b", "plugin-a", "plugin-b"} {
				e := &engine{fleet: f, name: name, events: make(chan delayedEvent, 100)}
				e.chunks = map[string]map[registry.Key]*chunk{cpu: {}, disk: {}}
				e.worker, f.engines[name] = base.startEngine(name, e.execute)[0], e
				defer close(e.events)
				go func() {
					for event := range e.events {
						time.Sleep(time.Until(event.due))
						event.report()
					}
				}()
			}
			test(t, f)
		})
	})
}

// settle advances the virtual time until all cache events have arrived.
func (f *fleet) settle() { time.Sleep(2 * reportDelay) }

func (f *fleet) store(name, location string, keys ...registry.Key) {
	for _, key := range keys {
		f.engines[name].put(location, key, chunk{})
	}
	f.settle()
}

func (e *engine) put(location string, key registry.Key, c chunk) {
	e.chunks[location][key] = &c
	e.events <- delayedEvent{time.Now().Add(reportDelay), func() { e.fleet.admit(e.name, 0, location, key) }}
}

func (e *engine) remove(location string, keys ...registry.Key) {
	for _, key := range keys {
		delete(e.chunks[location], key)
		e.events <- delayedEvent{time.Now().Add(reportDelay), func() { e.fleet.evict(e.name, 0, location, key) }}
	}
}

// prefix returns the leading chunks of a prompt that a location holds.
func (e *engine) prefix(location string, tokens []lmcache.Token) (keys []registry.Key) {
	first, _ := tokens[0].Int64()
	for end := chunkSize; end <= len(tokens); end += chunkSize {
		key := registry.Key(int(first) + end)
		if e.chunks[location][key] == nil {
			break
		}
		keys = append(keys, key)
	}
	return keys
}

func (e *engine) execute(m lmcache.Message) []byte {
	var keys []registry.Key
	ok := true
	switch m := m.(type) {
	case *lmcache.ClearWorkerMsg:
		for key, c := range e.chunks[cpu] {
			if !c.moved {
				keys = append(keys, key)
			}
		}
		e.remove(cpu, keys...)
	case *lmcache.CompressWorkerMsg:
		keys, ok = e.convert(*m.Tokens, true)
	case *lmcache.DecompressWorkerMsg:
		keys, ok = e.convert(*m.Tokens, false)
	case *lmcache.MoveWorkerMsg:
		keys = e.move(m)
	}
	switch {
	case e.silent:
		return nil
	case !ok:
		return lmcache.Append(nil, &lmcache.ErrorMsg{Error: "Worker error: "})
	}
	return replyTokens(int64(chunkSize * len(keys)))(m)
}

func (e *engine) convert(tokens []lmcache.Token, compressed bool) (keys []registry.Key, ok bool) {
	keys = e.prefix(cpu, tokens)
	if slices.ContainsFunc(keys, func(key registry.Key) bool { return e.chunks[cpu][key].compressed == compressed }) {
		return nil, false
	}
	e.remove(cpu, keys...)
	for _, key := range keys {
		e.put(cpu, key, chunk{compressed: compressed})
	}
	return keys, true
}

func (e *engine) move(m *lmcache.MoveWorkerMsg) []registry.Key {
	t, keys := e.fleet.t, e.prefix(m.OldPosition, *m.Tokens)
	var dest *engine
	for _, other := range e.fleet.engines {
		if other.peerURL() == m.NewPosition[0] {
			dest = other
		}
	}
	if strings.HasPrefix(dest.name, "old") && len(dest.prefix(cpu, *m.Tokens)) >= len(keys) {
		t.Errorf("%s hangs: %s already has every chunk", e.name, dest.name)
	}
	for _, key := range keys {
		switch loaded := e.chunks[cpu][key]; {
		case hasPlugin(e.name):
		case loaded == nil:
			e.put(cpu, key, chunk{moved: true})
		case m.OldPosition == disk && loaded.moved:
			t.Errorf("%s hangs: it loads chunk %d from disk again", e.name, key)
		case loaded.compressed:
			t.Errorf("%s sends wrong data for the compressed chunk %d", e.name, key)
		default:
			loaded.moved = true
		}
		if held := dest.chunks[cpu][key]; held != nil && held.compressed && hasPlugin(dest.name) {
			dest.remove(cpu, key)
		}
		if dest.chunks[cpu][key] == nil {
			dest.put(cpu, key, chunk{moved: !hasPlugin(dest.name)})
		}
	}
	if m.Copy == nil || !*m.Copy {
		e.remove(m.OldPosition, keys...)
	}
	return keys
}

func wantWarnings(t *testing.T, ev registry.Event, want ...string) {
	t.Helper()
	for _, text := range want {
		if !strings.Contains(strings.Join(ev.Warnings, "\n"), text) {
			t.Errorf("got warnings %q, want one with %q", ev.Warnings, text)
		}
	}
}
