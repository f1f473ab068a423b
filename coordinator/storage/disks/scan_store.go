package disks

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the steps by which a scan reports which store its directory is.

const (
	// maxDuplicates limits the keys that one step removes from the index. The next scan continues.
	maxDuplicates = 100_000
	// maxAttempts is how often an update of the layout is planned again after another one has overtaken it.
	maxAttempts = 5
)

// isLocating reports whether a new server of a pool has yet to report its location.
func (s Scans) isLocating(pool directory.Pool) bool {
	return slices.ContainsFunc(s.Directory.MountingServers(pool), func(server directory.Server) bool {
		return pools.IsLocating(s.Directory, server, s.Now())
	})
}

// storeStep answers diskscan.StepSamples and diskscan.StepStore.
func (s Scans) storeStep(pool directory.Pool, r diskscan.Request) (response diskscan.Response, err error) {
	d := s.Directory
	report := r.Store
	if report == nil || max(len(report.ID), len(report.Boot)) > diskscan.MaxIDBytes {
		return response, fmt.Errorf("%w: the step needs a store, with IDs of at most %d bytes", ErrBadRequest,
			diskscan.MaxIDBytes)
	}
	own := pools.Record(d, r.Instance, pool)
	own.Store = report.ID
	own.Boot = report.Boot
	if r.Step == diskscan.StepSamples {
		return diskscan.Response{Samples: pools.Samples(d, own)}, nil
	}

	// Until the server has reported its location, its pool may be that of its previous process.
	server, _ := d.Server(r.Instance)
	response.Unsettled = own.Registration != server.RegistrationID
	if !response.Unsettled && (report.Confirmed || r.Repeats) {
		if response, err = s.recordStore(pool, r); err != nil || response.Moved {
			return response, err
		}
	}
	response.Other = pools.Overlap(d, pool)
	response.Lacks = pools.Contradiction(d, own, report.Samples)
	if report.Confirmed && response.Lacks == "" {
		err = s.removeDuplicates(pool)
	}
	return response, err
}

// recordStore commits the ID of a directory. An update that another one has overtaken has no effect, so it plans again
// until nothing is left to change.
func (s Scans) recordStore(pool directory.Pool, r diskscan.Request) (response diskscan.Response, err error) {
	for range maxAttempts {
		if _, mounts := s.Directory.MountingServer(r.Instance, pool); !mounts {
			break
		}
		update, moved := pools.Identify(s.Directory, r.Instance, pool, *r.Store, registry.Micros(s.Now().UnixMicro()))
		if len(update.Changes) == 0 {
			return response, nil
		}
		if _, err := s.Commit(mpfsm.EncodeLayout(update)); err != nil {
			return response, err
		}
		response.Moved = response.Moved || moved
		for _, change := range update.Changes {
			response.Previous = cmp.Or(response.Previous, change.FromServer)
		}
	}
	response.Moved = true // The scan starts over.
	return response, nil
}

// checkUnambiguous returns an error if a scan must not correct a pool. A scan with a store ID has checked for itself.
func (s Scans) checkUnambiguous(server string, pool directory.Pool) error {
	found, isAmbiguous := pools.Ambiguous(s.Directory, pool)
	if !isAmbiguous || pools.Record(s.Directory, server, pool).Store != "" {
		return nil
	}
	return fmt.Errorf("%w: the pool is ambiguous, because the directory of %s lacks the recent files of %s; %s",
		ErrCannotScan, found.Server, found.Other, diskscan.AmbiguityRemedy)
}

// overlapping returns a function that reports whether a key is indexed in another pool of the same store. It returns
// nil if there is no such pool.
func (s Scans) overlapping(pool directory.Pool) func(*chunks.Entry) bool {
	if pools.Overlap(s.Directory, pool) == "" && !pools.AwaitsMerge(s.Directory, pool) {
		return nil
	}
	stores := pools.NewComparer(s.Directory)
	return func(entry *chunks.Entry) bool {
		return slices.ContainsFunc(entry.Placements, func(p chunks.Placement) bool {
			other := directory.PoolOf(&p.Holder)
			return p.Tier == chunks.L2 && other != pool && stores.Compare(pool, other) == pools.Same
		})
	}
}

// removeDuplicates removes the keys that earlier scans have added to a pool although an overlapping pool has them.
func (s Scans) removeDuplicates(pool directory.Pool) error {
	isElsewhere := s.overlapping(pool)
	if isElsewhere == nil {
		return nil
	}
	wasFound := func(p chunks.Placement) bool {
		return p.Tier == chunks.L2 && p.Incarnation == 0 && directory.PoolOf(&p.Holder) == pool
	}
	table := s.Directory.Chunks()
	var duplicates []chunks.Key
	var entry chunks.Entry
	table.Walk(pool.Holder(), func(key chunks.Key) {
		if len(duplicates) < maxDuplicates && table.Find(key, &entry) &&
			slices.ContainsFunc(entry.Placements, wasFound) && isElsewhere(&entry) {
			key.Hash = bytes.Clone(key.Hash)
			duplicates = append(duplicates, key)
		}
	})
	for keys := range slices.Chunk(duplicates, mpfsm.MaxLost) {
		if _, err := s.Commit(mpfsm.EncodeLost(pool.Holder(), keys)); err != nil {
			return err
		}
	}
	return nil
}
