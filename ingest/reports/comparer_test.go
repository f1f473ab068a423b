package reports

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

const chunkTokens = 100

// chatFleet serves chats of four turns, each of which adds a chunk to a system prompt of one.
type chatFleet struct {
	*testCluster
	rng     *rand.Rand
	engines []*chatEngine
	chats   uint64
	// prompt and recomputed count tokens, as the requests show them.
	prompt, recomputed uint64
}

type chatEngine struct {
	*testEngine
	held, lost map[uint64]bool
	events     map[registry.StreamRef]int64
}

func (f *chatFleet) add(name, kind string) *chatEngine {
	f.engines = slices.DeleteFunc(f.engines, func(e *chatEngine) bool { return e.ref.Instance == name })
	e := &chatEngine{testEngine: f.startEngine(name), held: map[uint64]bool{}, lost: map[uint64]bool{},
		events: map[registry.StreamRef]int64{}}
	e.kind = kind
	f.engines = append(f.engines, e)
	f.replica("n1").Receive(e.ref, e.report())
	settle()
	return e
}

// set stores a chunk in memory and on disk, or evicts it from both.
func (f *chatFleet) set(e *chatEngine, key uint64, isHeld bool) {
	e.held[key], e.lost[key] = isHeld, !isHeld
	for _, location := range []string{registry.CPULocation, "LocalDiskBackend"} {
		ops := registry.Ops{Stream: registry.StreamRef{WorkerRef: e.ref, Location: location}, Numbered: true,
			Keys: []registry.Key{registry.Key(key)}, At: registry.Micros(time.Now().UnixMicro())}
		if !isHeld {
			ops.Evict = registry.Bitmap{1}
		}
		ops.First = e.events[ops.Stream]
		e.events[ops.Stream]++
		f.reg.ApplyOps(ops)
	}
}

// request serves a prompt. The engine's events may go to any replica.
func (f *chatFleet) request(e *chatEngine, keys []uint64) {
	e.usage.Requests++
	f.prompt += uint64(len(keys)) * chunkTokens
	for ; len(keys) > 0 && e.held[keys[0]]; keys = keys[1:] {
		e.usage.LMCache += chunkTokens
	}
	for _, key := range keys {
		e.usage.Computed += chunkTokens
		if e.lost[key] {
			e.usage.Evicted += chunkTokens
		}
		hasIt := func(o *chatEngine) bool { return o != e && o.kind == e.kind && o.held[key] }
		if slices.ContainsFunc(f.engines, hasIt) {
			f.recomputed += chunkTokens
		}
		sample := []pluginwire.SampledChunk{{Key: key, Tokens: chunkTokens, IsLost: e.lost[key]}}
		f.set(e, key, true) // Its own copies must not count.
		f.replica([]string{"n1", "n2", "n3"}[f.rng.IntN(3)]).ReceiveSample(e.ref.Instance, sample)
	}
}

// serve calls a function twice between heartbeats, with the chunks of a new chat.
func (f *chatFleet) serve(d time.Duration, chat func(number int, keys []uint64)) {
	f.prompt, f.recomputed = 0, 0
	for range d / heartbeatInterval {
		time.Sleep(heartbeatInterval / 2)
		for range 2 {
			f.chats++
			chat(int(f.chats), []uint64{1, 10 * f.chats, 10*f.chats + 1, 10*f.chats + 2, 10*f.chats + 3})
		}
		time.Sleep(heartbeatInterval / 2)
		for _, e := range f.engines {
			f.replica("n1").Receive(e.ref, e.report())
		}
	}
	settle()
}

// turns returns chats whose turns go to the engines with these numbers, counted from the chat's number.
func (f *chatFleet) turns(offsets ...int) func(int, []uint64) {
	return func(number int, keys []uint64) {
		for turn, offset := range offsets {
			f.request(f.engines[(number+offset)%len(f.engines)], keys[:turn+2])
		}
	}
}

