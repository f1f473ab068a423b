package main

import (
	"fmt"
	"time"
)

// The fleet. Each engine has its own MP server.
const (
	servers      = 4
	prefillSpeed = 10_000 // of each engine, in tokens per second
	diskSpeed    = 45_000 // of each L2, in tokens per second
	l1Tokens     = 2_048_000
	l2Tokens     = 16_384_000
	// decodeTime is how long a request stays open after its first token. Routers count it as load meanwhile.
	decodeTime = 5 * time.Second
	// eventLag is the longest time for which a router can be unaware of a change. MP servers report once a second.
	eventLag = time.Second
)

// The length of a run, in virtual time. Its warm-up only fills the caches.
const (
	warmUp   = 15 * time.Minute
	duration = 35 * time.Minute
	// objective is the limit for the p90 time to first token.
	objective = 5 * time.Second
)

// traffic is a kind of trace, and the name of the flag with its path.
type traffic string

const (
	chat   traffic = "chat"
	agents traffic = "agents"
	// shortChats is generated, so it has no flag. Only -samples uses it.
	shortChats traffic = "short"
)

// chunkTokens returns the size of a chunk. The cost of a run grows with the number of chunks, so the agents' long
// prompts get larger ones.
func (t traffic) chunkTokens() int {
	switch t {
	case agents:
		return 1024
	case shortChats:
		return 256
	}
	return 512
}

// scenario is a fleet with its traffic.
type scenario struct {
	label   string
	traffic traffic
	// load is the reference load, as a multiple of the trace's conversations.
	load float64
	l2   bool
	// rollout replaces each engine once after the warm-up. It gets an empty L1, and keeps its L2.
	rollout bool
	// stableAddresses gives each replacement the address of its predecessor.
	stableAddresses bool
}

var scenarios = []scenario{
	{label: "rollout", traffic: agents, load: 0.25, l2: true, rollout: true},
	{label: "rollout-stable", traffic: agents, load: 0.25, l2: true, rollout: true, stableAddresses: true},
	{label: "agents-l2", traffic: agents, load: 0.35, l2: true},
	{label: "agents", traffic: agents, load: 0.25},
	{label: "chat", traffic: chat, load: 0.75},
	{label: "chat-l2", traffic: chat, load: 0.75, l2: true},
}

// eventSource is where a router gets its KV events.
type eventSource int

const (
	noEvents eventSource = iota
	fromEngines
	fromKVCtrl
)

// setup is a router with its settings.
type setup struct {
	label  string
	events eventSource
	// flags are those of vllm-router, unless picker is set.
	flags  string
	picker *pickerConfig
	// stateless setups choose the same engine on every replica, so they are measured with one.
	stateless bool
	// alternative marks settings that were tried, and that the published table omits.
	alternative bool
}

// kvAware has the recommended flags. The temperature is in tokens, so it shrinks with the prompts: this is about 1.
const kvAware = "--policy kv_aware --kv-penalty-host 1 --kv-penalty-disk 1 --router-temperature 0.005"

const sessionAffinity = " --kv-aware-session-affinity-ttl-secs 3600"

func cacheAware(balance int, threshold float64) string {
	return fmt.Sprintf("--policy cache_aware --balance-abs-threshold %d --cache-threshold %g", balance, threshold)
}

var setups = []setup{
	{label: "kv_aware+kvctrl", events: fromKVCtrl, flags: kvAware},
	{label: "kv_aware", events: fromEngines, flags: kvAware},
	{label: "kv_aware+kvctrl:affinity", events: fromKVCtrl, flags: kvAware + sessionAffinity},
	{label: "kv_aware:affinity", events: fromEngines, flags: kvAware + sessionAffinity},
	{label: "cache_aware", flags: cacheAware(8, 0.1)},
	{label: "consistent_hash", flags: "--policy consistent_hash", stateless: true},
	{label: "precise+kvctrl", events: fromKVCtrl, picker: &pickerConfig{l1Weight: 1, l2Weight: 1}},
	{label: "precise", events: fromEngines, picker: &pickerConfig{l1Weight: 1}},
	{label: "precise+kvctrl:affinity", events: fromKVCtrl,
		picker: &pickerConfig{l1Weight: 1, l2Weight: 1, sessionAffinity: true}},
	{label: "precise:affinity", events: fromEngines, picker: &pickerConfig{l1Weight: 1, sessionAffinity: true}},
	{label: "approximate", picker: &pickerConfig{}},

	{label: "kv_aware+kvctrl:defaults", alternative: true, events: fromKVCtrl, flags: "--policy kv_aware"},
	{label: "cache_aware:defaults", alternative: true, flags: "--policy cache_aware"},
	{label: "cache_aware:4", alternative: true, flags: cacheAware(4, 0.1)},
	{label: "cache_aware:16", alternative: true, flags: cacheAware(16, 0.1)},
	{label: "precise+kvctrl:defaults", alternative: true, events: fromKVCtrl,
		picker: &pickerConfig{l1Weight: 0.8, l2Weight: 0.6}},
}

// canRunIn reports whether a setup can be measured in a scenario.
func (s setup) canRunIn(scenario scenario) bool {
	if s.picker != nil {
		return !scenario.stableAddresses // llm-d routes to pod IPs, which a rollout changes.
	}
	// vllm-router reads its event sources only at startup.
	return s.events == noEvents || !scenario.rollout || scenario.stableAddresses
}

// experiment is a setup in a scenario.
type experiment struct {
	scenario
	setup
	routers int // replicas, which receive requests at random and share nothing
}

func experiments() (all []experiment) {
	for _, scenario := range scenarios {
		for _, routers := range []int{3, 1} {
			for _, setup := range setups {
				if setup.canRunIn(scenario) && (routers == 1 || !setup.stateless) {
					all = append(all, experiment{scenario, setup, routers})
				}
			}
		}
	}
	return all
}

func (e experiment) name() string {
	return fmt.Sprintf("%s/%d/%s", e.scenario.label, e.routers, e.setup.label)
}
