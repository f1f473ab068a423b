package engines

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
)

// fake is an engine that tells an index what it does, and keeps for itself what it has.
type fake struct {
	x     *index
	c     *cache
	size  int               // of its blocks
	names map[string]uint64 // of all blocks that it ever had, by the prompt up to their end
	has   [tiers]map[string]held
}

// held is a block that several requests may have computed, each for itself.
type held struct{ size, times int }

func (h held) again(size int) held {
	if h.size != size {
		return held{size, 1}
	}
	return held{size, h.times + 1}
}

func newFake(x *index, address string, size int) *fake {
	f := &fake{x: x, c: x.join(&pod{address: address}), size: size, names: map[string]uint64{}}
	for t := range f.has {
		f.has[t] = map[string]held{}
	}
	return f
}

func (f *fake) tell(events ...kvevents.Event) { f.x.apply(f.c, &kvevents.Batch{Events: events}) }

// key makes a prompt comparable.
func key(prompt []uint32) string {
	b := make([]byte, 0, 64)
	for _, t := range prompt {
		b = binary.LittleEndian.AppendUint32(b, t)
	}
	return string(b)
}

// name returns what the engine calls the block that ends a prompt.
func (f *fake) name(prompt []uint32) uint64 {
	key := key(prompt)
	if f.names[key] == 0 {
		f.names[key] = uint64(len(f.names)+1) * 1000003
	}
	return f.names[key]
}

var media = [tiers]string{"GPU", "CPU", "DISK"}

// store stores the blocks of a prompt that the GPU does not have, in one event.
func (f *fake) store(prompt []uint32) {
	begin := 0
	for begin+f.size <= len(prompt) && f.has[gpu][key(prompt[:begin+f.size])].times > 0 {
		begin += f.size
	}
	f.compute(prompt, begin)
}

// compute stores the blocks of a prompt from a place on, though they may be there: for a request that came before they
// were.
func (f *fake) compute(prompt []uint32, begin int) {
	end := len(prompt) / f.size * f.size
	if begin >= end {
		return
	}
	e := kvevents.Event{Kind: kvevents.Stored, BlockSize: f.size, Tokens: prompt[begin:end], Medium: "GPU"}
	if begin > 0 {
		e.Parent, e.HasParent = f.name(prompt[:begin]), true
	}
	for at := begin + f.size; at <= end; at += f.size {
		e.Hashes = append(e.Hashes, f.name(prompt[:at]))
		f.has[gpu][key(prompt[:at])] = f.has[gpu][key(prompt[:at])].again(f.size)
	}
	f.tell(e)
}

// move copies a block to another tier, where blocks may be larger.
func (f *fake) move(prompt []uint32, t tier, size int) {
	if key := key(prompt); f.has[gpu][key].times > 0 && len(prompt)%size == 0 {
		f.has[t][key] = f.has[t][key].again(size)
		f.tell(kvevents.Event{Kind: kvevents.Stored, BlockSize: size, Hashes: []uint64{f.name(prompt)},
			Medium: media[t]})
	}
}

func (f *fake) remove(prompt []uint32, t tier) {
	if h := f.has[t][key(prompt)]; h.times > 1 {
		f.has[t][key(prompt)] = held{h.size, h.times - 1}
	} else {
		delete(f.has[t], key(prompt))
	}
	f.tell(kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{f.name(prompt)}, Medium: media[t]})
}

// reach looks at all blocks until none continues the prompt.
func (f *fake) reach(prompt []uint32) (reach [tiers]int) {
	for t := range reach {
		for more := true; more; {
			more = false
			for _, has := range f.has[:t+1] {
				for end := 1; end <= len(prompt); end++ {
					if size := has[key(prompt[:end])].size; size > 0 && end > reach[t] && end-size <= reach[t] {
						reach[t], more = end, true
					}
				}
			}
		}
	}
	return reach
}

