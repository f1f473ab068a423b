package prefixstore

import (
	"context"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// A replica lacks the content of a chunk if the replica has rejected the chunk, has lost the chunk to file damage, or
// has collected the chunk before a report without token IDs was applied (see Store.Needs). The replica fetches such
// content from its peers. A request is a series of hashes, each preceded by its length. A response is the number of
// hashes that the peer has processed, followed by records (see records.go).

const (
	// MaxRequestBytes is the maximum size of a request to ServePeer. A hash takes at most 257 bytes, including its
	// length.
	MaxRequestBytes = hashesPerRequest * 257

	// hashesPerRequest is the maximum number of chunk hashes in one request to a peer.
	hashesPerRequest = 1024
	// maxMissingSample is the maximum number of incomplete chunks that the first round of Fetch requests.
	maxMissingSample = 1 << 17
	// maxEmptyResponses is the number of consecutive responses without new content after which Fetch moves on to the
	// next peer. Some servers report no token IDs, so no replica has the content of their chunks.
	maxEmptyResponses = 8
	// maxFetchRounds limits how many generations of ancestors one call of Fetch follows.
	maxFetchRounds = 1024
)

// Peer sends a request to the ServePeer method of another replica.
type Peer = func(ctx context.Context, request []byte) (response []byte, err error)

// ServePeer handles a request from the Fetch method of another replica. The response has a record for each requested
// chunk whose token IDs are stored. ServePeer stops once the records reach 256 KiB, and the response begins with the
// number of hashes processed. It returns an error if the request is malformed.
func (s *Store) ServePeer(request []byte) ([]byte, error) {
	r := codec.Reader{Data: request}
	var records, scratch []byte
	var processed uint64
	for ; r.Left() > 0 && len(records) < recordBlockBytes; processed++ {
		hash := r.Bytes(r.Count("bytes of a hash", 1))
		if r.Err != nil {
			return nil, fmt.Errorf("request for token IDs: %w", r.Err)
		}
		records = s.appendStored(records, hash, &scratch)
	}
	return append(codec.AppendUint(nil, processed), records...), nil
}

// Fetch requests missing token IDs and parents from the peers, for the chunks that inUse yields and for their
// ancestors. It works in rounds: each round queries the peers in order, and the next round requests the incomplete
// parents of the fetched chunks. Only content that matches its hash is stored.
//
// Fetch returns the number of chunks that it stored, and the last error from any peer. An error from one peer does not
// stop the requests to the others.
func (s *Store) Fetch(ctx context.Context, inUse iter.Seq[[]byte], peers []Peer) (fetched int, err error) {
	missing := s.sampleIncomplete(inUse)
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

// isComplete reports whether the store has both the token IDs and the parent of a chunk.
func (s *Store) isComplete(hash []byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	return n != nil && n.hasTokens() && n.parentKnown()
}

// sampleIncomplete returns up to maxMissingSample hashes of chunks that lack token IDs or a parent, and that are in use
// or have children. The sample and its order are random, so that chunks which no peer has cannot starve the others.
func (s *Store) sampleIncomplete(inUse iter.Seq[[]byte]) (sample [][]byte) {
	seen := 0
	add := func(hash []byte) bool {
		seen++
		if len(sample) < maxMissingSample {
			sample = append(sample, slices.Clone(hash))
		} else if i := rand.IntN(seen); i < maxMissingSample {
			sample[i] = append(sample[i][:0], hash...)
		}
		return true
	}
	for hash := range inUse {
		if !s.isComplete(hash) {
			add(hash)
		}
	}
	s.eachHash(func(n *node) bool { return n.numChildren > 0 && !(n.hasTokens() && n.parentKnown()) }, add)
	rand.Shuffle(len(sample), func(i, j int) { sample[i], sample[j] = sample[j], sample[i] })
	return sample
}

// fetchFrom requests the chunks with the given hashes from one peer, in batches, and stores those that match their
// hash. It appends the parent hashes of the stored chunks to *parents, and returns the number of stored chunks. It
// stops at the first error, or after maxEmptyResponses consecutive responses without new content.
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
			if c.ParentKnown && v.isChildOf(c.Hash, c.Parent) && s.put(c, false, applyTimeout) {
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
		empty++
		if gained > 0 {
			empty = 0
		}
	}
	return fetched, nil
}
