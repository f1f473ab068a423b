package feed

import (
	"context"
	"errors"
	"hash/maphash"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/routers"
)

var _ routers.Source = (*Feed)(nil)

// ErrFollowed is returned when somebody follows already.
var ErrFollowed = errors.New("the coordinator plane already has a follower")

// Follow is part of routers.Source. One can follow at a time.
//
// A change of the state is only a reason to look again. So it does not matter how many there were,
// and whoever is slow misses nothing but what was in between.
//
// Errors: ErrFollowed.
func (f *Feed) Follow(ctx context.Context, tell func([]routers.Chunk)) error {
	w := chunks.NewWatch()
	if !f.directory.Watch(w) {
		return ErrFollowed
	}
	defer f.directory.Unwatch()
	texts, err := f.Texts()
	if err != nil {
		return err
	}
	l := &follower{
		directory: f.directory, watch: w, texts: texts, tell: tell, ctx: ctx,
		spaces: map[chunks.Space]*space{}, holders: holders{seed: maphash.MakeSeed()},
	}
	for ctx.Err() == nil {
		if wait := l.look(); wait > 0 {
			if !pause.For(ctx, wait) {
				break
			}
			continue
		}
		select {
		case <-ctx.Done():
		case <-w.Changed():
		}
	}
	return nil
}

// follower is one that has heard something.
type follower struct {
	directory *directory.Directory
	watch     *chunks.Watch
	texts     *Texts
	tell      func([]routers.Chunk)
	ctx       context.Context // of the Follow that has it

	// Everything was looked at when these were so.
	table   *chunks.Table
	dimmed  uint64
	members *directory.Members

	all    bool          // everything has to be looked at
	next   time.Time     // not before then
	waited time.Duration // for tell, in the last one

	spaces  map[chunks.Space]*space
	busy    []*space // that have texts to be looked at
	touched chunks.Touched
	placed  []*text
	hashes  []byte
	found   [][][]chunks.Whole // by kind of engine and chunk
	holders holders
	out     []routers.Chunk
}

// space is the chunks of one model and tenant, with equal tags.
type space struct {
	chunks.Space
	model   string          // as routers know it
	engines [][]chunks.Part // the kinds of them that use the model
	paths   paths           // nil if none of them has several groups of layers
	texts   []queued        // to be looked at
}

// rest is how many times as long as a look at everything takes the next one has to wait.
const rest = 4

// look tells what has changed. If it returns a time, that has to pass first.
func (l *follower) look() time.Duration {
	table := l.directory.Chunks()
	if l.table != table || l.dimmed != table.Dimmed() || l.members != l.directory.Members() {
		l.all = true
	}
	if !l.all {
		l.changes()
	}
	if !l.all {
		l.report()
		return 0
	}
	began := time.Now()
	if wait := l.next.Sub(began); wait > 0 {
		return wait
	}
	l.waited = 0
	l.everything()
	l.report()
	now := time.Now()
	l.next = now.Add(rest * (now.Sub(began) - l.waited))
	return 0
}

// changes queues the chunks that were touched, and those whose texts are new, unless everything has to be looked at.
func (l *follower) changes() {
	l.watch.Take(&l.touched)
	if l.all = l.touched.All; l.all {
		return
	}
	if l.all = l.update() && l.winding(); l.all {
		return
	}
	for f, hashes := range l.touched.Each() {
		for ; len(hashes) >= f.Width; hashes = hashes[f.Width:] {
			if t := l.texts.known[string(hashes[:f.Width])]; t != nil && t.placed && followed(f.Tags) {
				l.queue(l.space(f.Space()), t)
			}
		}
	}
	var families []chunks.Family
	for _, t := range l.placed {
		all, few := l.table.FamiliesWith([]byte(t.Hash), families[:0])
		if l.all = !few; l.all {
			return
		}
		for _, f := range all {
			if followed(f.Tags) {
				l.queue(l.space(f.Space()), t)
			}
		}
		families = all
	}
}

// queue notes that a text of a space has to be looked at.
func (l *follower) queue(s *space, t *text) {
	if len(s.texts) == 0 {
		l.busy = append(l.busy, s)
	}
	s.texts = append(s.texts, t.queued())
}

// everything queues all chunks with a text.
func (l *follower) everything() {
	// What changes from here on is noticed again.
	l.table = l.directory.Chunks()
	l.dimmed, l.members, l.all = l.table.Dimmed(), l.directory.Members(), false
	l.watch.Take(&l.touched)
	for _, s := range l.busy { // changes has given up
		s.texts = nil
	}
	l.busy = l.busy[:0]
	l.update()
	for _, t := range l.texts.known {
		for i := range t.told { // perhaps nobody has it any more
			l.queue(t.told[i].space, t)
		}
	}
	var s *space
	for f, hash := range l.table.Rows() {
		if l.ctx.Err() != nil {
			return
		}
		t := l.texts.known[string(hash)]
		if t == nil || !t.placed || !followed(f.Tags) {
			continue
		}
		if s == nil || s.Space != f.Space() {
			s = l.space(f.Space())
		}
		if !slices.ContainsFunc(t.told, func(mine told) bool { return mine.space == s }) {
			t.told = append(t.told, told{space: s})
			l.queue(s, t)
		}
	}
	for id, s := range l.spaces {
		if s.learn(l.table); len(s.texts) == 0 {
			delete(l.spaces, id)
		}
	}
}