func TestRecomputed_NamesRoutingOnlyOnEvidence(t *testing.T) {
	const period = hitrate.Window + time.Minute
	roundRobin := func(f *chatFleet) { f.serve(period, f.turns(0, 1, 0, 1)) }
	for _, tt := range []struct {
		name         string
		kindOfB      string
		change       func(f *chatFleet)
		want         hitrate.Cause
		mayBeRouting bool
	}{
		{name: "round robin", kindOfB: "m", change: roundRobin, want: hitrate.Routing},
		{name: "another model or a decoder", kindOfB: "other", change: roundRobin, want: hitrate.NewPrompts},
		{name: "an older plugin", change: roundRobin, want: hitrate.NewPrompts, mayBeRouting: true},
		{name: "new prompts", kindOfB: "m", want: hitrate.NewPrompts,
			change: func(f *chatFleet) {
				f.serve(period, func(number int, keys []uint64) { f.request(f.engines[number%2], keys) })
			}},
		{name: "round robin soon after a scale-out", kindOfB: "m", want: hitrate.Routing, change: func(f *chatFleet) {
			f.add("c", "m")
			f.serve(period, f.turns(0, 1, 2, 0))
		}},
		{name: "a new engine takes over chats", kindOfB: "m", want: hitrate.Restarts, change: func(f *chatFleet) {
			c := f.add("c", "m")
			f.serve(period, func(number int, keys []uint64) {
				for _, e := range []*chatEngine{f.engines[number%2], f.engines[number%2], c} {
					f.request(e, keys)
				}
			})
		}},
		{name: "a recovered disk is unused", kindOfB: "m", want: hitrate.Restarts, change: func(f *chatFleet) {
			old, restarted := f.engines[0], f.add("b", "m")
			f.serve(period, func(_ int, keys []uint64) {
				for _, key := range keys {
					f.set(restarted, key, true)
				}
				f.request(old, keys)
				f.request(old, keys[:2])
			})
		}},
		{name: "evictions of duplicates", kindOfB: "m", want: hitrate.Evictions, change: func(f *chatFleet) {
			f.serve(period, func(_ int, keys []uint64) {
				for _, key := range keys[1:] {
					f.set(f.engines[0], key, false)
					f.set(f.engines[1], key, true)
				}
				f.request(f.engines[0], keys)
				f.request(f.engines[1], keys[:2])
			})
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, c *testCluster) {
				f := &chatFleet{testCluster: c, rng: rand.New(rand.NewPCG(1, 0))}
				f.add("a", "m")
				f.add("b", tt.kindOfB)
				f.serve(period, f.turns(0, 0, 0, 0))
				if drop := c.replica("n2").Drop(c.reg.Instances()); drop != nil {
					t.Errorf("got %+v with good routing, want no drop", drop)
				}
				tt.change(f)
				for id, r := range c.replicas {
					got := r.Drop(c.reg.Instances())
					if got == nil || got.Cause != tt.want || got.MayBeRouting != tt.mayBeRouting {
						t.Errorf("%s: got %+v, want a drop because of %s", id, got, tt.want)
					}
					share, want := r.Fleet(nil).Recomputed, float64(f.recomputed)/float64(f.prompt)
					if math.Abs(*share-want) > 0.01 {
						t.Errorf("%s: got the recomputed share %.3f, want %.3f", id, *share, want)
					}
				}
			})
		})
	}
}

// A status right after a burst must not see its prompts without their samples, and blame new prompts.
func TestRecomputed_ArrivesWithItsPrompts(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		f := &chatFleet{testCluster: c, rng: rand.New(rand.NewPCG(1, 0))}
		a, b := f.add("a", "m"), f.add("b", "m")
		f.set(a, 1, true)
		b.usage = pluginwire.Usage{Requests: 1, Computed: chunkTokens}
		c.replica("n1").ReceiveSample("b", []pluginwire.SampledChunk{{Key: 1, Tokens: chunkTokens}})
		c.replica("n1").Receive(b.ref, b.report())
		settle()
		for id, r := range c.replicas {
			wantRate(t, id, r.Fleet(nil).Recomputed, 1)
		}
	})
}

func TestRecomputed_IgnoresASuspectHolder(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		f := &chatFleet{testCluster: c, rng: rand.New(rand.NewPCG(1, 0))}
		a, b := f.add("a", "m"), f.add("b", "m")
		f.request(a, []uint64{1, 2})
		f.request(b, []uint64{1})
		c.reg.SetPeerRefuses("a", "", true)
		f.request(b, []uint64{1, 2})
		settle()
		if got := c.replica("n3").Fleet(nil).Total.Recomputed; got != chunkTokens {
			t.Errorf("got %d recomputed tokens, want only the %d from before the engine died", got, chunkTokens)
		}
	})
}

func TestRecomputed_IsUnknownWithoutSamples(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		c.run(time.Minute, served(50, 0, 0), c.startEngine("a"))
		settle()
		if got := c.replica("n1").Fleet(nil); got.Served == nil || got.Recomputed != nil {
			t.Errorf("got %+v, want a hit rate without a recomputed share", got)
		}
	})
}
