package feed

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"unsafe"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// Texts lead from chunks back to the beginnings of their prompts. They take memory for each text that is known, so they
// are for those who need them now and then.
//
// LMCache says where a chunk begins in its prompt, but not after which other one. A chunk's hash
// covers the one before, so a guess can be proven.
//
// Concurrency: one goroutine.
type Texts struct {
	feed  *Feed
	known map[string]*text
	old   map[string]*text  // while all are read anew: those that may be gone
	ends  map[int64][]*text // by where they end: those that others continue, the latest last
	lost  map[int64][]*text // by where they begin: those whose parent is not known

	read   directory.Mark
	taught lessonMark
	spare  int    // tries that texts have left for others
	last   *text  // that came
	came   uint64 // so many

	hasher         *tokens.Hasher
	ids            []uint32 // these three are the memory of follows
	before, digest []byte
}

// text is a chunk's.
type text struct {
	*directory.Text        // as the directory has it, or an engine's lesson
	number          uint64 // in the order in which they came
	begin           int64  // in its prompt; -1 if unknown
	parent          string
	placed          bool // the parent is known
	told            []told
}

// told is what a follower has heard of a chunk of one model and tenant.
type told struct {
	*space
	holders uint64 // a hash of them; 0 for none
}

// outdated stands for holders that have to be told again, with a text in other memory.
const outdated = 1

const (
	// tries is how many chunks are tried as the parent of one, or as its children. Most need a single one, and what
	// these leave is for the others: a conversation may go on after thousands of others that are as long.
	tries = 64
	// maxSpare is how many may be left, which are a tenth of a second.
	maxSpare = 1 << 16
)

// Texts returns none: Read reads them.
//
// Errors: those of tokens.New for the algorithm.
func (f *Feed) Texts() (*Texts, error) {
	hasher, err := tokens.New(f.prompts.Algorithm(), tokens.DefaultChunkSize) // Next takes chunks of any size
	return &Texts{feed: f, hasher: hasher, known: map[string]*text{}, ends: map[int64][]*text{},
		lost: map[int64][]*text{}}, err
}

// Read takes in what has changed since the last time. If ctx ends meanwhile, the Texts are of no more use.
func (l *Texts) Read(ctx context.Context) { l.update(ctx, nil) }

// Parent returns the chunk before one in its prompt, which is "" for the first. It is known if the text of the chunk
// is, and where that begins.
func (l *Texts) Parent(hash string) (parent string, known bool) {
	one := l.known[hash]
	if one == nil || !one.placed {
		return "", false
	}
	return one.parent, true
}

// Append appends the tokens of a chunk whose parent is known.
func (l *Texts) Append(dst []uint32, hash string) []uint32 { return l.known[hash].Append(dst) }

func (t *text) end() int64 { return t.begin + int64(t.Len()) }

// update reads which texts are new. It appends those that have found their place, and returns those
// that are gone.
func (l *Texts) update(ctx context.Context, placed []*text) (_, gone []*text) {
	d, engines := l.feed.directory, &l.feed.lessons
	pages, read, anew := d.Texts(l.read)
	lessons, taught, again := engines.since(l.taught)
	if anew = anew || again; anew { // some have gone: what there is now is all
		pages, read, _ = d.Texts(directory.Mark{})
		lessons, taught, _ = engines.since(lessonMark{})
		l.old, l.known, l.last = l.known, map[string]*text{}, nil
	}
	l.read, l.taught = read, taught
	size := int(d.ChunkSize())
	for _, page := range pages {
		if ctx.Err() != nil {
			return nil, nil
		}
		for i := range page {
			if page[i].Len() < size {
				continue // the end of a prompt, which no lookup finds
			}
			placed = l.add(&page[i], nil, placed)
		}
	}
	for _, one := range lessons {
		placed = l.add(&one.Text, &one.parent, placed)
	}
	if anew {
		gone = l.forget()
	}
	return placed, gone
}

