package executor

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

func compressOf(instance string, tokens int) Command {
	return Command{Kind: registry.CommandCompress, Source: cpuOf(instance), Method: "cachegen",
		Tokens: promptOf(tokens)}
}

func decompressOf(instance string, tokens int) Command {
	c := compressOf(instance, tokens)
	c.Kind = registry.CommandDecompress
	return c
}

// wantProtected checks whether the first two chunks on engine a are withheld from peers and moves.
func (f *fleet) wantProtected(want bool) {
	f.t.Helper()
	f.settle()
	if _, offered := f.log.Registry().P2PLookup(workerRef("c", 0), []registry.Key{key1, key2}); offered == want {
		f.t.Errorf("got offered to a peer = %t, want %t", offered, !want)
	}
	_, err := f.do(moveOf("a", "b", 256))
	refusal, ok := errors.AsType[*PlanError](err)
	if isRefused := ok && refusal.Code == "compressed"; want && !isRefused {
		f.t.Errorf("move: got error %v, want a refusal", err)
	} else if !want && err != nil {
		f.t.Errorf("move: got error %v, want none", err)
	}
}

func TestCompress_ProtectsChunks(t *testing.T) {
	for _, tt := range []struct {
		name string
		then func(f *fleet)
		want bool
	}{
		{"at once", func(*fleet) {}, true},
		{"failed second compression", func(f *fleet) {
			f.wantFailure(compressOf("a", twoChunks), registry.EventFailed, CauseWorkerError, "compressed yet")
		}, true},
		{"decompressed", func(f *fleet) { f.wantDone(decompressOf("a", twoChunks), twoChunks) }, false},
		{"partly decompressed", func(f *fleet) { f.wantDone(decompressOf("a", oneChunk), oneChunk) }, true},
		{"decompressed and compressed again", func(f *fleet) {
			f.wantDone(decompressOf("a", twoChunks), twoChunks)
			f.wantDone(compressOf("a", twoChunks), twoChunks)
		}, true},
		{"evicted and stored again", func(f *fleet) {
			f.locked(func() { f.engines["a"].remove(cpu, key1, key2) })
			f.store("a", cpu, key1, key2, key3)
		}, false},
		{"first chunk evicted and stored again", func(f *fleet) {
			f.locked(func() { f.engines["a"].remove(cpu, key1) })
			f.store("a", cpu, key1)
		}, true},
		{"cleared and stored again", func(f *fleet) {
			f.wantDone(clearOf("a"), twoChunks)
			f.store("a", cpu, key1, key2)
		}, false},
		{"restarted", func(f *fleet) {
			f.settle()
			f.locked(f.engines["a"].restart)
			f.store("a", cpu, key1, key2)
		}, false},
	} {
		withFleet(t, tt.name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, key1, key2)
			wantWarnings(t, f.wantDone(compressOf("a", threeChunks), twoChunks), "decompress")
			tt.then(f)
			f.wantProtected(tt.want)

			f.store("a", cpu, otherKey1)
			other := moveOf("a", "b", oneChunk)
			(*other.Tokens)[0] = lmcache.TokensOf(100)[0]
			f.wantDone(other, oneChunk)
		})
	}
}

// The late evictions of an earlier command do not end the marks of a compression.
func TestCompress_AfterUnreportedEvictions(t *testing.T) {
	withFleet(t, "clear", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.timing = lateEvents{of: "a", by: 2 * eventLag}
		f.wantDone(clearOf("a"), twoChunks)
		f.locked(func() { f.engines["a"].serve([]registry.Key{key1, key2}) })
		f.wantDone(compressOf("a", twoChunks), twoChunks)
		time.Sleep(3 * eventLag)
		f.wantProtected(true)
	})
}

