package jobs

import (
	"encoding/binary"
	"maps"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// runningPurge is the Record of a purge that never ends.
type runningPurge struct{ Record }

func (runningPurge) Load() (directory.Job, bool) {
	return directory.Job{Kind: registry.CommandPurge}, true
}

// Servers a and b see one bucket, and c another. Only a first page that agrees with a large listing ends a listing.
func TestListPools_ListsALargeBucketOnce(t *testing.T) {
	const pageKeys = 5000
	for pages, want := range map[int]map[string]int{
		3:                          {"a": 3, "b": 3, "c": 3},
		largePoolKeys/pageKeys + 2: {"a": 12, "b": 1, "c": 12},
	} {
		var inspections []*inspection
		for _, id := range []string{"a", "b", "c"} {
			i := &inspection{pool: directory.Pool{Backend: "s3"}}
			i.server.ID = id
			inspections = append(inspections, i)
		}
		p := &purger{Run: &Run{record: runningPurge{}}, spec: purge.Spec{Filter: purge.Filter{Model: "absent"}}}
		finished := false
		p.Agenda = plan.NewAgenda(func() { p.listPools(inspections, func() { finished = true }) })

		got, now := map[string]int{}, time.Unix(1, 0)
		for actions := p.Step(now, plan.Start{}); len(actions) > 0; actions = actions[1:] {
			switch a := actions[0].(type) {
			case *plan.Sleep:
				now = now.Add(a.For)
			case *plan.List:
				got[a.Server.ID]++
				page, _ := strconv.Atoi(a.Token)
				for n := range pageKeys {
					key := chunks.Key{Model: "m", Hash: binary.BigEndian.AppendUint32(nil, uint32(page*pageKeys+n))}
					if a.Server.ID == "c" && n%5 == 0 {
						key.Salt = "only in c"
					}
					a.Objects = append(a.Objects, plan.ListedObject{Key: key})
				}
				if page+1 < pages {
					a.Next = strconv.Itoa(page + 1)
				}
			}
			actions = append(actions, p.Step(now, plan.Done{Action: actions[0]})...)
		}
		if !finished || !maps.Equal(got, want) || !inspections[1].done {
			t.Errorf("%d pages: got the requests %v (finished: %t), want %v", pages, got, finished, want)
		}
	}
}
