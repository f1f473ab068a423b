package pools

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/diskscan"
)

const minEvidence = diskscan.MinWitnesses

// Sighting says how many of a source's witnesses a store has.
type Sighting struct {
	Source
	Keys, Present int64
}

// Holds reports whether the store has nearly all witnesses. The others may have been deleted since they were chosen.
func (s Sighting) Holds() bool { return s.Keys > 0 && 10*s.Present >= 9*s.Keys }

// IsAmbiguous reports whether the store has the witnesses, but they are too few to mean anything.
func (s Sighting) IsAmbiguous() bool { return s.Holds() && s.Keys < minEvidence }

// IsTooFewToMerge reports whether the store has all witnesses, but they do not suffice to merge two pools in use.
func (s Sighting) IsTooFewToMerge() bool { return s.holdsAll() && s.Keys < diskscan.MinProof }

// holdsAll is the stricter test for joining shared pools. Two zones can have nearly the same chunks, and a pool that
// one observation splits must not be merged by the next.
func (s Sighting) holdsAll() bool { return s.Keys > 0 && s.Present == s.Keys }

// Observation is the result of listing or scanning the store of one server.
type Observation struct {
	Source
	// Certain is true if this is known to be the server's store. A scan may have been given another directory.
	Certain   bool
	Sightings []Sighting
	// Elsewhere lists the servers of the same pool that are known to use another store.
	Elsewhere []string
	// Alike lists those that are known to use this one.
	Alike []string
	// Repeats is true if the observer looks again until the pool is settled, and Adds if it is about to index files.
	Repeats, Adds bool
	// Listed is true for a listing. The leader compares it with that of every other server, so it need not conclude
	// anything from missing witnesses, whose delete events may have been lost.
	Listed bool
}

// Verdict is what an observation has shown.
type Verdict struct {
	Update topology.Update
	// Moved is true if the update moves keys between pools, so that the store must be compared with the index again.
	Moved bool
	// Other is a running server whose keys the store holds under another pool, or "".
	Other string
}

// Judge decides which servers share the observed store. Pools that are declared as shared are split and merged to match
// the evidence. A private pool is never merged with that of a running server, because two disks can hold the same
// prompts: the overlap is recorded instead, and the operator decides.
func Judge(d *directory.Directory, o Observation) Verdict {
	j := &judge{
		Observation: o, planner: newPlanner(d), absent: slices.Clone(o.Elsewhere), needed: map[directory.Pool]int64{},
	}
	for _, s := range o.Sightings {
		switch {
		case s.Keys == 0 || topology.Type(s.Pool.Backend) != topology.Type(o.Pool.Backend):
		case s.Source == o.Source:
			j.lacksOwn = !s.Holds()
			j.hasOwn = s.Holds()
		case s.Pool != o.Pool:
			j.others = append(j.others, s)
		case slices.Contains(o.Elsewhere, s.Server):
		case s.Holds():
			j.present = append(j.present, s.Server)
		case 2*s.Present >= s.Keys && j.isConfirmed(o.Server) && j.isConfirmed(s.Server):
			// Unreported deletes are more likely than another store.
		default:
			j.absent = append(j.absent, s.Server)
		}
	}
	if o.Pool.Instance == "" && j.isOwnStore() {
		j.regroup()
	}
	j.judgeOtherPools()
	own := adapterOf(o.Server, o.Pool)
	if o.Repeats && own.Shared {
		j.markProvisional(j.find(own).Backend)
	}
	j.edit(own, func(a *topology.Attachment) {
		a.Observed = a.Observed || o.Certain
		a.Unproven = a.Unproven || !o.Certain && o.Repeats && o.Adds
	})
	j.verdict.Update = j.update()
	return j.verdict
}

type judge struct {
	Observation
	*planner
	verdict Verdict
	// hasOwn and lacksOwn are both false if the observer has no witnesses.
	hasOwn, lacksOwn bool
	// present and absent list the other servers of the observed pool that have witnesses.
	present, absent []string
	// others holds the sightings of other pools.
	others []Sighting
	// needed caches neededFor.
	needed map[directory.Pool]int64
}

// isOwnStore reports whether the observed store can be taken for the observer's. A one-time scan is not repeated, so
// it is trusted unless the store lacks the observer's keys.
func (j *judge) isOwnStore() bool { return j.Certain || j.hasOwn || !j.Repeats && !j.lacksOwn }

