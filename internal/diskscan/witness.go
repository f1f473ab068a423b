package diskscan

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// This file shows the cluster which servers write to the directory. The cluster names some recent files of each server,
// and the scan reports how many of them exist.

// reportDelay is how long the deletion of a file may take to reach the index.
const reportDelay = 3 * time.Second

// MinWitnesses is the number of witnesses that a store must have before another pool is taken for the same store. Fewer
// could be a popular prompt that both have cached.
const MinWitnesses = 4

// Witness names recent files that one server has contributed to one pool.
type Witness struct {
	Server  string `json:"instance_id"`
	Backend string `json:"backend"`
	Shared  bool   `json:"shared"`
	// InPool is true for the pool that is being scanned.
	InPool bool    `json:"in_pool,omitempty"`
	Keys   []Group `json:"keys,omitempty"`
	// Total and Present replace Keys in StepSightings. The scan stops counting once half of the files are missing.
	Total   int64 `json:"total,omitempty"`
	Present int64 `json:"present,omitempty"`
}

func (w Witness) isMissing() bool { return !tally{keys: w.Total, present: w.Present}.lacksFew() }

// showWriters reports whose files the directory has, and returns whether the cluster has moved keys between pools as a
// result. If the directory belongs to another running server, it returns ErrWrongDirectory.
func (s *Scan) showWriters(ctx context.Context, c *comparison) (moved bool, err error) {
	if !c.target.Witnesses {
		return false, nil
	}
	sightings, err := s.findWitnesses(ctx, c)
	// A file that was just deleted must not make its writer look like the user of another directory.
	lacksPeer := func(w Witness) bool {
		hasMost := 2*w.Present > w.Total && w.Present < w.Total
		return w.Server != s.Instance && (w.InPool && w.isMissing() || !w.InPool && hasMost)
	}
	if slices.ContainsFunc(sightings, lacksPeer) {
		s.Sleep(reportDelay)
		sightings, err = s.findWitnesses(ctx, c)
	}
	if err != nil {
		return false, err
	}
	request := Request{
		Step: StepSightings, Sightings: sightings, Confirmed: s.Force || s.isOwnDirectory(c, sightings),
		Repeats: s.unattended,
	}
	if c.check(s.Instance) == nil && s.mayAdd(c) {
		request.Unindexed = int64(len(c.unindexed.keys))
	}
	response, err := s.step(request)
	switch {
	case err != nil:
		return false, err
	case response.Other != "" && !request.Confirmed:
		return false, s.otherServerError(response.Other)
	}
	s.result.SharesWith, s.unsettled = response.Other, response.Unsettled
	if response.Previous != "" {
		s.result.Previous = response.Previous
	}
	return response.Moved, nil
}

// mayAdd reports whether the scan may add the unindexed files. In a pool with several servers, an unconfirmed
// sidecar must at least have found the pool's files.
func (s *Scan) mayAdd(c *comparison) bool {
	return !s.unattended || s.Force || c.target.Servers < 2 || c.isConfirmed() || c.reported.isProof()
}

// isOwnDirectory reports whether the directory is known to be the server's. For a private pool, an equal path is not
// enough, because a scan with the wrong server ID would then record that two servers share a disk.
func (s *Scan) isOwnDirectory(c *comparison, sightings []Witness) bool {
	if c.check(s.Instance) != nil || !c.isConfirmed() {
		return false
	}
	own := slices.IndexFunc(sightings, func(w Witness) bool { return w.InPool && w.Server == s.Instance })
	return c.target.Shared || c.location == SameDirectory || c.current.isProof() ||
		own >= 0 && !sightings[own].isMissing()
}

func (s *Scan) otherServerError(other string) error {
	return fmt.Errorf(`%w: its files are those of %s, not of %s; if both use it, set "shared": true on their adapters`,
		ErrWrongDirectory, other, s.Instance)
}

// postpone keeps this scan from adding the keys of another pool that has too few to show whether it is the same store.
// If it is, they would count twice. A purge cannot wait for its keys, though.
func (c *comparison) postpone(groups []Group) {
	for _, g := range groups {
		if slices.ContainsFunc(c.searches, func(s Search) bool { return s.matches(g.Family) }) {
			continue
		}
		for _, hash := range g.Hashes {
			c.postponed[c.fingerprint(c.familySum(g.Family), hash)] = true
		}
	}
}

// findWitnesses asks the cluster for witnesses, and counts those that have a file.
func (s *Scan) findWitnesses(ctx context.Context, c *comparison) ([]Witness, error) {
	response, err := s.step(Request{Step: StepWitnesses})
	if err != nil {
		return nil, err
	}
	c.newest = tally{}
	for i := range response.Witnesses {
		w := &response.Witnesses[i]
		for _, g := range w.Keys {
			w.Total += int64(len(g.Hashes))
		}
		var missing int64
		for _, g := range w.Keys {
			for j := 0; j < len(g.Hashes) && 2*missing <= w.Total && ctx.Err() == nil; j++ {
				_, _, found, err := s.stat(c.patternsOf(g.Family), g.Hashes[j])
				if w.InPool && w.Server == s.Instance && c.newest.keys < 2*MinProof {
					c.newest.add(found)
				}
				switch {
				case err != nil:
					return nil, err
				case found:
					w.Present++
				default:
					missing++
				}
			}
		}
		areFew := w.Total < MinWitnesses || w.Shared && c.target.Shared && w.Total < MinProof
		if c.unattended && !w.InPool && missing == 0 && areFew {
			c.postpone(w.Keys)
		}
		w.Keys = nil
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return response.Witnesses, s.Directory.Check()
}
