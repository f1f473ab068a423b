package refmodel

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// lookup returns the instances that hold a prefix of keys, best first.
func (m *Model) lookup(keys []registry.Key) []registry.Hit {
	hits := []registry.Hit{}
	for _, inst := range m.instances {
		// Ranks that have never stored a key do not count, because some models store only on rank 0.
		ranks := slices.DeleteFunc(slices.Clone(inst.workers), func(w *Worker) bool { return !w.stores() })
		chunks := commonPrefix(ranks, keys, anyLocation)
		if len(ranks) == 0 || chunks == 0 {
			continue
		}
		hits = append(hits, registry.Hit{
			Instance:   inst.id,
			Location:   bestLocation(ranks, keys),
			Chunks:     chunks,
			InMemory:   commonPrefix(ranks, keys, registry.CPULocation),
			Lossy:      reliesOnLossyStream(ranks, keys[:chunks]),
			Suspect:    slices.ContainsFunc(ranks, func(w *Worker) bool { return w.suspect }),
			QuietSince: m.quietSince(ranks...),
		})
	}
	slices.SortStableFunc(hits, func(a, b registry.Hit) int {
		return cmp.Or(
			cmp.Compare(btoi(a.Suspect), btoi(b.Suspect)),
			cmp.Compare(b.Chunks, a.Chunks),
			cmp.Compare(btoi(a.Lossy), btoi(b.Lossy)),
			registry.CompareQuiet(a.QuietSince, b.QuietSince),
		)
	})
	return hits
}

// commonPrefix returns the number of leading keys that all the workers hold in a location.
func commonPrefix(workers []*Worker, keys []registry.Key, location string) int {
	for i, key := range keys {
		for _, w := range workers {
			if !w.holds(key, location) {
				return i
			}
		}
	}
	return len(keys)
}

// bestLocation returns the location with the longest prefix. Ties go to one that is not lossy, then to the CPU
// cache, and then to the oldest.
func bestLocation(ranks []*Worker, keys []registry.Key) (best string) {
	candidates := streamsHolding(ranks, keys[0])
	slices.SortFunc(candidates, func(a, b *Stream) int { return cmp.Compare(a.order, b.order) })
	var bestScore []int
	for _, s := range candidates {
		lossy := slices.ContainsFunc(candidates, func(c *Stream) bool { return c.location == s.location && c.Lossy })
		prefix := commonPrefix(ranks, keys, s.location)
		inMemory := s.location == registry.CPULocation && prefix > 0
		if score := []int{prefix, btoi(!lossy), btoi(inMemory)}; slices.Compare(score, bestScore) > 0 {
			best, bestScore = s.location, score
		}
	}
	return best
}

// reliesOnLossyStream reports whether some rank holds one of the keys only in lossy streams.
func reliesOnLossyStream(ranks []*Worker, keys []registry.Key) bool {
	for _, w := range ranks {
		for _, key := range keys {
			if !slices.ContainsFunc(w.streams, func(s *Stream) bool { return s.keys[key] && !s.Lossy }) {
				return true
			}
		}
	}
	return false
}

func streamsHolding(workers []*Worker, key registry.Key) (streams []*Stream) {
	for _, w := range workers {
		for _, s := range w.streams {
			if s.keys[key] {
				streams = append(streams, s)
			}
		}
	}
	return streams
}

// quietSince returns when any of the workers was last seen, or 0 if that was recently.
func (m *Model) quietSince(workers ...*Worker) (lastSeen registry.Micros) {
	for _, w := range workers {
		lastSeen = max(lastSeen, w.lastSeen)
	}
	if m.now-lastSeen <= quietAfter {
		return 0
	}
	return lastSeen
}

// p2pLookup returns the best peer from which the requester can fetch a prefix of keys.
func (m *Model) p2pLookup(requester registry.WorkerRef, keys []registry.Key) (best registry.P2PHit, found bool) {
	var bestScore []int
	for _, w := range m.workers() {
		if w.ref.Instance == requester.Instance || w.peerURL == nil || *w.peerURL == "" || w.suspect {
			continue
		}
		for _, s := range w.streams {
			chunks := commonPrefix([]*Worker{w}, keys, s.location)
			score := []int{ // in order of importance
				btoi(w.ref.Worker == requester.Worker),
				btoi(s.location == registry.CPULocation),
				btoi(m.quietSince(w) == 0),
				btoi(!s.Lossy),
				chunks,
			}
			if chunks > 0 && slices.Compare(score, bestScore) > 0 {
				bestScore = score
				best = registry.P2PHit{
					Instance: w.ref.Instance, Location: s.location, Chunks: chunks, PeerInitURL: *w.peerURL,
				}
			}
		}
	}
	return best, bestScore != nil
}

func btoi(b bool) int {
	if b {
		return 1
	}
	return 0
}