// sameStores returns the other shared pools whose witnesses the store has, for all of their sources.
func (j *judge) sameStores() (same []directory.Pool) {
	keys, refuted := map[directory.Pool]int64{}, map[directory.Pool]bool{}
	for _, s := range j.others {
		if s.Pool.Instance == "" {
			keys[s.Pool] += s.Keys
			refuted[s.Pool] = refuted[s.Pool] || !s.holdsAll() || len(j.directory.MountingServers(s.Pool)) == 0
		}
	}
	for _, s := range j.others {
		if keys[s.Pool] >= j.neededFor(s.Pool) && !refuted[s.Pool] && !slices.Contains(same, s.Pool) {
			same = append(same, s.Pool)
		}
	}
	return same
}

// neededFor returns the number of witnesses that another shared pool needs to be merged. If it is in use, a mistake
// would apply one limit to two stores, and later observations will have more evidence.
func (j *judge) neededFor(pool directory.Pool) int64 {
	if j.needed[pool] == 0 {
		j.needed[pool] = minEvidence
		if len(j.directory.MountingServers(pool)) > 0 {
			j.needed[pool] = diskscan.MinProof
		}
	}
	return j.needed[pool]
}

// regroup makes the observed shared pool consist of the servers that write to the observed store.
func (j *judge) regroup() {
	same := j.sameStores()
	if j.Listed && len(same) == 0 {
		j.absent = j.Elsewhere
	}
	backend := j.Pool.Backend
	if len(j.absent) > 0 && j.refutesAbsent(same) {
		backend, same = j.split(same)
	}
	for _, other := range same {
		backend = j.mergeWith(other, backend)
	}
	j.attract(backend)
	if j.Certain && !j.lacksOwn {
		j.confirm(backend)
	}
}

// refutesAbsent reports whether the absent servers must be using another store. If this one lacks the observer's keys
// too, or has no known keys at all, it may only have been cleaned up. In the latter case, an unconfirmed sidecar still
// leaves the pool, because its scan would otherwise remove the other servers' keys from the index.
func (j *judge) refutesAbsent(same []directory.Pool) bool {
	hasKnownKeys := j.hasOwn || len(j.present) > 0 || len(same) > 0
	isUnconfirmedSidecar := j.Certain && j.Repeats && !j.isConfirmed(j.Server)
	return len(j.Elsewhere) > 0 || !j.lacksOwn && (hasKnownKeys || isUnconfirmedSidecar)
}

// split separates the servers of the observed store from the absent ones. It returns the observer's new backend, and
// the pools in same that remain to be merged.
func (j *judge) split(same []directory.Pool) (backend string, remaining []directory.Pool) {
	here, backend := append([]string{j.Server}, j.present...), j.Pool.Backend
	switch running := j.countActive(j.absent); {
	case len(same) > 0:
		backend, same = same[0].Backend, same[1:]
		j.moveServers(here, j.Pool.Backend, backend)
	case running > j.countActive(here), running > 0 && j.isNewcomer():
		// The absent servers are confirmed or more numerous, so they keep the name and the servers without witnesses.
		backend = j.unusedBackend(topology.Type(backend))
		j.moveServers(here, j.Pool.Backend, backend)
	case running > 0:
		j.moveServers(j.absent, backend, j.unusedBackend(topology.Type(backend)))
	}
	return backend, same
}

// mergeWith merges two pools of one store, and returns the backend that remains: the one with the lower number.
func (j *judge) mergeWith(other directory.Pool, backend string) string {
	for _, a := range j.membersOf(other.Backend) { // The next observation checks the merge.
		j.edit(a.Adapter, func(a *topology.Attachment) { a.Confirmed = false })
	}
	from := other.Backend
	if compareBackends(from, backend) < 0 {
		from, backend = backend, from
	}
	j.merge(from, topology.Attachment{Adapter: adapterOf(j.Server, other), Backend: backend})
	j.verdict.Moved = true
	return backend
}

// attract moves single servers of other shared pools to the observed one, if its store has all their witnesses. A
// confirmed server stays if the store lacks the keys of another confirmed server of its pool.
func (j *judge) attract(backend string) {
	isConfirmed := func(s Sighting) bool { return j.find(adapterOf(s.Server, s.Pool)).Confirmed }
	refuted := map[directory.Pool]bool{}
	for _, s := range j.others {
		refuted[s.Pool] = refuted[s.Pool] || !s.Holds() && isConfirmed(s)
	}
	for _, s := range j.others {
		if s.Pool.Instance != "" || !s.holdsAll() || !j.directory.IsActive(s.Server) {
			continue
		}
		stays := s.Keys < j.neededFor(s.Pool) || refuted[s.Pool] && isConfirmed(s)
		if !stays || j.backendOf(s.Source) == backend {
			j.moveServers([]string{s.Server}, s.Pool.Backend, backend)
		}
	}
}