func TestCompress_Uncertain(t *testing.T) {
	withFleet(t, "timeout", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.engines["a"].silent = true
		ev := f.wantFailure(compressOf("a", threeChunks), registry.EventTimedOut, CauseTimeout, "")
		wantWarnings(t, ev, "decompress")
		f.engines["a"].silent = false
		f.wantProtected(true)
		f.wantDone(decompressOf("a", threeChunks), twoChunks)
		f.wantProtected(false)
	})
	withFleet(t, "failover", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.engines["a"].silent = true
		c := f.detach(compressOf("a", twoChunks))
		f.settle()
		f.log.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: 2, Node: "n2", At: 1}))
		f.stepDown()
		f.lead(3)
		wantWarnings(t, f.wantFailure(c, registry.EventInterrupted, CauseInterrupted, ""), "decompress")
		f.wantProtected(true)
	})
	withFleet(t, "prompt is not indexed", func(t *testing.T, f *fleet) {
		f.locked(func() { f.engines["a"].put(cpu, chunk{}, key1) })
		wantWarnings(t, f.wantDone(compressOf("a", twoChunks), oneChunk), "not in the index")
		f.wantProtected(true)
		f.wantDone(decompressOf("a", twoChunks), oneChunk)
		f.wantProtected(false)
	})
	withFleet(t, "prompt is not indexed, and a pin keeps it through a clear", func(t *testing.T, f *fleet) {
		f.store("a", cpu, otherKey1)
		f.locked(func() { f.engines["a"].put(cpu, chunk{}, key1) })
		wantWarnings(t, f.wantDone(compressOf("a", twoChunks), oneChunk), "not in the index")
		pins := map[string]time.Time{"prompt": time.Now().Add(time.Hour)}
		f.locked(func() { f.engines["a"].chunks[cpu][key1].pins = pins })
		f.wantDone(clearOf("a"), oneChunk)
		f.wantProtected(true)
	})
	withFleet(t, "prompt is not cached", func(t *testing.T, f *fleet) {
		f.wantDone(compressOf("a", twoChunks), 0)
		f.store("a", cpu, key1, key2)
		f.wantProtected(false)
	})
	withFleet(t, "move is queued behind it", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.locked(func() { f.engines["a"].pause(false) })
		f.detach(pinOf("a", twoChunks))
		f.detach(compressOf("a", twoChunks))
		time.AfterFunc(time.Second, func() { f.locked(f.engines["a"].resume) })
		f.wantFailure(moveOf("a", "b", twoChunks), registry.EventFailed, CauseCompressed, "decompress")
	})
	withFleet(t, "compressed on the destination", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.store("b", cpu, key1)
		f.wantDone(compressOf("b", oneChunk), oneChunk)
		if _, err := f.do(moveOf("a", "b", twoChunks)); !isA[*PlanError](err) {
			t.Errorf("got error %v, want a refusal", err)
		}
	})
}

// An index that has lost events does not show that a clear has removed the compressed chunks.
func TestCompress_ClearAfterLostEvents(t *testing.T) {
	for name, indexed := range map[string]registry.Key{"indexed prompt": 4, "unindexed prompt": 104} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.startEngine("lossy", replyTokens(oneChunk))
			f.admit("lossy", 0, cpu, indexed)
			f.wantDone(compressOf("lossy", oneChunk), oneChunk)
			f.evict("lossy", 0, cpu, indexed)
			f.loseEvent("lossy") // the admission of the compressed chunk
			f.wantDone(clearOf("lossy"), oneChunk)
			if _, err := f.do(moveOf("lossy", "b", oneChunk)); !isA[*PlanError](err) {
				t.Errorf("got error %v, want a refusal", err)
			}
		})
	}
}

func TestDecompress_StopsAtMissingChunk(t *testing.T) {
	for name, isIndexed := range map[string]bool{"indexed prompt": true, "unindexed prompt": false} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.locked(func() { f.engines["a"].put(cpu, chunk{}, key1, key2, key3) })
			if isIndexed {
				f.settle()
			}
			f.wantDone(compressOf("a", 512), threeChunks)
			f.locked(func() { f.engines["a"].remove(cpu, key2) })
			wantWarnings(t, f.wantDone(decompressOf("a", 512), oneChunk), "may still be compressed")
			f.store("a", cpu, key2)
			if _, err := f.do(moveOf("a", "b", 512)); !isA[*PlanError](err) {
				t.Errorf("got error %v, want a refusal", err)
			}
		})
	}
}

// With an MLA model, only rank 0 has chunks, but an unknown outcome marks them on all ranks.
func TestDecompress_UnmarksRankWithoutChunks(t *testing.T) {
	withFleet(t, "after a timeout", func(t *testing.T, f *fleet) {
		f.startEngine("mla", replyTokens(oneChunk), func(m lmcache.Message) []byte {
			if _, isCompress := m.(*lmcache.CompressWorkerMsg); isCompress {
				return nil
			}
			return replyTokens(0)(m)
		})
		f.admit("mla", 0, cpu, key1)
		f.wantFailure(compressOf("mla", oneChunk), registry.EventPartial, CausePartial, "")
		f.wantDone(decompressOf("mla", oneChunk), oneChunk)
		if got := f.log.Registry().Marks(workerRef("mla", 1)); len(got) != 0 {
			t.Errorf("got marks %+v, want none", got)
		}
	})
}

func TestCompress_Plugin(t *testing.T) {
	withFleet(t, "a copy from disk replaces compressed chunks", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1)
		f.store("plugin-b", cpu, key1)
		f.wantDone(compressOf("plugin-b", oneChunk), oneChunk)
		f.wantDone(copyFromDisk("a", "plugin-b", oneChunk), oneChunk)
		f.engines["a"].wantRequests(t, 1)
	})
	withFleet(t, "has no cost but the loss", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.store("plugin-b", cpu, key1)
		for _, c := range []Command{
			compressOf("plugin-a", oneChunk), decompressOf("plugin-a", oneChunk),
			compressOf("plugin-b", oneChunk), moveOf("plugin-a", "plugin-b", oneChunk),
		} {
			warnings := f.wantDone(c, oneChunk).Warnings
			isOnlyLossy := len(warnings) == 1 && strings.Contains(warnings[0], "lossy")
			if len(warnings) > 0 && !isOnlyLossy {
				t.Errorf("%s: got warnings %q, want at most that compression is lossy", c.Kind, warnings)
			}
		}
	})
}
