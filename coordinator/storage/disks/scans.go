package disks

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"hash/fnv"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// The errors of Scans wrap one of these, unless they come from Commit.
var (
	ErrUnknownServer = errors.New("no such MP server is registered")
	ErrCannotScan    = errors.New("cannot scan")
	ErrBadRequest    = errors.New("invalid scan request")
)

// Scans answers the requests of scans. It keeps no state between them, so a scan can continue at another replica. The
// directory must have caught up with the leader before each call.
type Scans struct {
	Directory *directory.Directory
	// Commit commits an idempotent entry, waits until Directory has applied it, and returns its result.
	Commit func(entry []byte) (any, error)
	// Now returns the cluster time.
	Now func() time.Time
}

// Target selects the pool for a scan of dir. adapter may be empty. paths has the directories that the server reports,
// by backend, and is nil if they are unknown.
func (s Scans) Target(instance, adapter, dir string, paths map[string][]string) (diskscan.Target, error) {
	if err := s.checkServer(instance); err != nil {
		return diskscan.Target{}, err
	}
	all := s.Directory.Adapters(instance)
	candidates := slices.DeleteFunc(slices.Clone(all), func(backend string) bool {
		isRequested := adapter == "" || backend == adapter
		return !l2type.Of(backend).Scannable || !isRequested
	})
	if len(candidates) > 1 {
		candidates = slices.DeleteFunc(candidates, func(backend string) bool {
			return joinPaths(paths[backend]) != path.Clean(dir)
		})
		if len(candidates) != 1 {
			return diskscan.Target{}, fmt.Errorf("%w: MP server %q has both an fs and an fs_native adapter; "+
				"choose one with --adapter", ErrCannotScan, instance)
		}
	}
	if len(candidates) == 0 {
		return diskscan.Target{}, noAdapterError(instance, adapter, all)
	}
	adapter = candidates[0]
	if len(paths[adapter]) > 1 {
		return diskscan.Target{}, fmt.Errorf("%w: MP server %q has %d %s adapters, which the index cannot tell apart",
			ErrCannotScan, instance, len(paths[adapter]), adapter)
	}
	server, _ := s.Directory.Server(instance)
	pool, err := s.pool(instance, adapter)
	target := diskscan.Target{
		Adapter: adapter, Shared: pool.Instance == "", IP: server.IP, HTTPPort: server.HTTPPort,
		BasePath: joinPaths(paths[adapter]), Losses: s.Directory.RepairState().Losses, Processes: s.processes(pool),
		Servers: len(s.Directory.MountingServers(pool)),
	}
	own := pools.Record(s.Directory, instance, pool)
	target.AwaitsID = !own.Observed || own.Registration != server.RegistrationID
	target.Incomplete = !s.Directory.Scanned(pool) || own.Withheld
	target.Locating = target.BasePath != "" && s.isLocating(pool)
	if own.Confirmed && (target.BasePath == "" || target.BasePath == own.Location) {
		target.ConfirmedID = own.Store
	}
	return target, err
}

// processes returns a fingerprint of the processes that mount a pool. It has 53 bits, so that any JSON client keeps it.
func (s Scans) processes(pool directory.Pool) (fingerprint int64) {
	for _, server := range s.Directory.MountingServers(pool) {
		hash := fnv.New64a()
		fmt.Fprint(hash, s.Directory.Incarnation(server.ID), " ", server.ID)
		fingerprint ^= int64(hash.Sum64() >> 11)
	}
	return fingerprint
}

func noAdapterError(instance, adapter string, has []string) error {
	if adapter == "" {
		adapter = strings.Join(l2type.ScannableNames(), " or ")
	}
	if len(has) == 0 {
		return fmt.Errorf("%w: MP server %q has reported no %s adapter; check that it sends cache events",
			ErrCannotScan, instance, adapter)
	}
	return fmt.Errorf("%w: MP server %q has no %s adapter, only %s", ErrCannotScan, instance, adapter,
		strings.Join(has, ", "))
}

