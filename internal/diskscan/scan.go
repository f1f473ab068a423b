// Package diskscan makes the index of an MP server's disk agree with the files in its directory. It runs on the
// server's machine, and sends only the differences to the cluster.
//
// A scan first compares the directory with the index, which changes nothing. It then begins a repair, looks at each
// differing file again, and commits the correction. The cluster skips the chunks that cache events have changed since
// the repair began, so a correction never undoes an event, and an interrupted scan leaves only true corrections.
//
// Callers: cmd/kvctrld. coordinator/internal/storage/disks implements the other side of the protocol.
package diskscan

import (
	"context"
	"errors"
	"fmt"
	"time"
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
	// sampleSize is the number of unindexed files by which a disk is recognized.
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
	// Now and Sleep are the scan's monotonic clock.
	Now   func() time.Time
	Sleep func(time.Duration)

	// A Sidecar sets the next five fields. progress is called often during the scan. confirmedFor is the
	// Target.Processes of an earlier scan that has confirmed the same directory.
	unattended   bool
	searches     []Search
	progress     func()
	confirmedFor *int64
	// confirmedAt is when that scan began. A file that the index has lost since then may have been used until then.
	confirmedAt time.Time
	// results has one element for each search, and processes is the Target.Processes of this scan.
	results   []SearchResult
	processes int64
	// unsettled is the latest Response.Unsettled.
	unsettled bool

	result Result
	// repair identifies the repair in progress, which began at turnStart.
	repair    *Response
	turnStart time.Time
	// leftDifferences is true if a key was spared in every attempt. The pool then keeps its mark.
	leftDifferences bool
}

// Result describes a scan.
type Result struct {
	Instance string `json:"instance_id"`
	Adapter  string `json:"adapter"`
	// Confirmed is true if the scan has found evidence that the directory is the server's, or was forced.
	Confirmed bool `json:"confirmed"`
	// Files counts the files of chunks that have data.
	Files int64 `json:"files"`
	Unindexable
	// Added and Removed count the keys that the scan has added to the index and removed from it.
	Added   int64 `json:"added"`
	Removed int64 `json:"removed"`
	// Previous is the ID under which the disk was indexed before, if the scan has recognized it.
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
	c, err := s.compareAndIdentify(ctx)
	if err != nil {
		return s.result, err
	}
	s.results, s.processes = c.results, c.target.Processes
	s.result.Files = int64(len(c.files))
	c.others.settle(s.Sleep)
	s.result.Unindexable = c.others.Unindexable
	s.result.Confirmed = s.Force || c.isConfirmed()
	if len(c.missing.keys)+len(c.unindexed.keys) == 0 && !c.target.Incomplete && c.others.Leftovers == 0 {
		return s.result, nil
	}

	// Removing first keeps the usage from rising above its true value, which could start an eviction. A
	// sidecar that may have another volume must not remove the keys that would show it.
	if s.result.Confirmed || !s.unattended || s.mayAdd(c) && c.reported.present == c.reported.keys {
		err = s.correct(ctx, c, StepRemove, &c.missing, &s.result.Removed)
	}
	if err == nil && len(c.unindexed.keys) > 0 && !c.target.Shared && c.target.Witnesses {
		// Scans take turns. If another server's scan has just indexed the same files, they are witnesses now.
		if err = s.awaitTurn(ctx); err == nil {
			_, err = s.showWriters(ctx, c)
		}
	}
	if err == nil && s.mayAdd(c) {
		err = s.correct(ctx, c, StepAdd, &c.unindexed, &s.result.Added)
	}
	complete := s.result.Confirmed && !s.leftDifferences
	if err == nil && complete {
		finish := Request{
			Step: StepFinish, Losses: c.target.Losses, Processes: c.target.Processes, Leftovers: c.others.Leftovers,
		}
		_, err = s.commit(ctx, func() (Request, error) { return finish, nil })
	}
	if err != nil || !complete {
		_ = s.endTurn() // If this fails, the leader ends the repair.
	}
	return s.result, err
}

// compareAndIdentify compares the directory with the index, and checks that it is the server's. If the files are
// indexed under a departed server, the cluster moves that index, and the comparison is repeated.
func (s *Scan) compareAndIdentify(ctx context.Context) (*comparison, error) {
	c, err := s.compareInOwnPool(ctx)
	if err != nil {
		return nil, err
	}
	if err := c.check(s.Instance); err != nil && !s.Force {
		return nil, err
	}
	unindexed := len(c.unindexed.keys)
	if unindexed == 0 || c.target.Shared || s.result.SharesWith != "" {
		return c, nil
	}

	var sample batch
	for i, n := 0, min(unindexed, sampleSize); i < n && !sample.full(); i++ {
		sample.add(c.unindexed.at(i * unindexed / n))
	}
	identity, err := s.step(Request{
		Step: StepIdentify, Keys: sample.groups, Unindexed: int64(unindexed), Indexed: c.indexed.present,
	})
	// Two disks can have much the same files, so another server's pool matters only if this one's is a poor match.
	matches := c.location == SameDirectory || c.current.isProof() || c.current.hasMost() && c.indexed.lacksFew()
	switch {
	case err != nil:
		return nil, err
	case identity.Previous != "":
		s.result.Previous = identity.Previous
		return s.compare(ctx)
	case identity.Other != "" && !s.Force && !matches:
		return nil, s.otherServerError(identity.Other)
	}
	return c, nil
}