// isNewcomer reports whether an absent server is confirmed, and the observer is not.
func (j *judge) isNewcomer() bool {
	return !j.isConfirmed(j.Server) && slices.ContainsFunc(j.absent, j.isConfirmed)
}

func (j *judge) isConfirmed(server string) bool { return j.find(adapterOf(server, j.Pool)).Confirmed }

func (j *judge) backendOf(s Source) string { return j.find(adapterOf(s.Server, s.Pool)).Backend }

func (j *judge) countActive(servers []string) (n int) {
	for _, id := range servers {
		if j.directory.IsActive(id) {
			n++
		}
	}
	return n
}

// moveServers attaches those of the servers to another shared pool that are still attached to the pool from.
func (j *judge) moveServers(servers []string, from, to string) {
	for _, id := range servers {
		j.edit(adapterOf(id, directory.Pool{Backend: from}), func(a *topology.Attachment) {
			if a.Backend == from && from != to {
				a.Backend, a.Confirmed = to, false
				j.verdict.Moved = true
			}
		})
	}
}

// judgeOtherPools handles the sightings in which at least one side is private.
func (j *judge) judgeOtherPools() {
	own := adapterOf(j.Server, j.Pool)
	for _, s := range j.others {
		if own.Shared && s.Pool.Instance == "" {
			continue
		}
		other := adapterOf(s.Server, s.Pool)
		inUse := j.directory.IsActive(s.Server) && slices.Contains(j.directory.ServerAdapters(s.Server), other)
		switch {
		case !s.Holds() && j.Certain && !j.lacksOwn:
			j.clearOverlap(own, s.Server)
			j.clearOverlap(other, j.Server)
		case !s.Holds() || s.Keys < minEvidence && (inUse || !j.haveSameLocation(own, other)):
		case inUse && s.Server == j.Server: // A server writes each chunk to all of its adapters.
		case inUse:
			j.recordOverlap(own, other)
		case j.Certain:
			j.clearOverlap(own, s.Server)
			j.followServer(own, s.Source)
		}
	}
}

func (j *judge) haveSameLocation(a, b topology.Adapter) bool {
	return j.find(a).Location != "" && j.find(a).Location == j.find(b).Location
}

func (j *judge) clearOverlap(adapter topology.Adapter, with string) {
	j.edit(adapter, func(a *topology.Attachment) {
		if a.SharesWith == with {
			a.SharesWith = ""
		}
	})
}

func (j *judge) recordOverlap(own, other topology.Adapter) {
	if j.verdict.Other == "" {
		j.verdict.Other = other.Server
	}
	if !j.Certain {
		return
	}
	for _, pair := range [][2]topology.Adapter{{own, other}, {other, own}} {
		j.edit(pair[0], func(a *topology.Attachment) {
			if a.SharesWith == "" {
				a.SharesWith = pair[1].Server
			}
		})
	}
}

// followServer moves the private keys of a server that now uses the observed shared pool. The index of a server that
// has left stays where it is, because its own disk may hold the same prompts.
func (j *judge) followServer(own topology.Adapter, s Source) {
	a := j.find(adapterOf(s.Server, j.Pool))
	if own.Shared && a.Registration != 0 && a.Backend == j.find(own).Backend {
		j.add(topology.Change{Action: topology.Convert, Attachment: a})
		j.verdict.Moved = true
	}
}

// StillValid returns an observation without the sources that have no keys, because they have moved to another pool or
// never existed.
func StillValid(d *directory.Directory, o Observation) Observation {
	exists := map[Source]bool{}
	for w := range d.Chunks().BytesByWriter() {
		exists[Source{Server: w.Server, Pool: OfWriter(w)}] = true
	}
	o.Sightings = slices.DeleteFunc(slices.Clone(o.Sightings), func(s Sighting) bool { return !exists[s.Source] })
	hasLeft := func(id string) bool {
		_, mounts := d.MountingServer(id, o.Pool)
		return !mounts
	}
	o.Elsewhere = slices.DeleteFunc(slices.Clone(o.Elsewhere), hasLeft)
	o.Alike = slices.DeleteFunc(slices.Clone(o.Alike), hasLeft)
	return o
}
