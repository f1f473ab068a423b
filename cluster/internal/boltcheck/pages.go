package boltcheck

import (
	"bytes"
	"encoding/binary"
	"fmt"
)

const (
	headerSize, itemSize, bucketSize = 16, 16, 16

	branchPage, leafPage, freelistPage = 1, 2, 16

	bucketItem     = 1          // a flag of an item whose value is a bucket
	freelistAt     = 32         // in the head of the file, behind the page's header
	noFreelist     = ^uint64(0) // the freelist is rebuilt when the file is opened
	countIsFirstID = 0xffff     // a freelist whose length does not fit into the page's header
)

var num = binary.LittleEndian

// pages gives access to the pages of a bbolt file. Its methods panic on corruption, possibly with an index out of
// range, and Check recovers.
type pages struct {
	data []byte
	size uint64          // of a page
	seen map[uint64]bool // IDs of the pages that are already referenced
	at   uint64          // ID of the page being checked
}

func demand(ok bool, format string, args ...any) {
	if !ok {
		panic(fmt.Sprintf(format, args...))
	}
}

// page returns a page together with its overflow pages, and verifies that no other page refers to them.
func (f *pages) page(id uint64) []byte {
	f.at = id
	demand(id < uint64(len(f.data))/f.size, "the page is past the end of the file")
	p := f.data[id*f.size:]
	demand(num.Uint64(p) == id, "the header has page number %d", num.Uint64(p))
	more := uint64(num.Uint32(p[12:]))
	p = p[: (more+1)*f.size : (more+1)*f.size]
	for i := id; i <= id+more; i++ {
		demand(!f.seen[i], "page %d is referenced twice", i)
		f.seen[i] = true
	}
	return p
}

// tree checks a page and everything below it: its keys begin at from and end before to, which may
// be nil. It returns the last of them.
func (f *pages) tree(id uint64, from, to []byte) (last []byte) {
	return f.ordered(id, f.page(id), from, to)
}

func (f *pages) ordered(id uint64, p, from, to []byte) (last []byte) {
	list := items(p)
	last = from
	for i, it := range list {
		f.at = id
		c := bytes.Compare(last, it.key)
		demand(c < 0 || c == 0 && i == 0, "item %d is out of order", i)
		demand(to == nil || bytes.Compare(it.key, to) < 0, "item %d belongs on a later page", i)
		last = it.key
		switch {
		case it.child != 0:
			end := to
			if i+1 < len(list) {
				end = list[i+1].key
			}
			last = f.tree(it.child, it.key, end)
		case it.bucket && num.Uint64(it.value) != 0:
			f.tree(num.Uint64(it.value), nil, nil)
		case it.bucket: // a small one: its only page is stored in the value
			f.ordered(id, it.value[bucketSize:], nil, nil)
		}
	}
	return last
}

type item struct {
	key, value []byte
	bucket     bool
	child      uint64 // 0: not on a branch page
}

func items(p []byte) []item {
	kind, list := num.Uint16(p[8:]), make([]item, num.Uint16(p[10:]))
	demand(kind == leafPage || kind == branchPage && len(list) > 0,
		"%d items and flags %#x: neither a leaf nor a branch", len(list), kind)
	for i := range list {
		b := p[headerSize+i*itemSize:]
		if kind == branchPage {
			list[i] = item{key: b[num.Uint32(b):][:num.Uint32(b[4:])], child: num.Uint64(b[8:])}
			demand(list[i].child != 0, "item %d has no page", i)
			continue
		}
		rest := b[num.Uint32(b[4:]):]
		key, value := num.Uint32(b[8:]), num.Uint32(b[12:])
		list[i] = item{key: rest[:key], value: rest[key:][:value:value], bucket: num.Uint32(b)&bucketItem != 0}
	}
	return list
}

// freelist checks the list of free pages, if the file has one: bbolt would write to a page in use.
func (f *pages) freelist(head uint64) {
	id := num.Uint64(f.data[head*f.size+headerSize+freelistAt:])
	if id == noFreelist {
		return
	}
	p := f.page(id)
	demand(num.Uint16(p[8:]) == freelistPage, "flags %#x, want the list of free pages", num.Uint16(p[8:]))
	count, ids := uint64(num.Uint16(p[10:])), p[headerSize:]
	if count == countIsFirstID {
		count, ids = num.Uint64(ids), ids[8:]
	}
	for i := range count {
		free := num.Uint64(ids[8*i:])
		demand(free < uint64(len(f.data))/f.size && !f.seen[free], "page %d is wrongly listed as free", free)
		f.seen[free] = true
	}
}
