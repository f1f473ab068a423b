package ingest

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// TestRunSplitter_SplitsAtSequenceJumps tests that a message is split into runs of consecutive sequence numbers.
func TestRunSplitter_SplitsAtSequenceJumps(t *testing.T) {
	ops := func(seqs ...int64) (out []lmcache.KVOp) {
		for i, s := range seqs {
			out = append(out, lmcache.KVOp{Kind: lmcache.OpKind(i % 2), Key: lmcache.Key(100 + i), Seq: s})
		}
		return out
	}
	for _, tt := range []struct {
		name string
		ops  []lmcache.KVOp
		want []string // each run as "first+length", with "c" if it continues the message
	}{
		{"none", nil, nil},
		{"one", ops(5), []string{"5+1"}},
		{"in order", ops(0, 1, 2), []string{"0+3"}},
		{"a gap", ops(0, 1, 5, 6), []string{"0+2", "5+2c"}},
		{"a step back", ops(7, 3, 4), []string{"7+1", "3+2c"}},
		{"unnumbered", ops(0, 0, 0), []string{"0+1", "0+1c", "0+1c"}},
		{"overflow", ops(math.MaxInt64, math.MinInt64),
			[]string{"9223372036854775807+1", "-9223372036854775808+1c"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var got []string
			var c runSplitter
			err := c.split(registry.StreamRef{}, tt.ops, 1, func(o registry.Ops, _ int) error {
				s := fmt.Sprintf("%d+%d", o.First, len(o.Keys))
				if o.Continues {
					s += "c"
				}
				if !o.Numbered {
					s += "?"
				}
				got = append(got, s)
				return nil
			})
			if err != nil || !slices.Equal(got, tt.want) {
				t.Errorf("split() = %v, %v, want %v", got, err, tt.want)
			}
		})
	}
}

// TestRunSplitter_PreservesOperations tests that the runs of any message are well-formed and add up to that message.
func TestRunSplitter_PreservesOperations(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.SampledFrom([]int{1, 7, 50, maxRun - 1, maxRun, 2*maxRun + 3}).Draw(t, "operations")
		breakAt := rapid.IntRange(1, n).Draw(t, "break every")
		var in, out []lmcache.KVOp
		seq := rapid.Int64Range(0, 1<<40).Draw(t, "first")
		for i := range n {
			if i%breakAt == breakAt-1 && breakAt > n/10 {
				seq += 2
			} else {
				seq++
			}
			in = append(in, lmcache.KVOp{Kind: lmcache.OpKind(i / 3 % 2), Key: lmcache.Key(i), Seq: seq})
		}
		var c runSplitter
		err := c.split(registry.StreamRef{}, in, 1, func(o registry.Ops, evicts int) error {
			if len(o.Keys) > maxRun || len(o.Evict) != (len(o.Keys)+7)/8 || o.Continues != (len(out) > 0) {
				t.Fatalf("got %d keys, a bitmap of %d bytes and Continues = %t, want at most %d, one bit each and %t",
					len(o.Keys), len(o.Evict), o.Continues, maxRun, len(out) > 0)
			}
			for i, k := range o.Keys {
				kind := lmcache.Admit
				if o.Evict.Has(i) {
					kind = lmcache.Evict
					evicts--
				}
				out = append(out, lmcache.KVOp{Kind: kind, Key: lmcache.Key(k), Seq: o.First + int64(i)})
			}
			if evicts != 0 {
				t.Fatalf("reported evicts minus those in the bitmap = %d, want 0", evicts)
			}
			return nil
		})
		if err != nil || !slices.Equal(in, out) {
			t.Fatalf("got %d operations and error %v, want the original %d", len(out), err, len(in))
		}
	})
}
