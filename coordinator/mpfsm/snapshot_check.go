package mpfsm

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// HashContents implements statecheck.Hasher. It covers what Digest covers, but reads the placements themselves.
func (s *captured) HashContents(ctx context.Context) statecheck.Digest {
	digest := s.Digest()
	hash := sha256.Sum256(binary.LittleEndian.AppendUint64(digest[:], s.sumPlacements(ctx)))
	return statecheck.Digest(hash[:])
}

// sumPlacements adds up the hashes of all placements. Their order, and the numbers of their families and holders,
// differ between replicas.
func (s *captured) sumPlacements(ctx context.Context) (sum uint64) {
	const rowsPerPace = 128
	type family struct {
		hash  uint64
		width int
	}
	var families []family
	var holders []uint64
	var input []byte
	var pacer statecheck.Pacer
	quote := fixedtext.Quote
	for page := range s.Pages() {
		if ctx.Err() != nil {
			break
		}
		for _, f := range page.Families {
			input = fmt.Appendf(input[:0], "%s %s %d %d %s",
				quote(f.Model), quote(f.Salt), f.Group, f.Ranks, quote(string(f.Tags)))
			families = append(families, family{xxh3.Hash(input), f.Width})
		}
		for _, h := range page.Holders {
			input = fmt.Appendf(input[:0], "%s %d %d %s %t",
				quote(h.Instance), h.Incarnation, h.Tier, quote(h.Backend), h.Shared)
			holders = append(holders, xxh3.Hash(input))
		}
		hashes := page.Hashes
		records := page.Held
		for i, row := range page.Rows {
			if i%rowsPerPace == 0 {
				pacer.Pace()
			}
			f := families[row.Family]
			for _, record := range records[:row.Held] {
				input = append(input[:0], hashes[:f.width]...)
				for _, field := range [...]uint64{f.hash, holders[record.Holder], uint64(record.Size)} {
					input = binary.LittleEndian.AppendUint64(input, field)
				}
				sum += xxh3.Hash(binary.LittleEndian.AppendUint16(input, record.Ranks))
			}
			hashes = hashes[f.width:]
			records = records[row.Held:]
		}
	}
	return sum
}

// OmitTokenIDs implements statecheck.Redactor. It leaves out the prefix store, and replaces the token IDs in the
// replicated state with as many zeros, so that the snapshot remains valid. It copies what the live state shares.
func (s *captured) OmitTokenIDs() {
	s.prefixes = nil
	w := s.fullState()
	w.Old = withoutTokenIDs(w.Old)
	w.Young = withoutTokenIDs(w.Young)

	w.Jobs = slices.Clone(w.Jobs)
	for i := range w.Jobs {
		prompt := &w.Jobs[i].Move.Prompt
		prompt.Tokens = zeroed(prompt.Tokens)
	}

	pins := &w.PinObjects
	pins.Uploads = slices.Clone(pins.Uploads)
	pins.Objects = slices.Clone(pins.Objects)
	for i := range pins.Uploads {
		pins.Uploads[i].Data = zeroed(pins.Uploads[i].Data)
	}
	for i, object := range pins.Objects {
		if object.Source != nil {
			source := *object.Source
			source.Tokens = zeroed(source.Tokens)
			pins.Objects[i].Source = &source
		}
	}
}

func withoutTokenIDs(generation []directory.ChunkTokens) []directory.ChunkTokens {
	generation = slices.Clone(generation)
	for i := range generation {
		c := &generation[i]
		c.Tokens = zeroed(c.Tokens)
		c.Packed = zeroed(c.Packed)
	}
	return generation
}

// zeroed returns a new slice with as many zeros as s has elements, or nil if s is nil.
func zeroed[T any](s []T) []T {
	if s == nil {
		return nil
	}
	return make([]T, len(s))
}