// checkServer returns an error unless the disks of a server can be scanned.
func (s Scans) checkServer(instance string) error {
	if server, registered := s.Directory.Server(instance); !registered || server.Unverified() {
		return fmt.Errorf("%w: %q", ErrUnknownServer, instance)
	}
	return nil
}

// pool returns the private or shared pool behind an adapter of a server.
func (s Scans) pool(instance, adapter string) (directory.Pool, error) {
	if pool, found := pools.Reached(s.Directory, instance, adapter); found {
		return pool, nil
	}
	return directory.Pool{}, noAdapterError(instance, adapter, s.Directory.Adapters(instance))
}

// keysPerGroup is the number of keys that Keys collects before it emits them.
const keysPerGroup = 4096

// Keys calls emit with the indexed keys of a target.
func (s Scans) Keys(instance string, target diskscan.Target, emit func(*diskscan.Group)) {
	pool, found := pools.Reached(s.Directory, instance, target.Adapter)
	if !found {
		return
	}
	running := pool.Holder()
	running.Instance = instance
	running.Incarnation = s.Directory.Incarnation(instance)
	isRunning := func(p chunks.Placement) bool { return p.Holder == running }
	isReported := func(p chunks.Placement) bool { // A placement that only a scan has found has incarnation 0.
		return p.Tier == chunks.L2 && directory.PoolOf(&p.Holder) == pool && p.Incarnation != 0
	}
	isOwn := func(p chunks.Placement) bool { return isReported(p) && p.Instance == instance }

	type groupID struct {
		diskscan.Family
		current, reported, own bool
	}
	var groups []*diskscan.Group
	byID := map[groupID]*diskscan.Group{}
	pending := 0
	flush := func() {
		for _, group := range groups {
			emit(group)
		}
		groups = nil
		pending = 0
		clear(byID)
	}
	table := s.Directory.Chunks()
	var entry chunks.Entry
	table.Walk(pool.Holder(), func(key chunks.Key) {
		id := groupID{Family: diskscan.FamilyOf(key)}
		if table.Find(key, &entry) {
			id.current = slices.ContainsFunc(entry.Placements, isRunning)
			id.reported = slices.ContainsFunc(entry.Placements, isReported)
			id.own = slices.ContainsFunc(entry.Placements, isOwn)
		}
		group := byID[id]
		if group == nil {
			group = &diskscan.Group{Family: id.Family, Current: id.current, Reported: id.reported, Own: id.own}
			byID[id] = group
			groups = append(groups, group)
		}
		group.Hashes = append(group.Hashes, bytes.Clone(key.Hash))
		pending++
		if pending == keysPerGroup {
			flush()
		}
	})
	flush()
}

// Step performs one step of a scan.
func (s Scans) Step(r diskscan.Request) (diskscan.Response, error) {
	pool, err := s.pool(r.Instance, r.Adapter)
	if err := cmp.Or(s.checkServer(r.Instance), err, checkKeys(r)); err != nil {
		return diskscan.Response{}, err
	}
	repair := directory.Repair{Term: r.Term, Number: r.Number, Pool: pool, Server: r.Instance, Scan: true}
	switch r.Step {
	case diskscan.StepIdentify:
		return s.identify(pool, r)
	case diskscan.StepSamples, diskscan.StepStore:
		return s.storeStep(pool, r)
	case diskscan.StepBegin:
		if err := s.checkUnambiguous(r.Instance, pool); err != nil {
			return diskscan.Response{}, err
		}
		last := s.Directory.RepairState().Listing
		if isInProgress(last) {
			return diskscan.Response{}, nil // The response is not active, so the scan tries again.
		}
		repair.Step = directory.Begin
		// Of several scans that begin at once, the log lets only the first take this number.
		repair.Term = last.Term
		repair.Number = last.Number + 1
		repair.Bits = directory.FilterBits(0)
		return s.commit(repair)
	case diskscan.StepAdd, diskscan.StepRemove:
		return s.correct(repair, r)
	case diskscan.StepPause, diskscan.StepFinish:
		return s.end(repair, r)
	}
	return diskscan.Response{}, fmt.Errorf("%w: unknown step %.40q", ErrBadRequest, r.Step)
}