// compareInOwnPool compares the directory with the index until the cluster agrees about who shares the pool.
func (s *Scan) compareInOwnPool(ctx context.Context) (*comparison, error) {
	for range maxAttempts {
		c, err := s.compare(ctx)
		if err != nil {
			return nil, err
		}
		s.result.Adapter = c.target.Adapter
		if moved, err := s.showWriters(ctx, c); err != nil || !moved {
			return c, err
		}
	}
	return nil, errors.New("the servers of the pool kept changing during the scan")
}

// correct commits the keys of a list that still differ from the directory, and adds the corrections to count.
func (s *Scan) correct(ctx context.Context, c *comparison, step string, list *keyList, count *int64) error {
	list.sort()
	var previous Family
	var patterns []pattern
	for start, end, attempts := 0, 0, 1; start < len(list.keys); start = end {
		response, err := s.commit(ctx, func() (Request, error) {
			var b batch
			// The time limit is for slow disks, where the leader would otherwise end the repair first.
			for end = start; end < len(list.keys) && !b.full() && (end == start || !s.turnIsOver()); end++ {
				family, hash := list.at(end)
				if patterns == nil || family != previous {
					previous, patterns = family, c.patternsOf(family)
				}
				size, age, found, err := s.stat(patterns, hash)
				switch {
				case err != nil:
					return Request{}, err
				case step == StepAdd && len(c.postponed) > 0 && c.postponed[c.fingerprint(c.familySum(family), hash)]:
				case found && step == StepAdd:
					if s.confirmedFor != nil {
						age = min(age, s.Now().Sub(s.confirmedAt))
					}
					group := b.add(family, hash)
					group.Sizes = append(group.Sizes, size)
					group.Ages = append(group.Ages, age.Milliseconds())
				case !found && step == StepRemove:
					b.add(family, hash)
				}
			}
			return Request{Step: step, Keys: b.groups}, s.Directory.Check()
		})
		if err != nil {
			return err
		}
		*count += response.Corrected
		if response.Rejected > 0 {
			return errors.New("the index has no room for more files; kvctrld status shows which limit is reached")
		}
		// The event that spared a key may have been about another rank or tenant, so a new repair tries again.
		if response.Spared > 0 && attempts < maxAttempts {
			if err := s.endTurn(); err != nil {
				return err
			}
			end = start
			attempts++
			continue
		}
		s.leftDifferences = s.leftDifferences || response.Spared > 0
		attempts = 1
	}
	return nil
}

// stat looks for the file of a key. An empty file counts as absent, because it would be a hit without data.
func (s *Scan) stat(patterns []pattern, hash []byte) (size int64, age time.Duration, found bool, err error) {
	for _, p := range patterns {
		if size, age, found, err = s.Directory.Stat(p.name(hash)); found || err != nil {
			break
		}
	}
	return size, age, found && size > 0, err
}

// commit sends the request that build returns within a repair. If the repair ends first, as after a leader change, it
// begins another and builds the request again: what build has seen is valid only for the repair in which it ran.
func (s *Scan) commit(ctx context.Context, build func() (Request, error)) (Response, error) {
	for range maxLostTurns {
		if err := s.awaitTurn(ctx); err != nil {
			return Response{}, err
		}
		request, err := build()
		if err != nil {
			return Response{}, err
		}
		response, err := s.step(request)
		if err != nil || response.Active {
			return response, err
		}
		s.repair = nil
	}
	return Response{}, fmt.Errorf("the cluster ended %d repairs in a row before they made progress", maxLostTurns)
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
			s.repair, s.turnStart = &response, s.Now()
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
	r.Instance, r.Adapter = s.Instance, s.result.Adapter
	if s.repair != nil {
		r.Term, r.Number = s.repair.Term, s.repair.Number
	}
	return s.Cluster.Step(r)
}

// batch collects the keys of one request.
type batch struct {
	groups      []Group
	indexOf     map[Family]int
	keys, bytes int
}

// add appends a key, and returns its group.
func (b *batch) add(f Family, hash Hash) *Group {
	const keyOverheadBytes, familyOverheadBytes = 24, 32
	index, known := b.indexOf[f]
	if !known {
		if b.indexOf == nil {
			b.indexOf = map[Family]int{}
		}
		index = len(b.groups)
		b.indexOf[f] = index
		b.groups = append(b.groups, Group{Family: f})
		b.bytes += familyOverheadBytes + len(f.Model) + len(f.Salt) + len(f.Tags)
	}
	b.keys++
	b.bytes += keyOverheadBytes + len(hash)
	group := &b.groups[index]
	group.Hashes = append(group.Hashes, hash)
	return group
}

func (b *batch) full() bool { return b.keys >= MaxKeys || b.bytes >= batchBytes }
