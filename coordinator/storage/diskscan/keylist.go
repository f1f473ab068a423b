package diskscan

import (
	"bytes"
	"cmp"
	"slices"
)

// keyList is a compact list of keys. It stores the salt beside each hash, so its size does not depend on the number of
// tenants.
type keyList struct {
	// families holds the families without their salts.
	families []Family
	indexOf  map[Family]uint32
	pages    [][]byte // each key's hash and salt; a page never grows, so that a long list is never copied
	keys     []listedKey
}

type listedKey struct {
	family               uint32
	page                 uint32
	offset               uint16
	hashBytes, saltBytes uint16
}

// pageBytes is the size of a page. It exceeds the longest hash and salt together.
const pageBytes = 1 << 16

func (l *keyList) add(f Family, hash []byte) {
	salt := f.Salt
	f.Salt = ""
	index, known := l.indexOf[f]
	if !known {
		if l.indexOf == nil {
			l.indexOf = map[Family]uint32{}
		}
		index = uint32(len(l.families))
		l.indexOf[f] = index
		l.families = append(l.families, f)
	}
	last := len(l.pages) - 1
	if last < 0 || len(l.pages[last])+len(hash)+len(salt) >= pageBytes {
		l.pages = append(l.pages, make([]byte, 0, pageBytes))
		last++
	}
	l.keys = append(l.keys, listedKey{
		family: index, page: uint32(last), offset: uint16(len(l.pages[last])),
		hashBytes: uint16(len(hash)), saltBytes: uint16(len(salt)),
	})
	l.pages[last] = append(append(l.pages[last], hash...), salt...)
}

// sort puts the keys of each family together. A directory lists them in random order, so that with many tenants nearly
// every key of a request would need a group of its own.
func (l *keyList) sort() {
	saltOf := func(key listedKey) []byte {
		return l.pages[key.page][key.offset:][key.hashBytes:][:key.saltBytes]
	}
	slices.SortFunc(l.keys, func(a, b listedKey) int {
		return cmp.Or(bytes.Compare(saltOf(a), saltOf(b)), cmp.Compare(a.family, b.family))
	})
}

func (l *keyList) read(key listedKey) (Family, Hash) {
	data := l.pages[key.page][key.offset:]
	f := l.families[key.family]
	f.Salt = string(data[key.hashBytes:][:key.saltBytes])
	return f, data[:key.hashBytes]
}
