package pools

import (
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/oldest"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// This file checks the pools against the contents of a directory. A failed check only ever makes kvctrl refuse.

const (
	// sampleKeys is the size of a sample, which is drawn from sampleCandidates chunks.
	sampleKeys       = 2 * diskscan.MinProof
	sampleCandidates = 256
	// maxSampledServers limits the other servers that one scan checks.
	maxSampledServers = 64
)

// Samples returns the files that a scan should look for: the most recently used ones of its own server, and of each
// server that is only believed to use the same directory. Eviction and cleanup scripts remove those last.
//
// Cost: one pass over the index.
func Samples(d *directory.Directory, own topology.Attachment) (samples []diskscan.Sample) {
	var queries []*oldest.Query
	add := func(a topology.Attachment, newest bool) {
		pool := Of(a)
		scope := oldest.Scope{
			HasPool: true, Instance: pool.Instance, Backend: pool.Backend, Writer: a.Server, NewestFirst: newest,
		}
		queries = append(queries, &oldest.Query{Scope: scope, Until: math.MaxInt64, Limit: sampleCandidates})
	}
	add(own, true)
	for _, a := range supposedUsers(d, own) {
		add(a, true)
		if !isDerived(own.Store) && Of(a) != Of(own) && a.SameStore(own) && !inUse(d, a) {
			add(a, false) // A name can be copied, so a scan checks both ends of an index before it inherits that.
		}
	}
	table := d.Chunks()
	table.ScanOldest(queries, 0, func() bool { return true })

	for _, query := range queries {
		sample := diskscan.Sample{Server: query.Writer, Oldest: !query.NewestFirst}
		candidates, _ := query.Result()
		for _, candidate := range candidates {
			entries := table.CandidateEntries(&query.Scope, candidate, 0)
			if len(entries) > 0 && isTelling(table, entries[0], sample, own.Server) {
				sample.Add(entries[0].Key)
			}
			if sample.Total == sampleKeys {
				break
			}
		}
		if sample.Total > 0 {
			samples = append(samples, sample)
		}
	}
	return samples
}

// isTelling reports whether a file would show that the sample's server uses the directory. It would not if only a scan
// has found it, or if the scanned server has written it too.
func isTelling(table *chunks.Table, entry chunks.Entry, sample diskscan.Sample, scanned string) bool {
	reportedBy := func(server string) func(chunks.Placement) bool {
		return func(p chunks.Placement) bool {
			return p.Tier == chunks.L2 && p.Instance == server && p.Incarnation != 0
		}
	}
	if !sample.Oldest && !slices.ContainsFunc(entry.Placements, reportedBy(sample.Server)) {
		return false
	}
	if sample.Server == scanned {
		return true
	}
	var all chunks.Entry
	return table.Find(entry.Key, &all) && !slices.ContainsFunc(all.Placements, reportedBy(scanned))
}

// supposedUsers returns the adapters of other servers that may use a directory, unless their IDs prove it. Those
// without an ID come first.
func supposedUsers(d *directory.Directory, own topology.Attachment) []topology.Attachment {
	hasSameID := func(a topology.Attachment) bool { return a.Store != "" && a.Store == own.Store }
	users := slices.DeleteFunc(attached(d, Of(own)), hasSameID)
	for _, a := range d.Layout().Attachments() {
		if hasSameID(a) && !isSameDirectory(a, own) && (a.SameStore(own) || Of(a) == Of(own)) {
			users = append(users, a)
		}
	}
	users = slices.DeleteFunc(users, func(a topology.Attachment) bool { return a.Server == own.Server })
	return users[:min(len(users), maxSampledServers)]
}

// Contradiction returns a server that should use a scanned directory although the directory lacks its recent files,
// or "".
func Contradiction(d *directory.Directory, own topology.Attachment, samples []diskscan.Sample) (server string) {
	newest := map[string]diskscan.Sample{}
	for _, sample := range samples {
		if !sample.Oldest {
			newest[sample.Server] = sample
		}
	}
	if newest[own.Server].IsMostlyMissing() {
		return "" // The directory has been emptied.
	}
	for _, a := range supposedUsers(d, own) {
		sample := newest[a.Server]
		lacks := sample.LacksSome()
		if a.SameStore(own) { // It takes more to outweigh an ID, because reports of deletes can be lost.
			lacks = sample.IsMostlyMissing() && sample.Total >= diskscan.MinProof
		}
		if lacks && isSupposedUser(d, a, own) {
			return a.Server
		}
	}
	return ""
}

// isSupposedUser reports whether the index treats the directory of own as that of another adapter too.
func isSupposedUser(d *directory.Directory, other, own topology.Attachment) bool {
	if Of(other) == Of(own) {
		return hasAdapter(d, other) // It may have left, if only recently.
	}
	return other.SameStore(own) && inUse(d, other)
}

// Ambiguity is a contradiction of the rules by which pools are formed: the directory of Server lacks the recent files
// of Other.
type Ambiguity struct{ Server, Other string }

// Ambiguous returns the contradiction that the latest scans of a pool have found, if it still applies.
func Ambiguous(d *directory.Directory, pool directory.Pool) (found Ambiguity, ok bool) {
	for _, a := range attached(d, pool) {
		lacks := func(b topology.Attachment) bool { return b.Server == a.Lacks && isSupposedUser(d, b, a) }
		if a.Lacks != "" && (lacks(Record(d, a.Lacks, pool)) || slices.ContainsFunc(d.Layout().Users(a), lacks)) {
			return Ambiguity{Server: a.Server, Other: a.Lacks}, true
		}
	}
	return Ambiguity{}, false
}
