package servers

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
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

func (o *otherReplicas) CallMember(_ context.Context, id, _ string, _ []byte) ([]byte, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.policies[id] == "" {
		return nil, errors.New("connection refused")
	}
	return []byte(o.policies[id]), nil
}

// The leader n1 has the strict limit and stores 10 keys, of which that limit leaves 3. It must not evict while another
// replica is known to have a more lenient limit.
func TestPolicies_MostLenientAppliesAcrossElections(t *testing.T) {
	const allKeys, strictKeys = 10, 3
	const strict, lenient, down = "--l2-limit 400", "--l2-limit 1GiB", ""
	type replicas = map[string]string
	split := replicas{"n2": lenient, "n3": strict}
	for name, c := range map[string]struct {
		before, after replicas // the other replicas' policies before and after an election
		wantKeys      int
	}{
		"a follower is lenient":   {after: split, wantKeys: allKeys},
		"a follower has no limit": {after: replicas{"n2": "no limits", "n3": strict}, wantKeys: allKeys},
		"it is down":              {before: split, after: replicas{"n2": down, "n3": strict}, wantKeys: allKeys},
		"it has left":             {before: split, after: replicas{"n3": strict}, wantKeys: strictKeys},
		"it has been corrected":   {before: split, after: replicas{"n2": strict, "n3": down}, wantKeys: strictKeys},
		"no replica ever answers": {after: replicas{"n2": down, "n3": down}, wantKeys: strictKeys},
	} {
		t.Run(name, func(t *testing.T) {
			eviction, others := eachSecond, &otherReplicas{policies: c.before}
			eviction.Policy = new(l2policy.Parse(strict))
			withStorageFleet(t, eviction, []string{"t"}, func(f *storageFleet) {
				f.resign()
				f.opts.Leader = others
				f.elect()
				time.Sleep(10 * time.Second)
				f.resign()

				others.set(c.after)
				f.storeChunks(0, 1, allKeys)
				f.elect()
				time.Sleep(time.Minute)
				recorded := f.dir.Layout().Policies()
				wantRecorded := c.wantKeys == allKeys // Policies are recorded only while they differ.
				if held := f.files(0); held != c.wantKeys || (len(recorded) > 0) != wantRecorded {
					t.Errorf("got %d keys and the recorded policies %v, want %d keys", held, recorded, c.wantKeys)
				}
			})
		})
	}
}
