package servers

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/l2/l2policy"
	"github.com/kvctrl/kvctrl/internal/replication/leaderrpc"
	"github.com/kvctrl/kvctrl/registry"
)

// otherReplicas is the cluster as the leader n1 sees it.
type otherReplicas struct {
	leaderrpc.Leader
	mu       sync.Mutex
	policies map[string]string // empty for a replica that is down
}

func (o *otherReplicas) set(policies map[string]string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.policies = policies
}

func (o *otherReplicas) NodeID() string { return "n1" }

func (o *otherReplicas) OtherMembers() []string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Sorted(maps.Keys(o.policies))
}

func (o *otherReplicas) AskMember(_ context.Context, id, _ string, _ []byte) ([]byte, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.policies[id] == "" {
		return nil, errors.New("connection refused")
	}
	return []byte(o.policies[id]), nil
}

func TestPolicies_MostLenientAppliesAcrossElections(t *testing.T) {
	const strict, lenient, down = "--l2-limit 400", "--l2-limit 1GiB", ""
	type replicas = map[string]string
	split := replicas{"n2": lenient, "n3": strict}
	for name, c := range map[string]struct {
		before, after replicas // the election
		want          int      // of 10 keys
	}{
		"a follower is lenient":   {nil, split, 10},
		"a follower has no limit": {nil, replicas{"n2": "no limits", "n3": strict}, 10},
		"it is down":              {split, replicas{"n2": down, "n3": strict}, 10},
		"it has left":             {split, replicas{"n3": strict}, 3},
		"it has been corrected":   {split, replicas{"n2": strict, "n3": down}, 3},
		"no replica ever answers": {nil, replicas{"n2": down, "n3": down}, 3},
	} {
		t.Run(name, func(t *testing.T) {
			eviction, others := eachSecond, &otherReplicas{policies: c.before}
			eviction.Policy = new(l2policy.Parse(strict))
			withStorageFleet(t, eviction, []string{"t"}, func(f *storageFleet) {
				f.resign()
				f.state.Commit(t, fsm.EncodeRaiseLevel(registry.Level6))
				f.opts.Leader = others
				f.elect()
				time.Sleep(10 * time.Second)
				f.resign()

				others.set(c.after)
				f.storeChunks(0, 1, 10)
				f.elect()
				time.Sleep(time.Minute)
				recorded := f.dir.Layout().Policies()
				if held := f.files(0); held != c.want || (len(recorded) > 0) != (c.want == 10) {
					t.Errorf("got %d keys and the recorded policies %v, want %d keys", held, recorded, c.want)
				}
			})
		})
	}
}
