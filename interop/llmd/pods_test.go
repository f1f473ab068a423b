package main

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// llm-d keeps at most ten entries for a block, each a pod and a tier. When eight pods have a block both in memory and
// on disk, entries for the disks must not displace those for memory.
func TestManyPods(t *testing.T) {
	i := startIndexer(t)
	var pods []string
	want := scores{}
	for n := range 8 {
		pods = append(pods, fmt.Sprintf("10.0.1.%d:8000", n))
		want[pods[n]] = inMemory
	}
	r := startReplicas(t, i.events,
		`servers: {node: {models: {llama: meta/llama}, pods: ["`+strings.Join(pods, `", "`)+`"]}}`)
	s, a, later := r.register(t, "node"), prompt(1), prompt(2)
	s.tell(t, "store", "l1", a)
	i.await(t, soon, a, want)
	s.tell(t, "store", "l2", a)
	s.tell(t, "store", "l1", later)
	i.await(t, soon, later, want)
	time.Sleep(time.Second) // Give any wrong event time to arrive.
	i.await(t, 0, a, want)
}

// Two servers use one name for different models. What one of them removes, the other still has.
func TestOneNameForTwoModels(t *testing.T) {
	i := startIndexer(t)
	r := startReplicas(t, i.events, `servers: {node-1: {models: {llama: meta/llama}, pods: ["`+pod1+
		`"]}, node-2: {models: {llama: other/llama}, pods: ["`+pod2+`"]}}`)
	one, two := r.register(t, "node-1"), r.register(t, "node-2")
	a, other := prompt(1), prompt(1)
	other.Model = "other/llama"
	one.tell(t, "store", "l1", a)
	i.await(t, soon, a, scores{pod1: inMemory})
	two.tell(t, "store", "l1", a)
	i.await(t, soon, other, scores{pod2: inMemory})
	one.tell(t, "delete", "l1", a)
	i.await(t, soon, a, scores{})
	i.await(t, 0, other, scores{pod2: inMemory})
}
