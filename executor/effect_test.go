package executor

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// A response of 0 tokens is an error if the index lists chunks that the command should have acted on.
func TestDo_NoEffect(t *testing.T) {
	for _, tt := range []struct {
		kind       registry.CommandKind
		location   string
		wantDetail string // "" for success
	}{
		{registry.CommandClear, cpu, "pinned"},
		{registry.CommandClear, "GdsBackend", "only LocalCPUBackend and LocalDiskBackend can be cleared"},
		{registry.CommandPin, cpu, "see its log"},
		{registry.CommandMove, cpu, "see its log"},
		{registry.CommandCompress, cpu, `not "CacheGen"`},
		{registry.CommandDecompress, cpu, `not "CacheGen"`},
		{registry.CommandPin, disk, ""},
		{registry.CommandMove, disk, ""},
		{registry.CommandCompress, disk, `not "CacheGen"`},
	} {
		inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
			f.startEngine("a", replyTokens(0))
			f.startEngine("b", replyTokens(0))
			f.admit("a", 0, cpu, key1) // the prompt's first chunk
			f.admit("a", 0, disk, 99)  // another prompt
			f.admit("a", 0, "GdsBackend", 99)
			c := moveOf("a", "b", twoChunks)
			c.Kind, c.Source.Location, c.Method = tt.kind, tt.location, "CacheGen"
			if c.Kind == registry.CommandClear {
				c.Tokens = nil
			}
			if tt.wantDetail == "" {
				f.wantDone(c, 0)
			} else {
				f.wantFailure(c, registry.EventFailed, CauseNoEffect, tt.wantDetail)
			}
		})
	}
}

// Commands that have changed nothing wait for the index together, and delay no other command.
func TestDo_NoEffectLeavesQueue(t *testing.T) {
	for _, c := range []Command{
		pinOf("a", twoChunks), clearOf("a"), copyOf("a", "b", twoChunks), moveOf("a", "b", twoChunks),
		compressOf("a", twoChunks), decompressOf("a", twoChunks),
	} {
		t.Run(string(c.Kind), func(t *testing.T) {
			inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
				f.startEngine("a", replyTokens(0))
				f.startEngine("b", replyTokens(0))
				f.admit("a", 0, cpu, key1, key2)
				began := time.Now()
				var stream []Command
				for range 10 {
					stream = append(stream, f.detach(c))
				}
				f.wantDone(pinOf("a", 0), 0)
				if waited := time.Since(began); waited >= eventLag {
					t.Errorf("the next command ended after %s, want less than %s", waited, eventLag)
				}
				if f.log.Registry().HasMarks(workerRef("a", 0), registry.MarkCompressed, registry.MarkMoved) {
					t.Error("the next command saw the marks of commands that did nothing")
				}
				for _, c := range stream {
					f.wantFailure(c, registry.EventFailed, CauseNoEffect, "had no effect")
				}
			})
		})
	}
}

// Clearing an empty cache succeeds, even if the index is briefly out of step with the worker.
func TestDo_ClearOfEmptyCache(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		f.startEngine("evicted", replyTokens(0))
		f.admit("evicted", 0, cpu, key1)
		time.AfterFunc(time.Second, func() { f.evict("evicted", 0, cpu, key1) })
		f.startEngine("refilled", func(m lmcache.Message) []byte {
			f.admit("refilled", 0, cpu, key1)
			return replyTokens(0)(m)
		})
		f.wantDone(clearOf("evicted"), 0)
		f.wantDone(clearOf("refilled"), 0)
	})
}

// Workers reply 0 for a location that they do not have. That is an error if they have reported only other locations.
func TestDo_UnknownLocation(t *testing.T) {
	for _, tt := range []struct {
		name, location string
		has            []string
		reply          int64
		detail         string // "" for success
	}{
		{"misspelled", "LocalCpuBackend", []string{cpu, "LocalDiskBackend"}, 0,
			`no worker of instance "i" stores anything in location "LocalCpuBackend"; it has "LocalCPUBackend", ` +
				`"LocalDiskBackend"`},
		{"empty name", "", []string{cpu}, 0, `it has "LocalCPUBackend"`},
		{"empty location", cpu, []string{cpu}, 0, ""},
		{"backend that reports no chunks", "GdsBackend", []string{cpu}, 256, ""},
		{"new engine", "GdsBackend", nil, 0, ""},
	} {
		for _, c := range []Command{
			{Kind: registry.CommandClear},
			{Kind: registry.CommandPin, Tokens: promptOf(1)},
			{Kind: registry.CommandCompress, Method: "cachegen", Tokens: promptOf(1)},
			{Kind: registry.CommandMove, Tokens: promptOf(1), Dest: registry.Target{Instance: "to", Location: cpu}},
		} {
			t.Run(fmt.Sprint(tt.name, " ", c.Kind), func(t *testing.T) {
				f := newFixture(t, Options{})
				f.startEngine("i", replyTokens(tt.reply), replyTokens(tt.reply))
				f.startEngine("to", replyTokens(0), replyTokens(0))
				for i, l := range tt.has {
					f.admit("i", int64(i), l, 1)
					f.evict("i", int64(i), l, 1)
				}
				c.Source = registry.Target{Instance: "i", Location: tt.location}
				if tt.detail == "" {
					f.wantDone(c, tt.reply)
				} else {
					f.wantFailure(c, registry.EventFailed, CauseNoLocation, tt.detail)
				}
			})
		}
	}
}

func TestDo_NothingDone(t *testing.T) {
	for _, c := range []Command{
		clearOf("a"), pinOf("a", oneChunk), compressOf("a", oneChunk), decompressOf("a", oneChunk),
		moveOf("a", "b", 256), onDisk(clearOf("plugin-a")), clearPromptOf("plugin-a", oneChunk),
	} {
		withFleet(t, fmt.Sprint(c.Kind, " in ", c.Source.Location), func(t *testing.T, f *fleet) {
			recorded, _ := f.log.Registry().Event(f.wantDone(c, 0).ID)
			wantWarnings(t, recorded, fmt.Sprint(c.Kind, " did nothing"))
			if len(recorded.Warnings) != 1 {
				t.Errorf("got warnings %q, want only one", recorded.Warnings)
			}
		})
	}
	withFleet(t, "clear of a remote store", func(t *testing.T, f *fleet) {
		c := clearOf("a")
		c.Source.Location = remoteBackend
		f.wantFailure(c, registry.EventFailed, CauseNoEffect, "remote store")
	})
}

// A request that names its prompt differently has no tokens, which is not the engine's fault.
func TestDo_WithoutTokens(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		f.startEngine("a", replyTokens(0))
		c := compressOf("a", 0)
		for _, c.Tokens = range []*[]lmcache.Token{nil, promptOf(0)} {
			wantWarnings(t, f.wantDone(c, 0), `has no "tokens"`)
		}
	})
}
