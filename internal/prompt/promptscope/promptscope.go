// Package promptscope computes how the engine plugin keeps tenants, tags and LoRA adapters apart. The plugin XORs a
// digest of a request's scope into the first tokens that LMCache hashes. Hashes are chained, so all of the request's
// keys change.
//
// Engines store these keys, so the results must not change. internal/lmcache/DESIGN.md specifies them, and
// testdata/scopes.json has the vectors that this package shares with the plugin.
package promptscope

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"hash"
	"slices"
	"strings"
	"sync"

	"golang.org/x/crypto/blake2b"
)

// Mask is the digest of a scope, with one word for each of a prompt's first tokens. The zero value is no scope, and
// changes no token.
type Mask [sha256.Size / 4]uint32

// Tag is one of a prompt's tags.
type Tag struct{ Name, Value string }

// Of returns the mask for a tenant's cache salt and a set of tags.
func Of(salt string, tags map[string]string) Mask {
	list := make([]Tag, 0, 8) // The capacity keeps the usual scopes off the heap.
	for name, value := range tags {
		list = append(list, Tag{name, value})
	}
	return OfList(salt, list)
}

// OfList is Of for a list of tags with distinct names, which it sorts.
func OfList(salt string, tags []Tag) Mask {
	if salt == "" && len(tags) == 0 {
		return Mask{}
	}
	slices.SortFunc(tags, func(a, b Tag) int { return strings.Compare(a.Name, b.Name) })
	text := appendText(make([]byte, 0, 256), salt)
	for _, tag := range tags {
		text = appendText(appendText(text, tag.Name), tag.Value)
	}
	var m Mask
	digest := sha256.Sum256(text)
	for i := range m {
		m[i] = binary.BigEndian.Uint32(digest[4*i:])
	}
	return m
}

func appendText(b []byte, text string) []byte {
	return append(binary.BigEndian.AppendUint64(b, uint64(len(text))), text...)
}

// IsZero reports whether the mask stands for no scope.
func (m Mask) IsZero() bool { return m == Mask{} }

// Apply masks a prompt in place. A second call restores it.
func (m Mask) Apply(tokens []int64) {
	for i := range min(len(tokens), len(m)) {
		tokens[i] ^= int64(m[i])
	}
}

// adapterTagName equals routers.TagLoRA.
const adapterTagName = "lora"

// WithAdapter adds the tag for the REST fields lora_name and lora_path to tags, which may be nil, and returns the map.
// Without a path, it adds nothing.
func WithAdapter(tags map[string]string, name, path string) (map[string]string, error) {
	if path == "" {
		return tags, nil
	}
	if name == "" {
		return nil, errors.New("lora_path needs lora_name")
	}
	tag := AdapterTag(name, path)
	if given, ok := tags[adapterTagName]; ok && given != tag {
		return nil, errors.New("lora_name and lora_path name another adapter than the tag lora")
	}
	if tags == nil {
		tags = make(map[string]string, 1)
	}
	tags[adapterTagName] = tag
	return tags, nil
}

// AdapterTag returns the value of the tag "lora" for an adapter, given its name and path as in vLLM's --lora-modules.
// LMCache uses the same value on MP servers.
func AdapterTag(name, path string) string {
	h := adapterHashers.Get().(*adapterHasher)
	defer adapterHashers.Put(h)
	h.hash.Reset()
	_, _ = h.hash.Write(append(append(append(h.buffer[:0], name...), 0), path...))
	var tag [2 * adapterHashSize]byte
	hex.Encode(tag[:], h.hash.Sum(h.buffer[:0]))
	return string(tag[:])
}

const adapterHashSize = 16

type adapterHasher struct {
	hash   hash.Hash
	buffer [256]byte
}

// adapterHashers is a pool, because allocating a hash takes longer than computing it, and lookups do so.
var adapterHashers = sync.Pool{New: func() any {
	h, err := blake2b.New(adapterHashSize, nil)
	if err != nil {
		panic("bug: " + err.Error())
	}
	return &adapterHasher{hash: h}
}}
