package servers

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// story is texts whose chunks are called by their beginnings: "ab" goes on after "a".
type story string // what is known

func (s story) Parent(hash string) (string, bool) {
	return hash[:len(hash)-1], strings.Contains(string(s), " "+hash+" ")
}

func (story) Read(context.Context) {}

func (s story) Append(dst []uint32, hash string) []uint32 {
	return append(dst, uint32(hash[len(hash)-1]))
}

func TestPathsTo(t *testing.T) {
	for _, c := range []struct{ about, known, wanted, want string }{
		{"one path for all that is on it", " a ab abc ", "abc ab", "abc: 2 wanted"},
		{"what goes on is on the path of what is used more", " a ab ac acd ", "a acd ab",
			"acd: 2 wanted, ab: 1 wanted"},
		{"whoever has the beginning keeps it", " a ab abc abcd ", "abcd", "abcd: 1 wanted"},
		{"a beginning that is forgotten", " ab abc x ", "abc x ab", "x: 1 wanted; lost abc ab"},
		{"a text that is forgotten", " a abc ", "abc a ab", "a: 1 wanted; lost abc ab"},
		{"nothing", "", "", ""},
	} {
		var wanted []chunks.Wanted
		for _, hash := range strings.Fields(c.wanted) {
			wanted = append(wanted,
				chunks.Wanted{Family: chunks.Family{Ranks: chunks.KVRank(2, 0)}, Hash: hash, Keys: 1, Bytes: 8})
		}
		all, lost := pathsTo(wanted, story(c.known))
		var got []string
		for _, p := range all {
			got = append(got, fmt.Sprintf("%s: %d wanted", p.end.hash, p.wanted))
			if p.bytes != 8*int64(p.wanted) || p.end.world != 2 || len(p.hashes()) != len(p.end.hash) {
				t.Errorf("%s: path %+v", c.about, p)
			}
		}
		text := strings.Join(got, ", ")
		for i, w := range lost {
			if i == 0 {
				text += "; lost"
			}
			text += " " + w.Hash
		}
		if text != c.want {
			t.Errorf("%s: %s, want %s", c.about, text, c.want)
		}
	}
}