// TestIndexAgreesWithTheEngines lets engines with blocks of several sizes do anything at random,
// and compares every answer with what they have.
func TestIndexAgreesWithTheEngines(t *testing.T) {
	for seed := range uint64(20) {
		r := rand.New(rand.NewPCG(seed, 1))
		x := newIndex(1<<30, nil)
		fakes := []*fake{newFake(x, "a", 2), newFake(x, "b", 2), newFake(x, "c", 4), newFake(x, "d", 3)}
		prompt := func() []uint32 {
			p := make([]uint32, r.IntN(25))
			for i := range p {
				p[i] = uint32(i * r.IntN(2) * r.IntN(2)) // often the same beginning
			}
			return p
		}
		for step := range 300 {
			f, p := fakes[r.IntN(len(fakes))], prompt()
			part := p[:len(p)/f.size*f.size]
			switch r.IntN(9) {
			default:
				f.store(p)
			case 8:
				f.compute(p, 0)
			case 4:
				f.move(part, cpu, f.size*(1+r.IntN(2)))
			case 5:
				f.move(part, disk, f.size)
			case 6:
				f.remove(part, tier(r.IntN(int(tiers))))
			case 7:
				if r.IntN(10) == 0 {
					f.tell(kvevents.Event{Kind: kvevents.Cleared})
					for t := range f.has {
						clear(f.has[t])
					}
				}
			}
			s, q := new(scratch), &routers.Question{Tokens: prompt()}
			x.find(q, s)
			for _, f := range fakes {
				if want, got := f.reach(q.Tokens), s.reach[f.c.number]; got != want {
					t.Fatalf("seed %d: %s has %v of %v, not %v", seed, f.c.pod.address, want, q.Tokens, got)
				}
			}
			if step%20 == 0 {
				check(t, x)
			}
		}
		for _, f := range fakes {
			x.leave(f.c)
		}
		if len(x.blocks)+x.copies+len(x.sizes) > 0 || x.oldest.newer != &x.oldest {
			t.Fatalf("%d blocks and %d copies are left", len(x.blocks), x.copies)
		}
	}
}

// check compares what the index has noted twice.
func check(t *testing.T, x *index) {
	t.Helper()
	copies, children, sizes := 0, map[*block]int{}, map[int]int{}
	ring := 0
	for b := x.oldest.newer; b != &x.oldest; b = b.newer {
		ring++
		if x.blocks[b.block(b.size)] != b {
			t.Fatal("a block of the ring is not in the map")
		}
		if b.parent != nil {
			children[b.parent]++
		}
		sizes[b.size]++
		copies += len(b.copies)
		for _, c := range b.copies {
			if x.caches[c.cache].blocks[c.tier][c.hash] != b {
				t.Fatal("a cache does not know its copy")
			}
		}
	}
	for _, b := range x.blocks {
		if b.children != children[b] || b.children+len(b.copies) == 0 {
			t.Fatalf("%d children, not %d, and %d copies", b.children, children[b], len(b.copies))
		}
	}
	names := 0
	for _, c := range x.caches {
		if c != nil {
			for _, blocks := range c.blocks {
				names += len(blocks)
			}
		}
	}
	counted := map[int]int{}
	for _, s := range x.sizes {
		counted[s.tokens] = s.blocks
	}
	if ring != len(x.blocks) || copies != x.copies || names != copies || !maps.Equal(sizes, counted) {
		t.Fatalf("%d blocks of %d; %d copies, %d names of %d; sizes %v of %v", ring, len(x.blocks), copies, names,
			x.copies, counted, sizes)
	}
}

func sequence(first, n int) []uint32 {
	s := make([]uint32, n)
	for i := range s {
		s[i] = uint32(first + i)
	}
	return s
}

func reach(x *index, c *cache, q routers.Question) [tiers]int {
	s := new(scratch)
	x.find(&q, s)
	return s.reach[c.number]
}

func TestAdapterAndSaltAreParts(t *testing.T) {
	x := newIndex(1<<20, nil)
	f := newFake(x, "a", 4)
	tokens := sequence(1, 8)
	f.tell(kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{1}, Tokens: tokens[:4], BlockSize: 4,
		LoRA: "l", Salt: "s"},
		kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{2}, Parent: 1, HasParent: true, Tokens: tokens[4:],
			BlockSize: 4, LoRA: "l"})
	for _, c := range []struct {
		lora, salt string
		want       int
	}{{"l", "s", 8}, {"l", "", 0}, {"", "s", 0}, {"", "", 0}, {"s", "l", 0}} {
		if got := reach(x, f.c, routers.Question{Tokens: tokens, LoRA: c.lora, Salt: c.salt}); got[gpu] != c.want {
			t.Errorf("%q, %q: %v", c.lora, c.salt, got)
		}
	}
}

func TestWhatDependsOnImagesIsLeftOut(t *testing.T) {
	x := newIndex(1<<20, nil)
	f := newFake(x, "a", 2)
	tokens := sequence(1, 8)
	f.tell(kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{1, 2, 3}, Tokens: tokens[:6], BlockSize: 2, Other: 2},
		kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{4}, Parent: 3, HasParent: true, Tokens: tokens[6:],
			BlockSize: 2})
	if got := reach(x, f.c, routers.Question{Tokens: tokens}); got[gpu] != 2 {
		t.Error(got)
	}
}

