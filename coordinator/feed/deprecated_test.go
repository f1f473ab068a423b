package feed

import (
	"slices"
	"testing"
)

func TestTexts_ReadsTheTokenStore(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	ids := prompt(1, 3)
	f.store(location{server: "a", model: "m"}, ids)
	texts, err := f.feed().Texts()
	if err != nil {
		t.Fatal(err)
	}
	texts.Read(t.Context())
	var gotIDs []uint32
	wantParent := ""
	for hash := range slices.Chunk(f.hashes(ids), 32) {
		if got, known := texts.Parent(string(hash)); !known || got != wantParent {
			t.Errorf("Parent(%x): got %x, %t; want %x", hash, got, known, wantParent)
		}
		gotIDs, wantParent = texts.Append(gotIDs, string(hash)), string(hash)
	}
	if !slices.Equal(gotIDs, ids) {
		t.Errorf("got token IDs %v, want %v", gotIDs, ids)
	}
	if _, known := texts.Parent("unknown"); known {
		t.Error("got a parent for an unknown chunk, want none")
	}
}