// add adds a text, or notes that it is still there. The parent is nil if it has to be found.
func (l *Texts) add(one *directory.Text, parent *string, placed []*text) []*text {
	t, old := l.known[one.Hash], l.old[one.Hash]
	if old != nil { // no other memory is kept than where it is now
		if t = old; unsafe.SliceData(t.Tokens) != unsafe.SliceData(one.Tokens) {
			for i := range t.told {
				t.told[i].holders = outdated
			}
		}
		delete(l.old, one.Hash)
		l.known[one.Hash], t.Text = t, one
	}
	if t == nil {
		l.came++
		t = &text{Text: one, number: l.came, begin: one.Offset}
		l.known[one.Hash] = t
		if parent == nil {
			l.place(t)
		}
		if !t.placed && parent == nil && t.begin > 0 {
			l.lost[t.begin] = append(l.lost[t.begin], t)
		}
		if t.placed {
			placed = l.settle(t, placed)
		}
	}
	if t.placed && t.begin < 0 && one.Offset >= 0 { // an engine told it without those before it
		t.begin = one.Offset
		placed = l.settle(t, placed)
	}
	if parent != nil && !t.placed {
		if all := l.lost[t.begin]; len(all) > 0 {
			l.lost[t.begin] = slices.DeleteFunc(all, func(other *text) bool { return other == t })
		}
		t.parent, t.placed = *parent, true
		placed = l.settle(t, placed)
	}
	l.last = t
	return placed
}

// place looks for the parent of a text: first the one that came before it, and then others that end
// where it begins, the latest first.
func (l *Texts) place(t *text) {
	l.spare = min(l.spare+tries, maxSpare)
	if t.begin == 0 {
		t.placed = true
		return
	}
	last := l.last
	if last != nil && last.begin >= 0 && (t.begin < 0 || last.end() == t.begin) && l.follows(t.Text, last.Hash) {
		t.begin, t.parent, t.placed = last.end(), last.Hash, true
		return
	}
	if t.begin < 0 {
		if l.follows(t.Text, "") {
			t.begin, t.placed = 0, true
		}
		return
	}
	all := l.ends[t.begin]
	for i := len(all) - 1; i >= 0 && l.spare > 0; i-- {
		l.spare--
		if p := all[i]; p != l.last && l.follows(t.Text, p.Hash) {
			// What was continued will be continued again: beginnings are shared.
			copy(all[i:], all[i+1:])
			all[len(all)-1] = p
			t.parent, t.placed = p.Hash, true
			return
		}
	}
}

// follows proves that a text continues the chunk with a hash, or begins a prompt.
func (l *Texts) follows(t *directory.Text, parent string) bool {
	l.ids, l.before = t.Append(l.ids[:0]), append(l.before[:0], parent...)
	l.digest = l.hasher.Next(l.digest[:0], l.before, l.ids)
	return string(l.digest) == t.Hash
}

// settle makes a placed text known to those that continue it.
func (l *Texts) settle(t *text, placed []*text) []*text {
	placed = append(placed, t)
	if t.begin < 0 {
		return placed
	}
	end := t.end()
	l.ends[end] = append(l.ends[end], t)
	all := l.lost[end]
	for i := len(all) - 1; i >= max(0, len(all)-tries); i-- {
		child := all[i]
		if !l.follows(child.Text, t.Hash) {
			continue
		}
		all = slices.Delete(all, i, i+1)
		child.parent, child.placed = t.Hash, true
		placed = l.settle(child, placed) // which changes only lists of those that begin later
	}
	if len(all) > 0 {
		l.lost[end] = all
	} else {
		delete(l.lost, end)
	}
	return placed
}

// forget removes the texts that were not there any more in the last look at all.
func (l *Texts) forget() []*text {
	gone := l.old
	if l.old = nil; len(gone) == 0 {
		return nil
	}
	absent := func(t *text) bool { return gone[t.Hash] == t }
	for _, lists := range []map[int64][]*text{l.ends, l.lost} {
		for at, all := range lists {
			if all = slices.DeleteFunc(all, absent); len(all) == 0 {
				delete(lists, at)
			} else {
				lists[at] = all
			}
		}
	}
	return slices.Collect(maps.Values(gone))
}

// queued is a text that is looked at. It has what it is sorted by, since texts lie far apart.
type queued struct {
	*text
	begin  int64
	number uint64
}

func (t *text) queued() queued { return queued{t, t.begin, t.number} }

// inOrder sorts texts so that each comes after its parent, without repetitions.
func inOrder(all []queued) []queued {
	slices.SortFunc(all, func(a, b queued) int {
		if a.begin != b.begin {
			return cmp.Compare(a.begin, b.begin)
		}
		return cmp.Compare(a.number, b.number)
	})
	return slices.Compact(all)
}
