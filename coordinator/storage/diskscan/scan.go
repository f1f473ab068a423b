// Package diskscan makes the index of an MP server's disk agree with the files in its directory. It runs on the
// server's machine, and sends only the differences to the cluster.
//
// A scan first compares the directory with the index, which changes nothing. It then begins a repair, looks at each
// differing file again, and commits the correction. The cluster skips the chunks that cache events have changed since
// the repair began, so a correction never undoes an event, and an interrupted scan leaves only true corrections.
//
// coordinator/storage/disks implements the other side of the protocol.
package diskscan

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

const (
	// turnLength is how long a scan keeps the cluster's only repair before it lets other scans in.
	turnLength = 5 * time.Second
	// maxWait is how long a scan waits for its turn.
	maxWait = 15 * time.Minute
	// maxRetryDelay limits the time between two attempts to begin a repair.
	maxRetryDelay = 5 * time.Second
	// maxLostTurns is the number of consecutive repairs that may end without a correction.
	maxLostTurns = 10
	// maxAttempts is how often a batch is sent while the cluster spares some of its keys.
	maxAttempts = 3
	// maxMoves is how often a scan starts over because keys have moved to or from its pool.
	maxMoves = 4
	// sampleSize is the number of unindexed files by which the disk of another server is recognized.
	sampleSize = 500
	// batchBytes limits the estimated size of a request in the log.
	batchBytes = 256 << 10
)

// Cluster sends the requests of a scan, and retries them while the cluster has no leader.
type Cluster interface {
	// ReadIndex calls start, and then keys for the pool's indexed keys. A retry calls start again. If keys is nil,
	// the keys are not requested.
	ReadIndex(start func(Target), keys func(*Group)) error
	// Step commits one step.
	Step(r Request) (Response, error)
}

// Scan is one scan of a directory.
type Scan struct {
	Directory Directory
	Cluster   Cluster
	// Instance is the ID of the MP server.
	Instance string
	// Force accepts a directory that looks wrong.
	Force bool
	// Locate compares the directory with the target's base_path. It may be nil.
	Locate func(Target) Location
	// Delete asks the server to delete keys from the adapter. If it is nil, empty files stay as leftovers.
	Delete func([]chunks.Key) error
	// Now and Sleep are the scan's monotonic clock.
	Now   func() time.Time
	Sleep func(time.Duration)

	// A Sidecar sets the next three fields. unattended means that no operator has chosen the directory for this scan.
	// progress is called often during the scan.
	unattended bool
	searches   []Search
	progress   func()
	// A Sidecar passes the next two from scan to scan. confirmed is the latest confirmation of the directory, or nil.
	// announced is true once it has had its one chance to report the store ID before a listing.
	confirmed *confirmation
	announced bool
	// results has one element for each search, and scanned is the target as it was before the listing.
	results []SearchResult
	scanned Target
	// unsettled is the latest Response.Unsettled.
	unsettled bool

	result Result
	// repair identifies the repair in progress, which began at turnStart.
	repair    *Response
	turnStart time.Time
	// leftDifferences is true if a key was spared in every attempt. The pool then keeps its mark.
	leftDifferences bool
	// leftEmpty is true if a later scan has empty files to delete.
	leftEmpty bool
}

// Result describes a scan.
type Result struct {
	Instance string `json:"instance_id"`
	Adapter  string `json:"adapter"`
	// Confirmed is true if the scan has found evidence that the directory is the server's, or was forced.
	Confirmed bool `json:"confirmed"`
	// StoreID identifies the directory's store, if anything does.
	StoreID string `json:"store_id,omitempty"`
	// Files counts the files of chunks that have data.
	Files int64 `json:"files"`
	Unindexable
	// DeletedEmpty counts the empty files that the server has deleted for the scan.
	DeletedEmpty int64 `json:"-"`
	// Added and Removed count the keys that the scan has added to the index and removed from it.
	Added   int64 `json:"added"`
	Removed int64 `json:"removed"`
	// Previous is the ID under which the disk was indexed before, if the scan has moved that index.
	Previous string `json:"previous_instance_id,omitempty"`
	// SharesWith is another server that writes to the directory, although not both declare it as shared.
	SharesWith string `json:"shares_with,omitempty"`
}

