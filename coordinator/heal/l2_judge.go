package heal

import (
	"context"
	"errors"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/disks"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
)

// errPoolsChanged means that a listing has moved keys between pools, which ends its repair.
var errPoolsChanged = errors.New("the listing has changed which servers share the pool")

// listAndJudge adds the keys of the lister's store, and records which servers use that store.
func (r *poolRepair) listAndJudge(ctx context.Context) error {
	d := r.opts.Directory
	if !pools.Supported(d) {
		return r.addListedKeys(ctx)
	}
	witnesses := pools.Witnesses(d, r.Pool)
	r.defers = true
	if err := r.addListedKeys(ctx); err != nil {
		return err
	}
	if err := r.judge(ctx, witnesses, nil); err != nil {
		return err
	}
	r.defers = false
	if r.deferredKeys == 0 || pools.Overlap(d, r.Pool) != "" {
		r.keysInOtherPools += r.deferredKeys
		return nil
	}
	if r.mayMerge { // The keys would count twice. A later sample of the bucket finds them, and repeats the listing.
		return nil
	}
	r.listed, r.listedBy, r.addsCommonKeys = nil, nil, r.Instance != "" && !r.mayOverlap
	return r.addListedKeys(ctx)
}

// judge records which servers use the store that has just been listed. witnesses must be older than the listing, and
// elsewhere lists the servers of the pool that are known to use another store. Below format level 6, judge does
// nothing.
func (r *poolRepair) judge(ctx context.Context, witnesses []pools.Witness, elsewhere []directory.Server) error {
	d := r.opts.Directory
	if !pools.Supported(d) {
		return nil
	}
	o := pools.Observation{
		Source: pools.Source{Server: r.lister.ID, Pool: r.Pool}, Certain: true, Listed: true, Repeats: true,
		Alike: r.alike,
	}
	for _, server := range elsewhere {
		o.Elsewhere = append(o.Elsewhere, server.ID)
	}
	for _, w := range witnesses {
		sighting := pools.Sighting{Source: w.Source}
		for _, key := range w.Keys {
			if r.isListed(key) {
				sighting.Keys++
				sighting.Present++
			} else if w.Pool.Has(d.Chunks(), key, &r.scratch) && !r.pools.ChangedDuringRepair(key.Hash) {
				sighting.Keys++
			}
		}
		o.Sightings = append(o.Sightings, sighting)
		r.mayOverlap = r.mayOverlap || w.Pool != r.Pool && sighting.IsAmbiguous()
		areShared := r.Instance == "" && w.Pool.Instance == ""
		r.mayMerge = r.mayMerge || areShared && w.Pool != r.Pool && sighting.IsTooFewToMerge()
	}
	verdict, err := disks.Settle(d, o, func(entry []byte) error {
		if err := r.checkListers(); err != nil {
			return err
		}
		_, err := r.commit(ctx, entry)
		return err
	})
	if err == nil && verdict.Moved {
		return errPoolsChanged
	}
	return err
}
