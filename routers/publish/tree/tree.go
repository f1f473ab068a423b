package tree

import (
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

// Tree has all chunks, each behind the one before it.
//
// Concurrency: one goroutine at a time, together with all its views.
type Tree struct {
	blockSize int
	name      Namer
	spaces    map[[2]string]*space // by model and salt
	servers   map[string]*server
	turn      uint64 // number of the last call that marks servers or chunks

	known, odd int // chunks, and those that routers cannot have

	// The age of changes counts calls of Age.
	age     int
	changes int // in all views
	most    int // of them
}

// space are the chunks whose hashes can be parents of each other.
type space struct {
	model, salt string
	chunks      map[string]*chunk
}

// chunk is one of them. It is also there while only chunks behind it are known, or while a view
// remembers it, and then has no text.
type chunk struct {
	*space
	hash   string
	known  bool
	parent *chunk // nil for the first of a prompt
	text   routers.Text
	blocks int      // 0: not a multiple of the routers' blocks
	names  []uint64 // since it was told, if there is a Namer
	after  []byte   // what the Namer needs for the chunks behind it
	copies []place
	marks  []mark // in the views that tell it

	// The chunks behind it are a list.
	child, next, prev *chunk

	read uint64 // the last turn of View.Read that has looked at it
}

// place says in which tiers a server has a chunk.
type place struct {
	server *server
	tiers  routers.Tiers
}

type server struct {
	name   string
	views  []*View
	copies int

	// Where the chunk at hand is now, if turn is the present one.
	turn uint64
	now  routers.Tiers
}

// Namer names the blocks of a chunk. before is what it returned for the chunk before, and nil for
// the first one of a prompt.
type Namer func(before []byte, text routers.Text) (names []uint64, after []byte)

// New returns an empty tree for routers with blocks of so many tokens. name is nil if their names
// need not follow from the text.
func New(blockSize int, name Namer) *Tree {
	return &Tree{blockSize: blockSize, name: name, spaces: map[[2]string]*space{}, servers: map[string]*server{},
		most: maxChanges}
}

// BlockSize returns the tokens in each of the routers' blocks.
func (t *Tree) BlockSize() int { return t.blockSize }

// Tell says what is now known of some chunks.
func (t *Tree) Tell(chunks []routers.Chunk) {
	for i := range chunks {
		t.tell(&chunks[i])
	}
	if t.changes > t.most { // readers may not have come to the newest yet
		t.forgetChanges(func(all []change) int { return len(all) / 2 })
	}
}

func (t *Tree) tell(c *routers.Chunk) {
	key := [2]string{c.Model, c.Salt}
	s := t.spaces[key]
	if len(c.Copies) == 0 {
		if s != nil && s.chunks[c.Hash] != nil {
			t.forget(s.chunks[c.Hash])
		}
		return
	}
	if s == nil {
		s = &space{c.Model, c.Salt, map[string]*chunk{}}
		t.spaces[key] = s
	}
	n := s.get(c.Hash)
	if n.known && n.parentHash() != c.Parent { // hashes do not allow that
		t.forget(n)
		t.tell(c)
		return
	}
	if !n.known {
		n.known, n.blocks = true, 0
		t.known++
		if size := c.Text.Len(); size%t.blockSize == 0 {
			n.blocks = size / t.blockSize
		}
		if n.blocks == 0 {
			t.odd++
		}
		if c.Parent != "" {
			n.follow(s.get(c.Parent))
		}
	}
	n.text = c.Text // which may be in other memory than before
	t.setCopies(n, c.Copies)
}

func (s *space) get(hash string) *chunk {
	n := s.chunks[hash]
	if n == nil {
		n = &chunk{space: s, hash: hash}
		s.chunks[hash] = n
	}
	return n
}

// setCopies replaces the copies of a chunk, and updates the views of those servers for which
// something has changed.
func (t *Tree) setCopies(n *chunk, copies []routers.Copy) {
	t.turn++
	for _, c := range copies {
		if c.Tiers == 0 {
			continue
		}
		s := t.server(c.Server)
		if s.turn != t.turn {
			s.turn, s.now = t.turn, 0
		}
		s.now |= c.Tiers
	}
	var changed []*server
	kept := n.copies[:0]
	for _, old := range n.copies {
		s := old.server
		if s.turn != t.turn {
			s.copies--
			changed = append(changed, s)
			continue
		}
		s.turn = 0 // not a new one
		if old.tiers != s.now {
			old.tiers = s.now
			changed = append(changed, s)
		}
		kept = append(kept, old)
	}
	clear(n.copies[len(kept):])
	for _, c := range copies {
		if s := t.servers[c.Server]; s != nil && s.turn == t.turn {
			s.turn = 0
			s.copies++
			kept = append(kept, place{s, s.now})
			changed = append(changed, s)
		}
	}
	n.copies = kept
	for _, s := range changed {
		for _, v := range s.views {
			t.refresh(n, v)
		}
		t.drop(s)
	}
}

func (t *Tree) server(name string) *server {
	s := t.servers[name]
	if s == nil {
		s = &server{name: name}
		t.servers[name] = s
	}
	return s
}

// drop forgets a server of which nothing is left.
func (t *Tree) drop(s *server) {
	if s.copies == 0 && len(s.views) == 0 {
		delete(t.servers, s.name)
	}
}

// forget removes a chunk, unless others are behind it: then it is only not known any more.
func (t *Tree) forget(n *chunk) {
	if !n.known {
		return
	}
	t.setCopies(n, nil)
	t.known--
	if n.blocks == 0 {
		t.odd--
	}
	n.known, n.text, n.copies = false, routers.Text{}, nil // a view may keep n itself for some time
	parent := n.parent
	n.leave()
	for _, c := range []*chunk{n, parent} {
		if c != nil && !c.known && c.child == nil {
			if delete(c.chunks, c.hash); len(c.chunks) == 0 {
				delete(t.spaces, [2]string{c.model, c.salt})
			}
		}
	}
}

func (c *chunk) parentHash() string {
	if c.parent == nil {
		return ""
	}
	return c.parent.hash
}

// follow puts a chunk behind another one.
func (c *chunk) follow(parent *chunk) {
	c.parent, c.next = parent, parent.child
	if c.next != nil {
		c.next.prev = c
	}
	parent.child = c
}

// leave is the reverse of follow.
func (c *chunk) leave() {
	switch {
	case c.prev != nil:
		c.prev.next = c.next
	case c.parent != nil:
		c.parent.child = c.next
	}
	if c.next != nil {
		c.next.prev = c.prev
	}
	c.parent, c.next, c.prev = nil, nil, nil
}

// tiersAt returns where a server has a chunk.
func (c *chunk) tiersAt(s *server) routers.Tiers {
	if i := slices.IndexFunc(c.copies, func(p place) bool { return p.server == s }); i >= 0 {
		return c.copies[i].tiers
	}
	return 0
}

// Counts are what a tree has.
type Counts struct {
	Chunks int // that are known
	Odd    int // of them, those that are not a multiple of the routers' blocks
	// Copies at servers: those that are told, those without the whole beginning of the prompt,
	// or in tiers that the server's pods are not told of, and those at servers without pods.
	// If the pods of a server are told different things, its copies count for each.
	Told, Broken, Alone int
}

// Counts counts what there is.
func (t *Tree) Counts() Counts {
	c := Counts{Chunks: t.known, Odd: t.odd}
	for _, s := range t.servers {
		if len(s.views) == 0 {
			c.Alone += s.copies
		}
		for _, v := range s.views {
			told := v.Told()
			c.Told += told
			c.Broken += s.copies - told
		}
	}
	return c
}