// TestWindows: groups that keep only the end of each prompt say nothing about its beginning.
func TestWindows(t *testing.T) {
	x := newIndex(1<<20, nil)
	f := newFake(x, "a", 2)
	stored := kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{1, 2}, Tokens: sequence(1, 4), BlockSize: 2,
		Attention: "full_attention"}
	window := stored
	window.Group, window.Attention = 1, "sliding_window"
	f.tell(stored, window, kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{1}, Group: 1})
	if got := reach(x, f.c, routers.Question{Tokens: sequence(1, 4)}); got[gpu] != 4 {
		t.Error(got)
	}
}

// TestLayersTogether: without a block in one group of layers, those in the others are of no use.
func TestLayersTogether(t *testing.T) {
	x := newIndex(1<<20, nil)
	f := newFake(x, "a", 2)
	for _, kind := range []string{"full_attention", "mla_attention", "sink_full_attention"} {
		one := kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{1, 2}, Tokens: sequence(1, 4), BlockSize: 2,
			Attention: kind}
		other := one
		other.Group = 1
		gone := kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{2}, Group: 1}
		f.tell(one, other, one, other)
		for i, want := range []int{4, 4, 2} {
			if i > 0 {
				f.tell(gone)
			}
			if got := reach(x, f.c, routers.Question{Tokens: sequence(1, 4)}); got[gpu] != want {
				t.Errorf("%s, %d removed: %v, want %d", kind, i, got, want)
			}
		}
		x.forget(f.c)
		check(t, x)
	}
}

// TestRemoteStorage: what lies in storage that others read, too, is as near to all engines with the same model.
func TestRemoteStorage(t *testing.T) {
	x := newIndex(1<<20, nil)
	a, b, other := newFake(x, "a", 2), newFake(x, "b", 2), newFake(x, "c", 2)
	other.c.pod.model = "other"
	prompt := sequence(1, 6)
	b.store(prompt[:2])
	stored := kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{7, 8, 9}, Tokens: prompt, BlockSize: 2,
		Medium: "STORAGE", Remote: true}
	a.tell(stored)
	for _, c := range []struct {
		f    *fake
		want [tiers]int
	}{{a, [tiers]int{0, 0, 6}}, {b, [tiers]int{2, 2, 6}}, {other, [tiers]int{}}} {
		if got := reach(x, c.f.c, routers.Question{Tokens: prompt}); got != c.want {
			t.Errorf("%s has %v, want %v", c.f.c.pod.address, got, c.want)
		}
	}
	a.tell(kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{8}, Medium: "STORAGE", Remote: true})
	if got := reach(x, b.c, routers.Question{Tokens: prompt}); got[disk] != 2 {
		t.Errorf("after the storage has lost its middle: %v", got)
	}
	check(t, x)
}

// TestDoubt: after a loss, nothing is on the GPU until the engine continues a prompt.
func TestDoubt(t *testing.T) {
	x := newIndex(1<<20, nil)
	f := newFake(x, "a", 2)
	system, other := sequence(1, 8), sequence(100, 6)
	f.store(system)
	f.store(other)
	f.move(other, cpu, 2)
	x.miss(f.c)
	check(t, x)
	if got := reach(x, f.c, routers.Question{Tokens: system}); got != [tiers]int{} {
		t.Errorf("after the loss: %v", got)
	}
	question := append(slices.Clone(system), 9, 9)
	f.store(question)
	check(t, x)
	if got := reach(x, f.c, routers.Question{Tokens: question}); got[gpu] != 10 {
		t.Errorf("the engine has gone on, but has %v", got)
	}
	if got := reach(x, f.c, routers.Question{Tokens: other}); got[disk] != 0 {
		t.Errorf("of another prompt: %v", got) // only the last block is in CPU
	}
	f.remove(other, gpu)
	f.remove(question[:2], gpu)
	check(t, x)
}

// TestBound: what is told beyond the memory pushes out the oldest, ends before beginnings.
func TestBound(t *testing.T) {
	const room = 100 // blocks with one copy
	x := newIndex(room*(blockCost+copyCost), nil)
	f := newFake(x, "a", 2)
	system := sequence(1, 20)
	for i := range 200 {
		f.store(append(slices.Clone(system), sequence(1000*(i+1), 40)...))
		check(t, x)
		if x.bytes() > x.most {
			t.Fatalf("%d bytes of %d", x.bytes(), x.most)
		}
	}
	if got := reach(x, f.c, routers.Question{Tokens: system}); got[gpu] != 20 {
		t.Errorf("of the common beginning: %v", got)
	}
	if len(x.blocks) < room*9/10 || x.counts.Forgotten == 0 {
		t.Errorf("%d blocks, %d forgotten", len(x.blocks), x.counts.Forgotten)
	}
}

