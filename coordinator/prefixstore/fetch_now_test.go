package prefixstore

import (
	"iter"
	"testing"
)

func TestFetchMissingDoesNotWaitForTheNextRound(t *testing.T) {
	s, peer := newStore(t, Options{}), newStore(t, Options{})
	prompt := extend(seeded(), nil, 20)
	putAll(peer, prompt)
	s.FetchMissing(t.Context()) // Serve has not provided any peers.
	wantIntact(t, s, prompt, 0)

	s.maintenance.options = ServeOptions{
		Source: fetchSource(hashesOf(prompt)),
		Peers:  func() []Peer { return peerOf(peer) },
	}
	s.FetchMissing(t.Context())
	wantIntact(t, s, prompt, len(prompt))
}

type fetchSource iter.Seq[[]byte]

func (s fetchSource) ChunksInUse() iter.Seq[[]byte]  { return iter.Seq[[]byte](s) }
func (s fetchSource) CachedChunks() iter.Seq[[]byte] { return iter.Seq[[]byte](s) }
