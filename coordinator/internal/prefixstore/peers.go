package prefixstore

import (
	"context"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// A replica lacks content that it has rejected, lost to damage, or collected earlier than the replica that took a
// report. It fetches that content from its peers. A request is a series of hashes, each preceded by its length. A
// response is the number of hashes that the peer has processed, followed by records.

const (
	// MaxRequestBytes limits a request to a peer.
	MaxRequestBytes = hashesPerRequest * 257

	hashesPerRequest = 1024
	// maxMissing limits the chunks that one round of Fetch asks for.
	maxMissing = 1 << 17
	// maxEmptyResponses is after how many useless responses in a row Fetch gives up on a peer. Some servers report no
	// token IDs, so no replica has those.
	maxEmptyResponses = 8
	// maxFetchRounds limits how many generations of ancestors one call of Fetch follows.
	maxFetchRounds = 1024
)

// Peer sends a request to the ServePeer method of another replica.
type Peer = func(ctx context.Context, request []byte) (response []byte, err error)

// ServePeer responds to the request of another replica.
func (s *Store) ServePeer(request []byte) ([]byte, error) {
	r := codec.Reader{Data: request}
	var records, scratch []byte
	var processed uint64
	for ; r.Left() > 0 && len(records) < recordsPerBlock; processed++ {
		hash := r.Bytes(r.Count("bytes of a hash", 1))
		if r.Err != nil {
			return nil, fmt.Errorf("request for token IDs: %w", r.Err)
		}
		records = s.appendStored(records, hash, &scratch)
	}
	return append(codec.AppendUint(nil, processed), records...), nil
}

// Fetch asks the peers for the token IDs and parents that the chunks in use and their ancestors lack. It accepts only
// content that matches its hash. It returns the number of chunks that it gained, and the last error of a peer.
func (s *Store) Fetch(ctx context.Context, inUse iter.Seq[[]byte], peers []Peer) (fetched int, err error) {
	missing := s.missing(inUse)
	for round := 0; len(missing) > 0 && round < maxFetchRounds; round++ {
		var parents [][]byte
		for _, peer := range peers {
			missing = slices.DeleteFunc(missing, s.isComplete)
			gained, peerErr := s.fetchFrom(ctx, peer, missing, &parents)
			fetched += gained
			if peerErr != nil {
				err = peerErr
			}
		}
		missing = slices.DeleteFunc(parents, s.isComplete)
	}
	return fetched, err
}

func (s *Store) isComplete(hash []byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	return n != nil && n.hasTokens() && n.parentKnown()
}

// missing returns a random sample of the incomplete chunks, so that chunks which no peer has cannot hide the others.
func (s *Store) missing(inUse iter.Seq[[]byte]) (sample [][]byte) {
	seen := 0
	add := func(hash []byte) bool {
		seen++
		if len(sample) < maxMissing {
			sample = append(sample, slices.Clone(hash))
		} else if i := rand.IntN(seen); i < maxMissing {
			sample[i] = append(sample[i][:0], hash...)
		}
		return true
	}
	for hash := range inUse {
		if !s.isComplete(hash) {
			add(hash)
		}
	}
	s.eachHash(func(n *node) bool { return n.children > 0 && !(n.hasTokens() && n.parentKnown()) }, add)
	rand.Shuffle(len(sample), func(i, j int) { sample[i], sample[j] = sample[j], sample[i] })
	return sample
}

// fetchFrom asks one peer for chunks, and appends the parents of the chunks that it gained.
func (s *Store) fetchFrom(ctx context.Context, peer Peer, hashes [][]byte, parents *[][]byte) (fetched int, err error) {
	v := s.newVerifier()
	for empty := 0; len(hashes) > 0 && empty < maxEmptyResponses; {
		asked := hashes[:min(len(hashes), hashesPerRequest)]
		var request []byte
		for _, hash := range asked {
			request = appendBytes(request, hash)
		}
		response, err := peer(ctx, request)
		if err != nil {
			return fetched, err
		}
		r := codec.Reader{Data: response}
		processed := r.Uint()
		if r.Err != nil || processed == 0 || processed > uint64(len(asked)) {
			return fetched, fmt.Errorf("malformed response: %d of %d hashes processed", processed, len(asked))
		}
		hashes = hashes[processed:]

		gained := 0
		err = readRecords(response[r.Off:], func(c *Chunk) {
			v.tokens = c.appendTokens(v.tokens[:0])
			if c.ParentKnown && v.follows(c.Hash, c.Parent) && s.put(c, false, applyTimeout) {
				gained++
				if len(c.Parent) > 0 {
					*parents = append(*parents, slices.Clone(c.Parent))
				}
			}
		})
		s.mu.Lock()
		s.counters.fetched += uint64(gained)
		s.mu.Unlock()
		fetched += gained
		if err != nil {
			return fetched, fmt.Errorf("malformed response: %w", err)
		}
		if empty++; gained > 0 {
			empty = 0
		}
	}
	return fetched, nil
}