// TestWhoTellsOfMemory: vLLM's own offloading may have blocks as large as LMCache's chunks, but names their attention.
func TestWhoTellsOfMemory(t *testing.T) {
	x := newIndex(1<<20, nil)
	f := newFake(x, "a", 256)
	stored := kvevents.Event{Kind: kvevents.Stored, Hashes: []uint64{1}, Tokens: sequence(1, 256), BlockSize: 256,
		Medium:    "CPU",
		Attention: "full_attention"}
	if f.tell(stored); f.c.pod.publishedTiers != 0 {
		t.Errorf("with vLLM's offloading, it speaks for %b", f.c.pod.publishedTiers)
	}
	stored.Attention = ""
	if f.tell(stored); f.c.pod.publishedTiers != routers.CPU {
		t.Errorf("with LMCache's connector, it speaks for %b", f.c.pod.publishedTiers)
	}
}

// learner notes the texts of chunks; a chunk's hash is its whole prompt.
type learner struct {
	size    int
	learned []string
}

func (l *learner) ChunkSize() int { return l.size }

func (l *learner) Learn(parent string, tokens []uint32) string {
	hash := parent + fmt.Sprint(tokens)
	l.learned = append(l.learned, hash)
	return hash
}

// TestTexts: every whole chunk is told once, with the one before it, whatever the blocks are.
func TestTexts(t *testing.T) {
	prompt := sequence(1, 40)
	fork := append(slices.Clone(prompt[:20]), sequence(500, 20)...)
	for _, size := range []int{1, 2, 4, 8, 10, 16} {
		l := &learner{size: 8}
		x := newIndex(1<<20, l)
		f := newFake(x, "a", size)
		f.store(prompt[:size])
		f.store(prompt[:20])
		f.store(prompt)
		f.store(fork)
		newFake(x, "b", size).store(prompt)
		want := map[string]bool{}
		for _, p := range [][]uint32{prompt, fork} {
			hash := ""
			for end := 8; end <= len(p)/size*size; end += 8 {
				hash += fmt.Sprint(p[end-8 : end])
				want[hash] = true
			}
		}
		slices.SortFunc(l.learned, cmp.Compare)
		if !slices.Equal(l.learned, slices.Sorted(maps.Keys(want))) {
			t.Errorf("blocks of %d: %d chunks, want %d:\n%q", size, len(l.learned), len(want), l.learned)
		}
	}
}

// BenchmarkFind asks for 8 192 tokens, of which all of 100 pods have a part.
func BenchmarkFind(b *testing.B) {
	x := newIndex(1<<40, nil)
	e := &Engines{index: x, pods: map[string]*pod{}}
	name := uint64(0)
	store := func(f *fake, tokens []uint32) {
		hashes := make([]uint64, len(tokens)/16)
		for i := range hashes {
			name++
			hashes[i] = name * 0x9e3779b97f4a7c15
		}
		f.tell(kvevents.Event{Kind: kvevents.Stored, BlockSize: 16, Tokens: tokens[:16*len(hashes)], Hashes: hashes})
	}
	prompt := sequence(1, 8192)
	for i := range 100 {
		f := newFake(x, fmt.Sprint(i), 16)
		f.c.pod.streams = []*stream{{cache: f.c}}
		e.pods[fmt.Sprint(i)] = f.c.pod
		store(f, prompt[:8192*(i+1)/100])
		for j := range 20 {
			store(f, sequence(100000*i+5000*j, 4096))
		}
	}
	var into []routers.Reach
	b.ReportAllocs()
	for b.Loop() {
		into = e.Find(&routers.Question{Tokens: prompt}, into[:0])
	}
	if len(into) != 100 {
		b.Fatal(len(into))
	}
}

// BenchmarkApply applies batches of 512 blocks; the memory is that of one block with one copy.
func BenchmarkApply(b *testing.B) {
	x := newIndex(1<<40, nil)
	f := newFake(x, "a", 16)
	e := kvevents.Event{Kind: kvevents.Stored, BlockSize: 16, Tokens: make([]uint32, 8192), Hashes: make([]uint64, 512)}
	n := uint64(0)
	b.ReportAllocs()
	for b.Loop() {
		e.Tokens[0]++
		for i := range e.Hashes {
			n++
			e.Hashes[i] = n * 0x9e3779b97f4a7c15
		}
		f.tell(e)
	}
}
