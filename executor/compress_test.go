package executor

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

func compressOf(instance string, tokens int) Command {
	return Command{Kind: registry.CommandCompress, Source: cpuOf(instance), Method: "cachegen", Tokens: prompt(tokens)}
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
	if _, offered := f.log.Registry().P2PLookup(workerRef("c", 0), []registry.Key{4, 8}); offered == want {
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
			f.wantFailure(compressOf("a", 8), registry.EventFailed, CauseWorkerError, "compressed yet")
		}, true},
		{"decompressed", func(f *fleet) { f.wantDone(decompressOf("a", 8), 8) }, false},
		{"partly decompressed", func(f *fleet) { f.wantDone(decompressOf("a", 4), 4) }, true},
		{"decompressed and compressed again", func(f *fleet) {
			f.wantDone(decompressOf("a", 8), 8)
			f.wantDone(compressOf("a", 8), 8)
		}, true},
		{"evicted and stored again", func(f *fleet) {
			f.locked(func() { f.engines["a"].remove(cpu, 4, 8) })
			f.store("a", cpu, 4, 8, 12)
		}, false},
		{"first chunk evicted and stored again", func(f *fleet) {
			f.locked(func() { f.engines["a"].remove(cpu, 4) })
			f.store("a", cpu, 4)
		}, true},
		{"cleared and stored again", func(f *fleet) {
			f.wantDone(clearOf("a"), 8)
			f.store("a", cpu, 4, 8)
		}, false},
		{"restarted", func(f *fleet) {
			f.settle()
			f.locked(f.engines["a"].restart)
			f.store("a", cpu, 4, 8)
		}, false},
	} {
		withFleet(t, tt.name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, 4, 8)
			wantWarnings(t, f.wantDone(compressOf("a", 12), 8), "decompress")
			tt.then(f)
			f.wantProtected(tt.want)

			f.store("a", cpu, 104)
			other := moveOf("a", "b", 4)
			(*other.Tokens)[0] = lmcache.TokensOf(100)[0]
			f.wantDone(other, 4)
		})
	}
}

// The late evictions of an earlier command do not end the marks of a compression.
func TestCompress_AfterUnreportedEvictions(t *testing.T) {
	withFleet(t, "clear", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.timing = lateEvents{of: "a", by: 2 * eventLag}
		f.wantDone(clearOf("a"), 8)
		f.locked(func() { f.engines["a"].serve([]registry.Key{4, 8}) })
		f.wantDone(compressOf("a", 8), 8)
		time.Sleep(3 * eventLag)
		f.wantProtected(true)
	})
}

func TestCompress_Uncertain(t *testing.T) {
	withFleet(t, "timeout", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.engines["a"].silent = true
		wantWarnings(t, f.wantFailure(compressOf("a", 12), registry.EventTimedOut, CauseTimeout, ""), "decompress")
		f.engines["a"].silent = false
		f.wantProtected(true)
		f.wantDone(decompressOf("a", 12), 8)
		f.wantProtected(false)
	})
	withFleet(t, "failover", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.engines["a"].silent = true
		c := f.detach(compressOf("a", 8))
		f.settle()
		f.log.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: 2, Node: "n2", At: 1}))
		f.stepDown()
		f.lead(3)
		wantWarnings(t, f.wantFailure(c, registry.EventInterrupted, CauseInterrupted, ""), "decompress")
		f.wantProtected(true)
	})
	withFleet(t, "prompt is not indexed", func(t *testing.T, f *fleet) {
		f.locked(func() { f.engines["a"].put(cpu, chunk{}, 4) })
		wantWarnings(t, f.wantDone(compressOf("a", 8), 4), "not in the index")
		f.wantProtected(true)
		f.wantDone(decompressOf("a", 8), 4)
		f.wantProtected(false)
	})
	withFleet(t, "prompt is not indexed, and a pin keeps it through a clear", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 104)
		f.locked(func() { f.engines["a"].put(cpu, chunk{pinnedUntil: time.Now().Add(time.Hour)}, 4) })
		wantWarnings(t, f.wantDone(compressOf("a", 8), 4), "not in the index")
		f.wantDone(clearOf("a"), 4)
		f.wantProtected(true)
	})
	withFleet(t, "prompt is not cached", func(t *testing.T, f *fleet) {
		f.wantDone(compressOf("a", 8), 0)
		f.store("a", cpu, 4, 8)
		f.wantProtected(false)
	})
	withFleet(t, "move is queued behind it", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.locked(func() { f.engines["a"].pause(false) })
		f.detach(pinOf("a", 4))
		f.detach(compressOf("a", 8))
		time.AfterFunc(time.Second, func() { f.locked(f.engines["a"].resume) })
		f.wantFailure(moveOf("a", "b", 8), registry.EventFailed, CauseCompressed, "decompress")
	})
	withFleet(t, "compressed on the destination", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.store("b", cpu, 4)
		f.wantDone(compressOf("b", 4), 4)
		if _, err := f.do(moveOf("a", "b", 8)); !isA[*PlanError](err) {
			t.Errorf("got error %v, want a refusal", err)
		}
	})
}

