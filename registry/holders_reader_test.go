package registry

import (
	"fmt"
	"slices"
	"testing"
)

// newHolders returns a registry in which both ranks of each instance hold the keys.
func newHolders(instances []string, keys []Key) *Registry {
	reg := New(Options{})
	for _, instance := range instances {
		addHolder(reg, instance, keys)
	}
	return reg
}

func addHolder(reg *Registry, instance string, keys []Key) {
	for rank := range int64(2) {
		url := fmt.Sprintf("%s:%d", instance, rank)
		reg.Register(Registration{WorkerRef: WorkerRef{instance, rank}, IP: instance, PeerInitURL: &url, At: second})
		admit(reg, WorkerRef{instance, rank}, CPULocation, keys)
	}
}

var equalHolders = []string{"vllm-0", "vllm-1", "vllm-2", "vllm-3", "vllm-4", "vllm-5", "vllm-6", "vllm-7"}

func TestP2PLookupForReader_SpreadsOverEqualHolders(t *testing.T) {
	const reads = 800
	keys := keyRange(1, reads+1)
	reg := newHolders(equalHolders, keys)
	for name, read := range map[string]func(i int) (string, []Key){
		"many readers of one prompt": func(i int) (string, []Key) { return fmt.Sprint("new-", i), keys[:1] },
		"one reader of many prompts": func(i int) (string, []Key) { return "new", keys[i : i+1] },
	} {
		served := make(map[string]int)
		for i := range reads {
			reader, prompt := read(i)
			hit, _ := reg.P2PLookupForReader(WorkerRef{reader, 0}, prompt, nil)
			served[hit.Instance]++
		}
		fair := reads / len(equalHolders)
		for _, holder := range equalHolders {
			if n := served[holder]; n < fair*2/3 || n > fair*4/3 {
				t.Errorf("%s: %s serves %d reads, want about %d", name, holder, n, fair)
			}
		}
	}
}

func TestP2PLookupForReader_ChoiceIsStable(t *testing.T) {
	keys := keyRange(1, 5)
	reg := newHolders(equalHolders, keys)
	for i := range 50 {
		reader := WorkerRef{fmt.Sprint("new-", i), 0}
		want, _ := reg.P2PLookupForReader(reader, keys, nil)
		check := func(what string, reg *Registry, reader WorkerRef, keys []Key) {
			t.Helper()
			if got, _ := reg.P2PLookupForReader(reader, keys, nil); got.Instance != want.Instance {
				t.Errorf("%s: %v reads from %q, want %q", what, reader, got.Instance, want.Instance)
			}
		}
		check("another rank", reg, WorkerRef{reader.Instance, 1}, keys)
		check("a shorter prompt", reg, reader, keys[:2])
		remaining := slices.DeleteFunc(slices.Clone(equalHolders), func(id string) bool {
			return id != want.Instance && id < "vllm-4"
		})
		slices.Reverse(remaining)
		check("fewer holders in another order", newHolders(remaining, keys), reader, keys)
	}
}

func TestP2PLookupForReader_PrefersLongestPrefix(t *testing.T) {
	keys := keyRange(1, 5)
	reg := newHolders(equalHolders[:4], keys[:2])
	addHolder(reg, "longest", keys)
	for _, instance := range equalHolders[4:] {
		addHolder(reg, instance, keys[:2])
	}
	for i := range 50 {
		if hit, _ := reg.P2PLookupForReader(WorkerRef{fmt.Sprint("new-", i), 0}, keys, nil); hit.Instance != "longest" {
			t.Errorf("reader %d got %+v, want the longest prefix", i, hit)
		}
	}
	if hit, found := reg.P2PLookupForReader(WorkerRef{"new", 0}, nil, nil); found {
		t.Errorf("a lookup without keys got %+v, want no peer", hit)
	}
}