// winding reports whether some chunks are told because of others.
func (l *follower) winding() bool {
	for _, s := range l.spaces {
		if s.paths != nil {
			return true
		}
	}
	return false
}

// followed reports whether routers are told of chunks with these tags. They know models, adapters and tenants. What an
// engine was started with makes no difference to them, and what clients have made up would be taken for everybody's.
func followed(t chunks.Tags) bool {
	for name := range t.All() {
		if name != routers.TagLoRA && name != "revision" && name != "kv_dtype" {
			return false
		}
	}
	return true
}

func (l *follower) space(id chunks.Space) *space {
	s := l.spaces[id]
	if s == nil {
		s = &space{Space: id, model: routers.Adapter(id.Model, id.Tags.Map()[routers.TagLoRA])}
		s.learn(l.table)
		l.spaces[id] = s
	}
	return s
}

// learn reads what engines store of a chunk.
func (s *space) learn(table *chunks.Table) {
	s.engines, s.paths = table.EnginesIn(s.Space), nil
	for _, parts := range s.engines {
		if parts[0].Group != parts[len(parts)-1].Group {
			s.paths = paths{}
		}
	}
}

// in returns what was told of a chunk of a space.
func (t *text) in(s *space) *told {
	i := slices.IndexFunc(t.told, func(mine told) bool { return mine.space == s })
	if i < 0 {
		i, t.told = len(t.told), append(t.told, told{space: s})
	}
	return &t.told[i]
}

// update reads which texts are new, and takes back the chunks whose texts are gone. It reports whether there are any.
func (l *follower) update() bool {
	var gone []*text
	l.placed, gone = l.texts.update(l.ctx, l.placed[:0])
	for _, t := range gone {
		for _, mine := range t.told {
			if mine.holders != 0 {
				l.add(t, mine.space, nil)
			}
		}
	}
	l.flush()
	return len(gone) > 0
}

// atOnce is how many chunks are looked up and told together.
const atOnce = 256

// report tells which of the texts that are queued have other holders than it has told.
func (l *follower) report() {
	for _, s := range l.busy {
		l.reportIn(s, inOrder(s.texts))
		s.texts = nil
	}
	l.busy = l.busy[:0]
}

func (l *follower) reportIn(s *space, all []queued) {
	l.holders.begin(l.members)
	for rest := all; len(rest) > 0 && l.ctx.Err() == nil; {
		width, n := len(rest[0].Hash), 0
		l.hashes = l.hashes[:0]
		for n < len(rest) && n < atOnce && len(rest[n].Hash) == width {
			l.hashes = append(l.hashes, rest[n].Hash...)
			n++
		}
		l.lookUp(s, rest[:n], width)
		rest = rest[n:]
	}
	if s.paths == nil {
		return
	}
	for i, t := range s.paths.update(l.texts, all) {
		if c := s.paths[t.text]; c != nil {
			c.each(l.holders.add)
		}
		if l.compare(s, t.text); i%atOnce == atOnce-1 {
			l.flush()
		}
	}
	l.flush()
}

// lookUp finds out who has chunks, and tells it unless that depends on others, too.
func (l *follower) lookUp(s *space, all []queued, width int) {
	groups := make([]uint32, len(s.engines))
	for e, parts := range s.engines {
		if e == len(l.found) {
			l.found = append(l.found, make([][]chunks.Whole, atOnce))
		}
		for i := range all {
			l.found[e][i] = l.found[e][i][:0]
		}
		if parts[0].Width == width {
			groups[e] = l.table.Wholes(parts, l.hashes, l.found[e])
		}
	}
	for i, t := range all {
		if s.paths != nil {
			s.paths.set(t.text, l.found, groups, i)
			continue
		}
		for e := range groups {
			for j := range l.found[e][i] {
				l.holders.add(&l.found[e][i][j], groups[e], groups[e])
			}
		}
		l.compare(s, t.text)
	}
	l.flush()
}

// compare tells of a chunk whose owners were added if they are others than it has told.
func (l *follower) compare(s *space, t *text) {
	copies, sum := l.holders.credited()
	if mine := t.in(s); mine.holders != sum {
		mine.holders = sum
		l.add(t, s, copies)
	}
	if sum == 0 {
		t.told = slices.DeleteFunc(t.told, func(mine told) bool { return mine.space == s })
	}
}

// add tells of a chunk. Tags are behind its hash, so that two revisions of a model are not taken for one.
func (l *follower) add(t *text, s *space, copies []routers.Copy) {
	parent := t.parent
	if parent != "" {
		parent += string(s.Tags)
	}
	l.out = append(l.out, routers.Chunk{
		ChunkID: routers.ChunkID{Model: s.model, Salt: s.Salt, Hash: t.Hash + string(s.Tags)},
		Parent:  parent, Text: routers.Text{Packed: t.Tokens, Width: t.Width}, Copies: copies,
	})
}

func (l *follower) flush() {
	if len(l.out) > 0 {
		began := time.Now()
		l.tell(l.out)
		l.waited += time.Since(began)
		clear(l.out)
		l.out = l.out[:0]
	}
}