// An index that has lost events does not show that a clear has removed the compressed chunks.
func TestCompress_ClearAfterLostEvents(t *testing.T) {
	for name, indexed := range map[string]registry.Key{"indexed prompt": 4, "unindexed prompt": 104} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.startEngine("lossy", replyTokens(4))
			f.admit("lossy", 0, cpu, indexed)
			f.wantDone(compressOf("lossy", 4), 4)
			f.evict("lossy", 0, cpu, indexed)
			f.loseEvent("lossy") // the admission of the compressed chunk
			f.wantDone(clearOf("lossy"), 4)
			if _, err := f.do(moveOf("lossy", "b", 4)); !isA[*PlanError](err) {
				t.Errorf("got error %v, want a refusal", err)
			}
		})
	}
}

func TestDecompress_StopsAtMissingChunk(t *testing.T) {
	for name, isIndexed := range map[string]bool{"indexed prompt": true, "unindexed prompt": false} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.locked(func() { f.engines["a"].put(cpu, chunk{}, 4, 8, 12) })
			if isIndexed {
				f.settle()
			}
			f.wantDone(compressOf("a", 512), 12)
			f.locked(func() { f.engines["a"].remove(cpu, 8) })
			wantWarnings(t, f.wantDone(decompressOf("a", 512), 4), "may still be compressed")
			f.store("a", cpu, 8)
			if _, err := f.do(moveOf("a", "b", 512)); !isA[*PlanError](err) {
				t.Errorf("got error %v, want a refusal", err)
			}
		})
	}
}

// With an MLA model, only rank 0 has chunks, but an unknown outcome marks them on all ranks.
func TestDecompress_UnmarksRankWithoutChunks(t *testing.T) {
	withFleet(t, "after a timeout", func(t *testing.T, f *fleet) {
		f.startEngine("mla", replyTokens(4), func(m lmcache.Message) []byte {
			if _, isCompress := m.(*lmcache.CompressWorkerMsg); isCompress {
				return nil
			}
			return replyTokens(0)(m)
		})
		f.admit("mla", 0, cpu, 4)
		f.wantFailure(compressOf("mla", 4), registry.EventPartial, CausePartial, "")
		f.wantDone(decompressOf("mla", 4), 4)
		if got := f.log.Registry().Marks(workerRef("mla", 1)); len(got) != 0 {
			t.Errorf("got marks %+v, want none", got)
		}
	})
}

func TestCompress_Plugin(t *testing.T) {
	withFleet(t, "a copy from disk replaces compressed chunks", func(t *testing.T, f *fleet) {
		f.store("a", disk, 4)
		f.store("plugin-b", cpu, 4)
		f.wantDone(compressOf("plugin-b", 4), 4)
		f.wantDone(copyFromDisk("a", "plugin-b", 4), 4)
		f.engines["a"].wantRequests(t, 1)
	})
	withFleet(t, "has no cost but the loss", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, 4)
		f.store("plugin-b", cpu, 4)
		for _, c := range []Command{
			compressOf("plugin-a", 4), decompressOf("plugin-a", 4),
			compressOf("plugin-b", 4), moveOf("plugin-a", "plugin-b", 4),
		} {
			warnings := f.wantDone(c, 4).Warnings
			isOnlyLossy := len(warnings) == 1 && strings.Contains(warnings[0], "lossy")
			if len(warnings) > 0 && !isOnlyLossy {
				t.Errorf("%s: got warnings %q, want at most that compression is lossy", c.Kind, warnings)
			}
		}
	})
}