// Run performs the scan. After an error, the result counts the corrections so far.
func (s *Scan) Run(ctx context.Context) (Result, error) {
	s.result = Result{Instance: s.Instance}
	if s.progress == nil {
		s.progress = func() {}
	}
	c, err := s.compareInOwnPool(ctx)
	if err == nil && !s.Force {
		err = s.checkDirectory(c)
	}
	if err != nil {
		return s.result, err
	}
	s.result.StoreID = c.store.ID
	s.result.Files = int64(len(c.files)) - c.hashed.unattributed
	s.result.Confirmed = s.Force || c.isConfirmed()
	c.deleteEmpty()
	c.others.settle(s.Sleep)
	s.result.Unindexable = c.others.Unindexable
	if len(c.missing.keys)+len(c.unindexed.keys) == 0 && !c.target.Incomplete && c.others.Leftovers == 0 {
		return s.result, nil
	}

	err = s.correctIndex(ctx, c)
	complete := s.result.Confirmed && !s.leftDifferences
	if err == nil && complete {
		finish := Request{
			Step: StepFinish, Losses: c.target.Losses, Processes: c.target.Processes, Leftovers: c.others.Leftovers,
		}
		_, _, err = s.commit(ctx, func() (batch, error) { return batch{Request: finish}, nil })
	}
	if err != nil || !complete {
		_ = s.endTurn() // If this fails, the leader ends the repair.
	}
	return s.result, err
}

// compareInOwnPool compares the directory with the index until reporting the store's ID changes the pool no more.
func (s *Scan) compareInOwnPool(ctx context.Context) (*comparison, error) {
	for range maxMoves {
		c, err := s.compare(ctx)
		if err != nil {
			return nil, err
		}
		if moved, err := s.reportStore(ctx, c); err != nil || !moved {
			return c, err
		}
	}
	return nil, errors.New("the servers of the pool kept changing during the scan")
}

// checkDirectory returns ErrWrongDirectory if the directory looks wrong, or if it is private and matches the index of
// another running server better. A sidecar skips the second check, because it waits for its server's own files.
func (s *Scan) checkDirectory(c *comparison) error {
	if err := c.check(); err != nil {
		return err
	}
	unindexed := len(c.unindexed.keys)
	switch {
	case unindexed == 0, c.target.Shared, s.result.SharesWith != "":
		return nil
	case s.unattended:
		return nil
	case c.location == SameDirectory, c.current.isProof(), c.current.hasMost() && c.indexed.lacksFew():
		return nil // The directory is evidently this server's.
	}

	// Ask the cluster whether another server has an evenly spaced sample of the unindexed files.
	sample := batch{Step: StepIdentify, Unindexed: int64(unindexed), Indexed: c.indexed.present}
	n := min(unindexed, sampleSize)
	for i := 0; i < n && !sample.full(); i++ {
		sample.add(c.unindexed.read(c.unindexed.keys[i*unindexed/n]))
	}
	response, err := s.step(sample.Request)
	if err != nil || response.Other == "" {
		return err
	}
	return fmt.Errorf(`%w: its files are those of %s, not of %s; if both use it, set "shared": true on their adapters`,
		ErrWrongDirectory, response.Other, s.Instance)
}

// correctIndex commits the differences. Removing first keeps the usage from rising above its true value, which could
// start an eviction.
func (s *Scan) correctIndex(ctx context.Context, c *comparison) (err error) {
	if s.result.Confirmed || !s.unattended || c.isHarmless() {
		if s.result.Removed, err = s.correct(ctx, c, StepRemove, &c.missing); err != nil {
			return err
		}
	} else { // The sidecar may have another volume. It adds only what a purge is about to delete anyway.
		c.unindexed.keys = slices.DeleteFunc(c.unindexed.keys, func(key listedKey) bool {
			family, _ := c.unindexed.read(key)
			return !s.isSearched(family)
		})
	}
	s.result.Added, err = s.correct(ctx, c, StepAdd, &c.unindexed)
	return err
}

// correct adds or removes the keys of a list that still differ from the directory, and returns their number.
func (s *Scan) correct(ctx context.Context, c *comparison, step string, list *keyList) (n int64, err error) {
	list.sort()
	start := 0
	attempt := 1
	for start < len(list.keys) && err == nil {
		var sent batch
		var response Response
		sent, response, err = s.commit(ctx, func() (batch, error) { return s.buildBatch(c, step, list, start) })
		n += response.Corrected
		switch {
		case err != nil:
		case response.Rejected > 0:
			err = errors.New("the index has no room for more files; kvctrld status shows which limit is reached")
		case response.Spared > 0 && attempt < maxAttempts:
			// The event that spared a key may have been about another rank or tenant, so a new repair tries again.
			attempt++
			err = s.endTurn()
		default:
			s.leftDifferences = s.leftDifferences || response.Spared > 0
			start = sent.end
			attempt = 1
		}
	}
	return n, err
}

