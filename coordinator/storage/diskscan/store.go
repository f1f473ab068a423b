package diskscan

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file tells the cluster which store the directory is, and checks that against the files that it should have.

const (
	// reportDelay is how long the deletion of a file may take to reach the index.
	reportDelay = 3 * time.Second
	// maxLocationWait is how long a scan waits for the leader to learn the location of a server that has just started.
	maxLocationWait = 15 * time.Second
)

// ErrAmbiguous means that the directory contradicts what is known about its pool. Nothing was corrected.
var ErrAmbiguous = errors.New("the pool is ambiguous")

// StoreReport is what a scan has learned about its directory.
type StoreReport struct {
	// StoreID is empty if the directory has no ID, or looks wrong.
	StoreID
	// Confirmed is true if the directory is known to be the server's.
	Confirmed bool `json:"confirmed,omitempty"`
	// Withheld is true if the scan has found files that it cannot index for lack of that confirmation.
	Withheld bool `json:"withheld,omitempty"`
	// Emptied is true if the directory lacks most of the files that the server stored before its latest start.
	Emptied bool     `json:"emptied,omitempty"`
	Samples []Sample `json:"samples,omitempty"`
}

// Sample is some files that the index lists for one server.
type Sample struct {
	Server string `json:"instance_id"`
	// Oldest is true for the server's least recently used files. Otherwise they are the newest that it has reported.
	Oldest bool `json:"oldest,omitempty"`
	// Keys names the Total files in the response to StepSamples. For StepStore, Present replaces it.
	Keys    []Group `json:"keys,omitempty"`
	Total   int64   `json:"total"`
	Present int64   `json:"present,omitempty"`
}

// Add appends the file of a key.
func (s *Sample) Add(key chunks.Key) {
	s.Keys = append(s.Keys, Group{Family: FamilyOf(key), Hashes: []Hash{key.Hash}})
	s.Total++
}

func (s Sample) tally() tally { return tally{keys: s.Total, present: s.Present} }

// LacksSome reports whether the directory lacks more than a tenth of the files.
func (s Sample) LacksSome() bool { return !s.tally().lacksFew() }

// IsMostlyMissing reports whether the directory has at most half of the files.
func (s Sample) IsMostlyMissing() bool { return s.Total > 0 && !s.tally().hasMost() }

// announceStore sends the ID of a directory before a sidecar's listing, which can take minutes. A limit waits for it
// after the server has started, because the server may have another store than before.
func (s *Scan) announceStore(ctx context.Context, c *comparison) error {
	// An equal path is too little to replace a confirmed ID.
	isFirstIDAtPath := c.location == SamePath && c.target.ConfirmedID == ""
	isPlausible := c.location == SameDirectory || isFirstIDAtPath
	mayChangePool := c.target.Shared || c.target.ConfirmedID != ""
	isNews := isPlausible && !s.announced && c.store.ID != "" && mayChangePool

	// After a restart of the server, the cluster also waits to hear that the store is the same as before.
	isUnchanged := c.target.AwaitsID && c.hasConfirmedID() && c.location != OtherDirectory

	if s.unattended && (isNews || isUnchanged) {
		response, err := s.step(Request{Step: StepStore, Store: &StoreReport{StoreID: c.store}, Repeats: true})
		if err == nil && response.Moved {
			c.target, err = s.readTarget(ctx)
		}
		if err != nil || response.Unsettled {
			return err
		}
	}
	s.announced = true
	return nil
}

// reportStore sends the ID of the directory, and returns whether the cluster has moved keys between pools as a result.
func (s *Scan) reportStore(ctx context.Context, c *comparison) (moved bool, err error) {

	// These are the keys that the server stored before its latest start.
	earlier := tally{keys: c.own.keys - c.current.keys, present: c.own.present - c.current.present}
	report := StoreReport{StoreID: c.store, Emptied: earlier.keys > 0 && !earlier.hasMost()}
	if report.Samples, err = s.checkSamples(ctx, c); err != nil {
		return false, err
	}
	report.Confirmed = s.Force || c.isServersStore()
	switch {
	case s.Force: // The operator vouches for the directory, so omit the samples that contradict it.
		report.Samples = slices.DeleteFunc(report.Samples, Sample.LacksSome)
	case report.Confirmed:
	case !s.unattended, c.isRefuted(): // Only a sidecar reports an unconfirmed ID, and only while it may be right.
		report.StoreID = StoreID{}
	default:
		report.Withheld = len(c.unindexed.keys) > 0 && !c.isHarmless()
	}

	response, err := s.step(Request{Step: StepStore, Store: &report, Repeats: s.unattended})
	if err != nil {
		return false, err
	}
	s.result.SharesWith = response.Other
	s.unsettled = response.Unsettled
	s.result.Previous = cmp.Or(response.Previous, s.result.Previous)

	isTrusted := report.Confirmed || !s.unattended
	if response.Lacks != "" && isTrusted && c.check() == nil {
		return false, fmt.Errorf("%w: the directory lacks the recent files of %s, which should use it too; %s",
			ErrAmbiguous, response.Lacks, AmbiguityRemedy)
	}
	return response.Moved, nil
}

// AmbiguityRemedy is the advice for an ambiguous pool.
const AmbiguityRemedy = "run kvctrld agent next to each server, and give each store its own name in a file " +
	NameFile + "; if the files were deleted by hand, run kvctrld scan --force"

// checkSamples returns the cluster's samples, with the number of their files that exist.
func (s *Scan) checkSamples(ctx context.Context, c *comparison) ([]Sample, error) {
	samples, err := s.countSamples(ctx, c)
	lacksOthers := func(sample Sample) bool { return sample.Server != s.Instance && sample.LacksSome() }
	if err == nil && slices.ContainsFunc(samples, lacksOthers) {
		s.Sleep(reportDelay) // They may just have been deleted.
		samples, err = s.countSamples(ctx, c)
	}
	return samples, err
}

func (s *Scan) countSamples(ctx context.Context, c *comparison) ([]Sample, error) {
	response, err := s.step(Request{Step: StepSamples, Store: &StoreReport{StoreID: c.store}})
	if err != nil {
		return nil, err
	}
	c.newest = tally{}
	for i := range response.Samples {
		sample := &response.Samples[i]
		for _, g := range sample.Keys {
			for _, hash := range g.Hashes {
				_, _, found, err := c.stat(g.Family, hash)
				if err != nil {
					return nil, err
				}
				if found {
					sample.Present++
				}
			}
		}
		sample.Keys = nil
		if sample.Server == s.Instance {
			c.newest = sample.tally()
		}
	}
	return response.Samples, errors.Join(ctx.Err(), s.Directory.Check())
}

// readTarget returns the pool to scan. A new server is in the first pool of its type until the leader has asked it for
// its location, so readTarget waits for that.
func (s *Scan) readTarget(ctx context.Context) (target Target, err error) {
	for began := s.Now(); ; s.Sleep(time.Second) {
		if err := s.Cluster.ReadIndex(func(t Target) { target = t }, nil); err != nil {
			return target, err
		}
		if !target.Locating || s.Now().Sub(began) >= maxLocationWait || ctx.Err() != nil {
			return target, ctx.Err()
		}
		s.progress()
	}
}
