package jobs

import (
	"encoding/binary"
	"maps"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/inspect"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/registry"
)

// runningPurge is the Record of a purge that never ends.
type runningPurge struct{ Record }

func (runningPurge) Load() (directory.Job, bool) {
	return directory.Job{Kind: registry.CommandPurge}, true
}

// Servers a and b see one bucket. c and d see a large mirror of it, which differs only in its last object, or
// run a newer LMCache, which can read that object's name.
func TestListPools_ListsThroughEveryServer(t *testing.T) {
	const pageKeys, pages = 5000, 12
	var inspections []*inspection
	for _, id := range []string{"a", "b", "c", "d"} {
		i := &inspection{pool: directory.Pool{Backend: "s3"}}
		i.server.ID = id
		inspections = append(inspections, i)
	}
	p := &purger{
		Run:      &Run{Env: &Env{Inspector: inspect.New(&directory.Directory{})}, record: runningPurge{}},
		spec:     purge.Spec{Filter: purge.Filter{Model: "retired"}},
		progress: new(purge.Progress), storages: map[chunks.Holder]*purgedStorage{},
		failedAt: map[l2adapter.Adapter]time.Time{},
	}
	finished := false
	p.Agenda = plan.New(func(t *plan.Task) { finished = p.listPools(t, inspections) == nil })

	common := make([]plan.ListedObject, pageKeys)
	for n := range common {
		common[n].Key = chunks.Key{Model: "m", Hash: binary.BigEndian.AppendUint32(nil, uint32(n))}
	}
	// Execute the planner's actions, and count the list requests by server.
	got := map[string]int{}
	now := time.Unix(1, 0)
	mirrorHasMatch := true
	for actions := p.Step(now, plan.Start{}); len(actions) > 0; actions = actions[1:] {
		switch a := actions[0].(type) {
		case *plan.Sleep:
			now = now.Add(a.For)
		case *plan.Delete: // Only the next listing tells the purge that the object is gone.
			got["delete through "+a.Server.ID]++
			mirrorHasMatch = false
		case *plan.List:
			got[a.Server.ID]++
			seesMirror := a.Server.ID == "c" || a.Server.ID == "d"
			if page, _ := strconv.Atoi(a.Token); page+1 < pages {
				a.Objects, a.Next = common, strconv.Itoa(page+1)
			} else if seesMirror && mirrorHasMatch {
				a.Objects = []plan.ListedObject{{Model: "retired", Hash: []byte{1}}}
			}
		}
		actions = append(actions, p.Step(now, plan.Done{Action: actions[0]})...)
	}
	want := map[string]int{
		"a": pages,
		"b": pages,
		"c": 3 * pages, // to find the object, to delete it, and to check that it is gone
		"d": 2 * pages, // to find the object, and to see that c has deleted it

		"delete through c": 1,
	}
	if !finished || !maps.Equal(got, want) || p.progress.DeletedKeys != 1 {
		t.Errorf("got the requests %v and %d deleted keys (finished: %t), want %v and 1", got, p.progress.DeletedKeys,
			finished, want)
	}
	for _, i := range inspections {
		if !i.done || i.keys > 0 {
			t.Errorf("%s: got done %t with %d matches, want a full listing without any", i.server.ID, i.done, i.keys)
		}
	}
}
