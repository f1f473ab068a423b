package directory

import (
	"bytes"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file connects the requests of format level 4 to legacy pins: the per-key pins and leases (see Pin) that earlier
// levels and the import of LMCache's metadata create. Their owner prompts are unknown, so they stay per key. The pins
// of one space form a group with an ID, by which they can be listed and released.

// legacyPrefix begins the ID of every group of legacy pins.
const legacyPrefix = "legacy-"

// legacyID returns the ID of the group that consists of all legacy pins in a space.
func legacyID(s chunks.Namespace) string {
	key := recordKey("legacy %x %x %x", s.Model, s.Salt, string(s.Tags))
	return fmt.Sprintf("%s%x", legacyPrefix, key[:8])
}

// reduceLegacyCounts replaces each positive count among a chunk's legacy pins, one per rank of the scope, with the
// result of reduce. It reports whether there was such a count. The caller holds d.mu.
func (d *Directory) reduceLegacyCounts(scope *PinScope, hash []byte, reduce func(count int64) int64) (changed bool) {
	if d.legacyPins.len() == 0 {
		return false
	}
	for key := range scope.Keys(hash) {
		if pin := d.legacyPin(key); pin.Count > 0 {
			pin.Count = reduce(pin.Count)
			d.setLegacyPin(pin)
			changed = true
		}
	}
	return changed
}

// endLegacyLease ends a prompt's legacy lease, and reports whether it had one. The prompt counts as leased if its last
// chunk is. Keys that other prompts' leases need keep their leases: the first sharedChunks chunks, and any key that
// expires later than the last chunk.
func (d *Directory) endLegacyLease(scope *PinScope, hashes [][]byte, sharedChunks int64) bool {
	if len(d.legacyLeases.byExpiry) == 0 || sharedChunks >= int64(len(hashes)) {
		return false
	}
	var until int64
	for key := range scope.Keys(hashes[len(hashes)-1]) {
		until = max(until, d.legacyPin(key).Until)
	}
	if until == 0 {
		return false
	}
	for _, hash := range hashes[sharedChunks:] {
		for key := range scope.Keys(hash) {
			if pin := d.legacyPin(key); pin.Until != 0 && pin.Until <= until {
				pin.Lease = Lease{}
				d.setLegacyPin(pin)
			}
		}
	}
	return true
}

// SharedLegacyChunks returns how many leading chunks of a prompt the legacy leases of other prompts depend on, for
// ReleaseRequest.SharedChunks. Another leased chunk depends on the prompt if its token IDs, hashed after one of the
// prompt's chunks, give its hash. hashAfter computes that hash, as tokens.Hasher.Next does. A chunk whose token IDs are
// not known is not detected.
//
// Cost: linear in the number of legacy pins, if the prompt's last chunk has a legacy lease.
func (d *Directory) SharedLegacyChunks(scope PinScope, hashes []byte, width int,
	hashAfter func(dst, parent []byte, ids []uint32) []byte) (shared int64) {
	rank := chunks.KVRank(scope.World, 0)
	last := chunks.Name{Namespace: scope.Namespace, Hash: string(hashes[len(hashes)-width:]), Rank: rank}
	if pin, _ := lookup(d, &d.legacyPins, last); pin.Until == 0 {
		return 0
	}
	promptHashes := slices.Collect(slices.Chunk(hashes, width))
	for pin := range captureMap(d, &d.legacyPins).each() {
		if pin.Until == 0 || pin.Rank != rank || pin.Namespace() != scope.Namespace {
			continue
		}
		chunk, known := d.ChunkTokens(pin.Hash)
		if !known || len(chunk.Tokens) == 0 {
			continue
		}
		depth := chunk.Offset / int64(len(chunk.Tokens)) // number of chunks before this one
		if depth <= shared || depth > int64(len(promptHashes)) {
			continue
		}
		if depth < int64(len(promptHashes)) && bytes.Equal(promptHashes[depth], pin.Hash) {
			continue // The chunk belongs to the prompt itself.
		}
		if bytes.Equal(hashAfter(nil, promptHashes[depth-1], chunk.Tokens), pin.Hash) {
			shared = depth
		}
	}
	return shared
}

// releaseLegacyGroup removes all legacy pins of the group with an ID, and reports whether there were any. Unless
// tenant is nil, the group must belong to that tenant.
func (d *Directory) releaseLegacyGroup(id string, tenant *string) bool {
	if !strings.HasPrefix(id, legacyPrefix) {
		return false
	}
	var group []chunks.Key
	matches := map[chunks.Namespace]bool{}
	for pin := range d.legacyPins.each() {
		match, seen := matches[pin.Namespace()]
		if !seen {
			match = legacyID(pin.Namespace()) == id && (tenant == nil || *tenant == pin.Salt)
			matches[pin.Namespace()] = match
		}
		if match {
			group = append(group, pin.Key)
		}
	}
	for _, key := range group {
		d.setLegacyPin(Pin{Key: key})
	}
	return len(group) > 0
}

// legacyGroups summarizes legacy pins by space, in the order in which the spaces were first pinned.
func legacyGroups(pins *orderedMap[chunks.Name, Pin]) []PinInfo {
	type groupChunk struct {
		group int
		hash  string
	}
	var groups []PinInfo
	groupOf := map[chunks.Namespace]int{}
	seen := map[groupChunk]bool{}
	for pin := range pins.each() {
		i, ok := groupOf[pin.Namespace()]
		if !ok {
			i = len(groups)
			groupOf[pin.Namespace()] = i
			scope := PinScope{Namespace: pin.Namespace()}
			groups = append(groups, PinInfo{ID: legacyID(scope.Namespace), Kind: PinLegacy, Scope: scope})
		}
		group := &groups[i]
		chunk := groupChunk{group: i, hash: string(pin.Hash)}
		if !seen[chunk] {
			seen[chunk] = true
			group.Chunks++
		}
		group.Keys++
		group.Count = max(group.Count, pin.Count)
		group.Until = max(group.Until, pin.Until)
		group.Renew = max(group.Renew, pin.Renew)
	}
	for i := range groups {
		if groups[i].Count > 0 { // some keys never expire
			groups[i].Until = 0
			groups[i].Renew = 0
		}
	}
	return groups
}
