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

const legacyPrefix = "legacy-"

func legacyID(s chunks.Space) string {
	key := recordKey("legacy %x %x %x", s.Model, s.Salt, string(s.Tags))
	return fmt.Sprintf("%s%x", legacyPrefix, key[:8])
}

// legacyPin returns a key's legacy pin, or the zero value. The caller holds mu.
func (d *Directory) legacyPin(k chunks.Key) Pin {
	if d.pins.len() == 0 {
		return Pin{}
	}
	if p, ok := d.pins.get(pinOf(k)); ok {
		return *p
	}
	return Pin{}
}

// reduceLegacyCounts lowers the counts of a chunk's legacy pins, and reports whether any had a count.
func (d *Directory) reduceLegacyCounts(scope *PinScope, hash []byte, reduce func(count int64) int64) (changed bool) {
	if d.pins.len() == 0 {
		return false
	}
	for key := range scope.Keys(hash) {
		if p := d.legacyPin(key); p.Count > 0 {
			p.Count = reduce(p.Count)
			d.setPin(p)
			changed = true
		}
	}
	return changed
}

// endLegacyLease ends a prompt's legacy lease, and reports whether it had one. The prompt counts as leased if its last
// chunk is. Keys that other prompts' leases need keep their leases: the first sharedChunks chunks, and any key that
// expires later than the last chunk.
func (d *Directory) endLegacyLease(scope *PinScope, hashes [][]byte, sharedChunks int64) bool {
	if len(d.leases.ends) == 0 || sharedChunks >= int64(len(hashes)) {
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
			if p := d.legacyPin(key); p.Until != 0 && p.Until <= until {
				p.Lease = Lease{}
				d.setPin(p)
			}
		}
	}
	return true
}

// SharedLegacyChunks returns how many leading chunks of a prompt the legacy leases of other prompts depend on, for
// ReleaseRequest.SharedChunks. Another leased chunk depends on the prompt if its token IDs, hashed after one of the
// prompt's chunks, give its hash. next computes that hash, as tokens.Hasher.Next does. A chunk whose token IDs are not
// known is not detected.
//
// Cost: linear in the number of legacy pins, if the prompt's last chunk has a legacy lease.
func (d *Directory) SharedLegacyChunks(scope PinScope, hashes []byte, width int,
	next func(dst, parent []byte, ids []uint32) []byte) (shared int64) {
	rank := chunks.KVRank(scope.World, 0)
	last := chunks.Name{Space: scope.Space, Hash: string(hashes[len(hashes)-width:]), Rank: rank}
	if p, _ := find(d, &d.pins, last); p.Until == 0 {
		return 0
	}
	own := slices.Collect(slices.Chunk(hashes, width))
	for p := range listed(d, &d.pins).each() {
		if p.Until == 0 || p.Rank != rank || p.Space() != scope.Space {
			continue
		}
		content, known := d.Content(p.Hash)
		if !known || len(content.Tokens) == 0 {
			continue
		}
		depth := content.Offset / int64(len(content.Tokens)) // number of chunks before this one
		if depth <= shared || depth > int64(len(own)) || depth < int64(len(own)) && bytes.Equal(own[depth], p.Hash) {
			continue
		}
		if bytes.Equal(next(nil, own[depth-1], content.Tokens), p.Hash) {
			shared = depth
		}
	}
	return shared
}

// releaseLegacyGroup removes all legacy pins of the group with an ID, and reports whether there were any.
func (d *Directory) releaseLegacyGroup(id string) bool {
	if !strings.HasPrefix(id, legacyPrefix) {
		return false
	}
	var group []chunks.Key
	matches := map[chunks.Space]bool{}
	for p := range d.pins.each() {
		match, seen := matches[p.Space()]
		if !seen {
			match = legacyID(p.Space()) == id
			matches[p.Space()] = match
		}
		if match {
			group = append(group, p.Key)
		}
	}
	for _, key := range group {
		d.setPin(Pin{Key: key})
	}
	return len(group) > 0
}

// legacyGroups summarizes legacy pins by space, in the order in which the spaces were first pinned.
func legacyGroups(pins *list[chunks.Name, Pin]) []PinInfo {
	type groupChunk struct {
		group int
		hash  string
	}
	var groups []PinInfo
	groupOf := map[chunks.Space]int{}
	seen := map[groupChunk]bool{}
	for p := range pins.each() {
		i, ok := groupOf[p.Space()]
		if !ok {
			i = len(groups)
			groupOf[p.Space()] = i
			scope := PinScope{Space: p.Space()}
			groups = append(groups, PinInfo{ID: legacyID(scope.Space), Kind: PinLegacy, Scope: scope})
		}
		group := &groups[i]
		if chunk := (groupChunk{i, string(p.Hash)}); !seen[chunk] {
			seen[chunk] = true
			group.Chunks++
		}
		group.Keys++
		group.Count = max(group.Count, p.Count)
		group.Until = max(group.Until, p.Until)
		group.Renew = max(group.Renew, p.Renew)
	}
	for i := range groups {
		if groups[i].Count > 0 { // some keys never expire
			groups[i].Until, groups[i].Renew = 0, 0
		}
	}
	return groups
}
