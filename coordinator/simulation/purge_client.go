package simulation

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// purge starts a purge. Unlike the REST API, it does not refuse one that matches pins.
func (c *client) purge(spec purge.Spec, done func(directory.Job)) {
	w := c.w
	job := directory.Job{ID: c.newID("purge"), Kind: registry.CommandPurge, Purge: spec}
	job.Created = w.cluster.stamp(c.random.IntN(replicas))
	w.tracef("the operator starts %s with %+v", job.ID, spec)
	record := &purgeRecord{id: job.ID, spec: spec, began: w.now}
	if w.layout != nil {
		w.layout.purges = append(w.layout.purges, record)
	} else {
		w.oracle.purges = append(w.oracle.purges, record)
	}
	w.cluster.submit(func() []byte { return mpfsm.EncodeCreateJob(job) }, func(any) { c.followJob(job.ID, done) })
}