// isInProgress reports whether a repair has begun and not ended. Only one runs at a time.
func isInProgress(listing directory.Listing) bool { return listing.Changed >= 0 }

// checkKeys returns an error unless the log can hold the keys of a request.
func checkKeys(r diskscan.Request) error {
	keys := 0
	for _, g := range r.Keys {
		keys += len(g.Hashes)
		badHash := func(hash diskscan.Hash) bool { return len(hash) == 0 || len(hash) > chunks.MaxHash }
		badSize := func(size int64) bool { return size < 0 || size > directory.MaxObjectBytes }
		switch {
		case keys > diskscan.MaxKeys:
			return fmt.Errorf("%w: more than %d keys", ErrBadRequest, diskscan.MaxKeys)
		case max(len(g.Model), len(g.Salt)) > codec.MaxName, min(g.Rank, g.Group) < 0, !g.Tags.Valid(),
			!g.Key(nil).Tags.Valid(), slices.ContainsFunc(g.Hashes, badHash):
			return fmt.Errorf("%w: a key of model %.80q is invalid", ErrBadRequest, g.Model)
		case r.Step != diskscan.StepAdd: // The other steps need no sizes and ages.
		case len(g.Sizes) != len(g.Hashes), len(g.Ages) != len(g.Hashes), slices.ContainsFunc(g.Sizes, badSize):
			return fmt.Errorf("%w: each file needs an age, and a size of at most %d bytes", ErrBadRequest,
				int64(directory.MaxObjectBytes))
		}
	}
	return nil
}

func (s Scans) commit(repair directory.Repair) (diskscan.Response, error) {
	entry := mpfsm.EncodeRepair(repair)
	if len(entry) > fsm.MaxEntry {
		return diskscan.Response{}, fmt.Errorf("%w: the keys take more than %d bytes", ErrBadRequest, fsm.MaxEntry)
	}
	applied, err := s.Commit(entry)
	if err != nil {
		return diskscan.Response{}, err
	}
	result, err := mpfsm.DecodeRepaired(applied)
	return diskscan.Response{
		Term: repair.Term, Number: repair.Number, Active: result.Active, Corrected: result.Corrected,
		Spared: result.Spared,
	}, err
}

// correct commits the keys of StepAdd or StepRemove, one run for each.
func (s Scans) correct(repair directory.Repair, r diskscan.Request) (diskscan.Response, error) {
	repair.Step = directory.Remove
	repair.Now = s.Now().UnixMilli()
	if r.Step == diskscan.StepAdd {
		repair.Step = directory.Add
	}
	var rejected int64
	var entry chunks.Entry
	isElsewhere := s.overlapping(repair.Pool)
	indexOf := map[chunks.Family]int{}
	for _, g := range r.Keys {
		for i, hash := range g.Hashes {
			key := g.Key(hash)
			if repair.Step == directory.Add && isElsewhere != nil && s.Directory.Chunks().Find(key, &entry) &&
				isElsewhere(&entry) {
				continue // The file must count only once toward its tenant's quota.
			}
			if repair.Step == directory.Remove && !s.Directory.Chunks().Find(key, &entry) {
				key.Model, key.Tags = g.Model, g.Tags // A replica of release 0.15 has not converted the suffix.
			}
			family, rankIndex := key.Family()
			if repair.Step == directory.Add && !s.Directory.AdmitFamily(&family, 1) {
				rejected++
				continue
			}
			if _, known := indexOf[family]; !known {
				indexOf[family] = len(repair.Families)
				repair.Families = append(repair.Families, family)
			}
			run := chunks.Run{Family: indexOf[family], Ranks: 1 << rankIndex, Hashes: hash}
			if repair.Step == directory.Add {
				run.Size = g.Sizes[i]
				repair.WrittenAt = append(repair.WrittenAt, repair.Now-min(max(g.Ages[i], 0), repair.Now))
			}
			repair.Runs = append(repair.Runs, run)
		}
	}
	fits := s.Directory.Chunks().HasCapacity(repair.Holder(), repair.Families, repair.Runs)
	if repair.Step == directory.Add && !fits {
		return diskscan.Response{Active: true, Rejected: rejected + int64(len(repair.Runs))}, nil
	}
	response, err := s.commit(repair)
	response.Rejected = rejected
	return response, err
}

