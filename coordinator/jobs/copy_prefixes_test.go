package jobs

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// letterTexts lists the known chunks, separated by spaces. A chunk's hash is its whole prefix, so "ab"
// follows "a".
type letterTexts string

func (s letterTexts) Parent(hash string) (string, bool) {
	return hash[:len(hash)-1], strings.Contains(string(s), " "+hash+" ")
}

func (letterTexts) Append(dst []uint32, hash string) []uint32 {
	return append(dst, uint32(hash[len(hash)-1]))
}

func TestGroupIntoPrefixes_PutsEveryChunkIntoOnePrefix(t *testing.T) {
	for _, c := range []struct {
		name   string
		known  string // see letterTexts
		wanted string // the chunks to copy, in order
		want   string // each prefix with its number of wanted chunks, followed by the orphans
	}{
		{name: "chunks of one prompt", known: " a ab abc ", wanted: "abc ab", want: "abc: 2 wanted"},
		{name: "a shared ancestor", known: " a ab ac acd ", wanted: "a acd ab", want: "acd: 2 wanted, ab: 1 wanted"},
		{name: "ancestors that are not wanted", known: " a ab abc abcd ", wanted: "abcd", want: "abcd: 1 wanted"},
		{
			name: "an unknown first chunk", known: " ab abc x ", wanted: "abc x ab",
			want: "x: 1 wanted, orphan abc, orphan ab",
		},
		{
			name: "an unknown middle chunk", known: " a abc ", wanted: "abc a ab",
			want: "a: 1 wanted, orphan abc, orphan ab",
		},
		{name: "nothing"},
	} {
		const bothRanks = 0b11 // Each chunk has two ranks of 4 bytes.
		var wanted []*wantedChunk
		for hash := range strings.FieldsSeq(c.wanted) {
			family := chunks.Family{Ranks: chunks.KVRank(2, 0)}
			candidate := chunks.Candidate{Family: family, Hash: hash, Ranks: bothRanks, BytesPerRank: 4}
			wanted = append(wanted, &wantedChunk{Candidate: candidate})
		}
		prefixes, orphans := groupIntoPrefixes(wanted, letterTexts(c.known))
		var got []string
		for _, p := range prefixes {
			got = append(got, fmt.Sprintf("%s: %d wanted", p.last.hash, p.wantedHashes))
			if p.bytesPerChunk() != 8 || p.last.worldSize != 2 {
				t.Errorf("%s: got %d bytes per chunk and world size %d, want 8 and 2",
					c.name, p.bytesPerChunk(), p.last.worldSize)
			}
		}
		for _, w := range orphans {
			got = append(got, "orphan "+w.Hash)
		}
		if text := strings.Join(got, ", "); text != c.want {
			t.Errorf("%s: got %q, want %q", c.name, text, c.want)
		}
	}
}