// buildBatch looks at the files from position start on again, and collects those that still differ. On a slow disk, it
// stops early, because the leader would otherwise end the repair first.
func (s *Scan) buildBatch(c *comparison, step string, list *keyList, start int) (batch, error) {
	b := batch{Step: step, end: start}
	for b.end < len(list.keys) && !b.full() {
		family, hash := list.read(list.keys[b.end])
		b.end++
		size, age, found, err := c.stat(family, hash)
		switch {
		case err != nil:
			return b, err
		case found && step == StepAdd:
			if s.confirmed != nil {
				age = min(age, s.Now().Sub(s.confirmed.began))
			}
			group := b.add(family, hash)
			group.Sizes = append(group.Sizes, size)
			group.Ages = append(group.Ages, age.Milliseconds())
		case !found && step == StepRemove:
			b.add(family, hash)
		}
		if s.turnIsOver() {
			break
		}
	}
	return b, s.Directory.Check()
}

// commit sends the batch that build returns within a repair. If the repair ends first, as after a leader change, it
// begins another and builds the batch again: what build has seen is valid only for the repair in which it ran.
func (s *Scan) commit(ctx context.Context, build func() (batch, error)) (batch, Response, error) {
	for range maxLostTurns {
		if err := s.awaitTurn(ctx); err != nil {
			return batch{}, Response{}, err
		}
		b, err := build()
		if err != nil {
			return batch{}, Response{}, err
		}
		response, err := s.step(b.Request)
		if err != nil || response.Active {
			return b, response, err
		}
		s.repair = nil
	}
	err := fmt.Errorf("the cluster ended %d repairs in a row before they made progress", maxLostTurns)
	return batch{}, Response{}, err
}

// awaitTurn returns once this scan has a repair with time left.
func (s *Scan) awaitTurn(ctx context.Context) error {
	if s.repair != nil && s.turnIsOver() {
		if err := s.endTurn(); err != nil {
			return err
		}
		s.Sleep(turnLength / 10)
	}
	started := s.Now()
	for delay := 100 * time.Millisecond; s.repair == nil && ctx.Err() == nil; delay = min(2*delay, maxRetryDelay) {
		response, err := s.step(Request{Step: StepBegin})
		switch {
		case err != nil:
			return err
		case response.Active:
			s.repair = &response
			s.turnStart = s.Now()
		case s.Now().Sub(started) > maxWait:
			return fmt.Errorf("other scans or repairs have kept the cluster busy for %s", maxWait)
		default:
			s.Sleep(delay)
		}
	}
	return ctx.Err()
}

func (s *Scan) turnIsOver() bool { return s.Now().Sub(s.turnStart) > turnLength }

// endTurn ends the scan's repair, if it has one.
func (s *Scan) endTurn() (err error) {
	if s.repair != nil {
		_, err = s.step(Request{Step: StepPause})
		s.repair = nil
	}
	return err
}

func (s *Scan) step(r Request) (Response, error) {
	s.progress()
	r.Instance = s.Instance
	r.Adapter = s.result.Adapter
	if s.repair != nil {
		r.Term, r.Number = s.repair.Term, s.repair.Number
	}
	return s.Cluster.Step(r)
}

// batch collects the keys of one request.
type batch struct {
	Request
	// end is the position in the list of differences at which the next batch starts.
	end         int
	keys, bytes int
}

// add appends a key, and returns its group. Consecutive keys of one family share a group.
func (b *batch) add(f Family, hash Hash) *Group {
	const keyOverheadBytes, familyOverheadBytes = 24, 32
	if len(b.Keys) == 0 || b.Keys[len(b.Keys)-1].Family != f {
		b.Keys = append(b.Keys, Group{Family: f})
		b.bytes += familyOverheadBytes + len(f.Model) + len(f.Salt) + len(f.Tags)
	}
	b.keys++
	b.bytes += keyOverheadBytes + len(hash)
	group := &b.Keys[len(b.Keys)-1]
	group.Hashes = append(group.Hashes, hash)
	return group
}

func (b *batch) full() bool { return b.keys >= MaxKeys || b.bytes >= batchBytes }
