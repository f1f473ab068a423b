package directory

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// text is the content of a chunk whose hash is one byte.
func text(hash byte, offset int64, tokens ...uint32) func(*Batch) {
	return func(b *Batch) {
		b.Runs[0].Hashes = []byte{hash}
		b.Contents = []Content{{Hash: []byte{hash}, Offset: offset, Tokens: tokens}}
	}
}

// fragments returns the chunks of two tokens that are in a prompt, as "hash@position".
func fragments(d *Directory, prompt ...uint32) string {
	var out []string
	for _, m := range (&blend.Finder{}).Find(d.Fragments(), prompt, 2, 1,
		func(*blend.Chunk) bool { return true }, nil) {
		out = append(out, fmt.Sprintf("%d@%d", m.Hash[0], m.At))
	}
	return strings.Join(out, " ")
}

// counts leaves out how large the tables are.
func counts(d *Directory) FragmentCounts {
	n := d.FragmentCounts(true)
	n.Slots = 0
	return n
}

func TestContents_WhatIsReadStays(t *testing.T) {
	d := &Directory{Blend: true}
	d.Apply(batch(1, 1, text(1, 0, 10, 11)))
	d.Apply(batch(1, 2, text(2, 2, 20, 21)))
	d.Apply(batch(1, 3, text(3, 4, 10, 11))) // the same after another beginning
	d.Apply(batch(1, 4, text(4, -1, 30, 31)))
	prompt := []uint32{20, 21, 10, 11, 30, 31, 10, 11}
	expect(t, "all", fragments(d, prompt...), "2@0 1@2 3@6")
	expect(t, "counts", counts(d), FragmentCounts{Chunks: 3, Texts: 2, Spaces: 1, Claims: 3})

	d.Turn(1)
	d.Apply(batch(1, 5, func(b *Batch) { b.Type, b.Runs[0].Hashes, b.Runs[0].Times = Access, []byte{3, 9}, 1 }))
	expect(t, "in both generations", fragments(d, prompt...), "2@0 1@2 3@6")
	expect(t, "counts of both", counts(d), FragmentCounts{Chunks: 3, Texts: 2, Spaces: 1, Claims: 3})

	state := d.Capture()
	restored := &Directory{Blend: true}
	install, err := restored.Load(state.Whole(), chunks.New(chunks.Options{}))
	if err != nil {
		t.Fatal(err)
	}
	state.Release()
	install()
	expect(t, "restored", fragments(restored, prompt...), "2@0 1@2 3@6")

	d.Turn(2)
	expect(t, "only what was read", fragments(d, prompt...), "3@2")
	if _, ok := d.Content([]byte{1}); ok {
		t.Error("a content that nobody has read for two generations is still there")
	}
	if off := (&Directory{}); off.Apply(batch(1, 1, text(1, 0, 10, 11))) != Applied || off.Fragments() != nil {
		t.Error("there is an index, although nobody wants one")
	}
}

// TestContents_BeforeTheChunkSize: texts that come before the first server has bound the chunk size are found
// afterwards.
func TestContents_BeforeTheChunkSize(t *testing.T) {
	for what, bind := range map[string]func(d *Directory){
		"register": func(d *Directory) { d.Register(Registration{ID: "a", Lease: 1}, 2) },
		"bind":     func(d *Directory) { d.Bind(2) },
		"change":   func(d *Directory) { d.ChangeChunkSize(2, false) },
	} {
		d := &Directory{Blend: true, BlendSize: 3}
		d.Apply(batch(1, 1, text(1, 0, 10, 11)))
		d.Turn(1)
		d.Apply(batch(1, 2, text(2, 2, 20, 21)))
		expect(t, what+": for another size", fragments(d, 20, 21, 10, 11), "")
		bind(d)
		expect(t, what, fragments(d, 20, 21, 10, 11), "2@0 1@2")
	}
}

func TestContents_ChunkStoredAgainReturnsToThePrefixStore(t *testing.T) {
	d := &Directory{}
	d.Apply(batch(1, 1, text(1, 0, 10, 11)))
	d.Apply(batch(1, 2, func(b *Batch) { b.Type, b.Runs[0].Hashes = Delete, []byte{1} }))
	for range 3 {
		d.Prefixes().Collect(t.Context(), d.ChunksInUse())
	}
	expect(t, "chunks after collection", d.Prefixes().Stats().Chunks, 0)

	d.Apply(batch(1, 3, func(b *Batch) { b.Runs[0].Hashes = []byte{1} }))
	tokenIDs, _ := d.Prefixes().AppendTokens(nil, []byte{1})
	expect(t, "token IDs after a report that omits them", tokenIDs, []uint32{10, 11})
}
