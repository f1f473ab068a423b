package main

import (
	"os"
	"strings"
	"testing"
	"time"
)

// The fleet has two MP servers, and the second serves two engines. The model has one name in requests, and another in
// LMCache's keys.
const (
	requested, stored = "meta/llama", "llama"

	pods = `
block_size: 16
servers:
  node-1: {models: {llama: meta/llama}, pods: ["10.0.0.1:8000"]}
  node-2: {models: {llama: meta/llama}, pods: ["10.0.0.2:8000", "10.0.0.3:8000"]}
`
	pod1, pod2, pod3 = "10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"
)

// llm-d closes its socket for five seconds whenever a publisher's connection ends.
const afterFailover = 20 * time.Second

type scores = map[string]float64

// prompt returns the nth prompt. It has 64 blocks, and shares none with other prompts.
func prompt(n uint32) question {
	return question{Model: requested, TokenIDs: ids(10_000*n, 10_000*n+1023)}
}

// The scores of a whole prompt in L1 and in L2: its number of blocks times llm-d's weight for the tier.
const inMemory, onDisk = 64 * 0.8, 64 * 0.6

// llm-d scores the pods by what MP servers report to three replicas, through failovers and its own
// restart.
func TestRouterSeesWhatServersHold(t *testing.T) {
	i := startIndexer(t)
	r := startReplicas(t, i.events, pods)
	one, two := r.register(t, "node-1"), r.register(t, "node-2")

	t.Log("tiers: memory, disk, nothing")
	a := prompt(1)
	one.tell(t, "store", "l1", a)
	i.await(t, soon, a, scores{pod1: inMemory})
	two.tell(t, "store", "l2", a)
	i.await(t, soon, a, scores{pod1: inMemory, pod2: onDisk, pod3: onDisk})
	one.tell(t, "store", "l2", a)
	one.tell(t, "delete", "l1", a)
	i.await(t, soon, a, scores{pod1: onDisk, pod2: onDisk, pod3: onDisk})
	one.tell(t, "delete", "l2", a)
	i.await(t, soon, a, scores{pod2: onDisk, pod3: onDisk})

	t.Log("tenants do not see each other's")
	salted, other := prompt(2), prompt(2)
	salted.Salt, other.Salt = "tenant", "other"
	one.tell(t, "store", "l1", salted)
	i.await(t, soon, salted, scores{pod1: inMemory})
	two.tell(t, "store", "l1", prompt(2))
	i.await(t, soon, prompt(2), scores{pod2: inMemory, pod3: inMemory})
	i.await(t, soon, salted, scores{pod1: inMemory})
	i.await(t, soon, other, scores{})

	t.Log("kill -9 of the leader")
	b, c, d := prompt(3), prompt(4), prompt(5)
	one.tell(t, "store", "l1", b)
	one.tell(t, "store", "l1", c)
	i.await(t, soon, b, scores{pod1: inMemory})
	i.await(t, soon, c, scores{pod1: inMemory})
	r.killLeader(t)
	killed := time.Now()
	i.await(t, 0, a, scores{pod2: onDisk, pod3: onDisk})
	i.await(t, 0, b, scores{pod1: inMemory})
	one.tell(t, "delete", "l1", c) // llm-d's socket is closed at this point.
	two.tell(t, "store", "l1", d)
	i.await(t, afterFailover, d, scores{pod2: inMemory, pod3: inMemory})
	i.await(t, soon, c, scores{})
	t.Logf("llm-d has heard of changes %.1f s after the kill", time.Since(killed).Seconds())
	// The new leader announces each chunk again, as a removal and a store in one message. llm-d applies them one at a
	// time, so these scores can be wrong for a moment.
	i.await(t, soon, a, scores{pod2: onDisk, pod3: onDisk})
	i.await(t, soon, b, scores{pod1: inMemory})
	i.await(t, soon, salted, scores{pod1: inMemory})

	t.Log("one removal is enough for what two leaders have told")
	one.tell(t, "delete", "l1", b)
	i.await(t, soon, b, scores{})
	two.tell(t, "delete", "l2", a)
	i.await(t, soon, a, scores{})

	t.Log("the indexer is killed and started again")
	i.kill()
	i.start(t)
	started := time.Now()
	i.await(t, 2*time.Second, d, scores{pod2: inMemory, pod3: inMemory})
	i.await(t, 2*time.Second-time.Since(started), salted, scores{pod1: inMemory})
	i.await(t, 2*time.Second-time.Since(started), prompt(2), scores{pod2: inMemory, pod3: inMemory})
	t.Logf("it knows everything again after %.1f s", time.Since(started).Seconds())
	i.await(t, 0, a, scores{})
	i.await(t, 0, b, scores{})
	two.tell(t, "delete", "l1", d)
	i.await(t, soon, d, scores{})

	// llm-d drops blocks whose parent it does not know, and says so.
	log, err := os.ReadFile(i.log)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(log)) {
		if strings.Contains(line, "Failed to ") && !strings.Contains(line, "receive message") {
			t.Errorf("llm-d: %s", line)
		}
	}
}