// end ends a scan's repair. StepFinish also clears the pool's mark, unless the pool has lost events since the scan
// started, which was before the repair began. A restart counts as a loss, even if its mark has been removed because
// the pool cannot be listed.
func (s Scans) end(repair directory.Repair, r diskscan.Request) (diskscan.Response, error) {
	listing := s.Directory.RepairState().Listing
	isThisScan := listing.Term == r.Term && listing.Number == r.Number && listing.Pool == repair.Pool
	if !isInProgress(listing) || !isThisScan {
		return diskscan.Response{}, nil
	}
	repair.Step = directory.Abandon
	mark, _ := s.Directory.IncompletePool(repair.Pool)
	if r.Step == diskscan.StepFinish && mark.Last <= r.Losses && s.processes(repair.Pool) == r.Processes {
		// The index is now complete. But the pool does not count as scanned if the directory has leftovers, or files
		// that another pool lists, because a purge must then warn that the index does not cover every file.
		repair.Step = directory.Complete
		repair.Scan = r.Leftovers == 0 && pools.Overlap(s.Directory, repair.Pool) == ""
	}
	response, err := s.commit(repair)
	if err == nil && r.Leftovers > 0 && s.Directory.Scanned(repair.Pool) {
		_, err = s.Commit(mpfsm.EncodeLost(repair.Holder(), nil)) // This ends the record of an earlier scan.
	}
	if err == nil && r.Step == diskscan.StepFinish && pools.Record(s.Directory, r.Instance, repair.Pool).Withheld {
		_, err = s.Commit(mpfsm.EncodeLayout(pools.ClearWithheld(s.Directory, r.Instance, repair.Pool)))
	}
	response.Active = true
	return response, err
}

// identify looks for the running server under whose pool a sample of unindexed files is indexed. A pool qualifies
// if it has a tenth of the sample, and the directory seems to have four fifths of its keys.
func (s Scans) identify(pool directory.Pool, r diskscan.Request) (diskscan.Response, error) {
	if pools.Overlap(s.Directory, pool) != "" {
		return diskscan.Response{}, nil // A directory that is known to be shared has another pool's files.
	}
	hits := map[directory.Pool]int64{} // the number of sampled files that each other private pool lists
	var sampled int64
	var entry chunks.Entry
	for _, g := range r.Keys {
		for _, hash := range g.Hashes {
			sampled++
			if !s.Directory.Chunks().Find(g.Key(hash), &entry) {
				continue
			}
			for _, p := range entry.Placements {
				if p.Tier == chunks.L2 && !p.Shared && p.Backend == pool.Backend && p.Instance != pool.Instance {
					hits[directory.PoolOf(&p.Holder)]++
				}
			}
		}
	}
	keys := keysByPool(s.Directory)
	var best directory.Pool
	for other, n := range hits {
		if !s.Directory.IsActive(other.Instance) {
			continue
		}
		// Extrapolate from the sample how many of the other pool's keys the directory has.
		inDirectory := float64(n) / float64(sampled) * float64(r.Unindexed)
		// With a wrong server ID, the files that both servers have look indexed, and nearly all others are in
		// the right server's pool.
		hasMostOfSample := 5*n >= 4*sampled
		manyAreUnindexed := 10*r.Unindexed >= r.Indexed
		if hasMostOfSample && manyAreUnindexed {
			inDirectory += float64(r.Indexed)
		}
		qualifies := 10*n >= sampled && inDirectory >= 0.8*float64(keys[other])
		isBetter := n > hits[best] || (n == hits[best] && other.Instance < best.Instance)
		if qualifies && isBetter {
			best = other
		}
	}
	return diskscan.Response{Other: best.Instance}, nil
}
