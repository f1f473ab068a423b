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
	for _, c := range []struct{ name, known, wanted, want string }{
		{"chunks of one prompt", " a ab abc ", "abc ab", "abc: 2 wanted"},
		{"a shared ancestor", " a ab ac acd ", "a acd ab", "acd: 2 wanted, ab: 1 wanted"},
		{"ancestors that are not wanted", " a ab abc abcd ", "abcd", "abcd: 1 wanted"},
		{"an unknown first chunk", " ab abc x ", "abc x ab", "x: 1 wanted, orphan abc, orphan ab"},
		{"an unknown middle chunk", " a abc ", "abc a ab", "a: 1 wanted, orphan abc, orphan ab"},
		{"nothing", "", "", ""},
	} {
		var wanted []*wantedChunk
		for _, hash := range strings.Fields(c.wanted) {
			family := chunks.Family{Ranks: chunks.KVRank(2, 0)}
			wanted = append(wanted,
				&wantedChunk{Candidate: chunks.Candidate{Family: family, Hash: hash, Ranks: 3, BytesPerRank: 4}})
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
