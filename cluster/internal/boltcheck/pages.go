package boltcheck

import (
	"bytes"
	"encoding/binary"
	"fmt"
)

// Constants of the bbolt file format. Sizes and offsets are in bytes.
//
// A page header has the page ID (offset 0), flags (8), element count (10) and overflow page count (12).
const (
	pageHeaderSize   = 16
	elementSize      = 16 // size of a branch element and of a leaf element
	bucketHeaderSize = 16 // root page ID and sequence, at the start of a bucket's value

	// Values of the flags field in a page header.
	branchPageFlag   = 1
	leafPageFlag     = 2
	freelistPageFlag = 16

	// bucketLeafFlag marks a leaf element whose value is a nested bucket.
	bucketLeafFlag = 1
	// metaFreelistOffset is the offset of the freelist's page ID in a meta page, after the page header.
	metaFreelistOffset = 32
	// noFreelist is the freelist page ID of a file without a stored freelist. bbolt rebuilds the list on open.
	noFreelist = ^uint64(0)
	// freelistCountOverflow as the element count means that the real count precedes the page IDs, as a uint64.
	freelistCountOverflow = 0xffff
)

// byteOrder is the byte order of the file. bbolt uses the native order, and this package assumes little-endian.
var byteOrder = binary.LittleEndian

// checker validates the pages of a bbolt file. Its methods panic on corruption, possibly with an index out of range,
// and Check recovers.
type checker struct {
	data        []byte          // the memory-mapped file
	pageSize    uint64          // in bytes
	seen        map[uint64]bool // IDs of the pages that are already referenced
	currentPage uint64          // ID of the page being checked, for error messages
}

// assertf panics with a formatted message if ok is false. Check converts the panic to ErrDamaged.
func assertf(ok bool, format string, args ...any) {
	if !ok {
		panic(fmt.Sprintf(format, args...))
	}
}

// visitPage returns a page together with its overflow pages, and marks them as seen. It panics if the page is out of
// bounds, has the wrong ID in its header, or was already referenced.
func (c *checker) visitPage(id uint64) []byte {
	c.currentPage = id
	assertf(id < uint64(len(c.data))/c.pageSize, "the page is past the end of the file")
	p := c.data[id*c.pageSize:]
	assertf(byteOrder.Uint64(p) == id, "the header has page number %d", byteOrder.Uint64(p))
	overflow := uint64(byteOrder.Uint32(p[12:]))
	p = p[: (overflow+1)*c.pageSize : (overflow+1)*c.pageSize]
	for i := id; i <= id+overflow; i++ {
		assertf(!c.seen[i], "page %d is referenced twice", i)
		c.seen[i] = true
	}
	return p
}

// checkTree checks the subtree rooted at page id, and returns its last key. All keys must be in the range [minKey,
// endKey). A nil bound means that the range is unbounded on that side.
func (c *checker) checkTree(id uint64, minKey, endKey []byte) (lastKey []byte) {
	return c.checkNode(id, c.visitPage(id), minKey, endKey)
}

// checkNode checks that the keys of the branch or leaf page p are sorted and in the range [minKey, endKey), and
// recurses into child pages and nested buckets. It returns the last key of the subtree. For an inline bucket, id is
// the page that contains the bucket.
func (c *checker) checkNode(id uint64, p, minKey, endKey []byte) (lastKey []byte) {
	elements := parseElements(p)
	lastKey = minKey
	for i, elem := range elements {
		c.currentPage = id
		order := bytes.Compare(lastKey, elem.key)
		startsAtMinKey := order == 0 && i == 0
		assertf(order < 0 || startsAtMinKey, "item %d is out of order", i)
		assertf(endKey == nil || bytes.Compare(elem.key, endKey) < 0, "item %d belongs on a later page", i)
		lastKey = elem.key
		switch {
		case elem.child != 0:
			childEndKey := endKey
			if i+1 < len(elements) {
				childEndKey = elements[i+1].key
			}
			lastKey = c.checkTree(elem.child, elem.key, childEndKey)
		case elem.isBucket && byteOrder.Uint64(elem.value) != 0:
			c.checkTree(byteOrder.Uint64(elem.value), nil, nil)
		case elem.isBucket: // an inline bucket: its only page is stored in the value
			c.checkNode(id, elem.value[bucketHeaderSize:], nil, nil)
		}
	}
	return lastKey
}

// element is a decoded entry of a branch page or a leaf page.
type element struct {
	key, value []byte
	isBucket   bool   // value is a nested bucket
	child      uint64 // page ID of the child; 0 for a leaf element
}

// parseElements decodes the elements of a branch page or a leaf page. It panics for any other page.
//
// A branch element has the key offset (at byte 0), key size (4) and child page ID (8). A leaf element has flags (0),
// the key offset (4), key size (8) and value size (12). Key offsets are relative to the element, and the value
// follows the key.
func parseElements(p []byte) []element {
	flags := byteOrder.Uint16(p[8:])
	elements := make([]element, byteOrder.Uint16(p[10:]))
	isValidBranch := flags == branchPageFlag && len(elements) > 0
	assertf(flags == leafPageFlag || isValidBranch,
		"%d items and flags %#x: neither a leaf nor a branch", len(elements), flags)
	for i := range elements {
		b := p[pageHeaderSize+i*elementSize:]
		if flags == branchPageFlag {
			elements[i] = element{
				key:   b[byteOrder.Uint32(b):][:byteOrder.Uint32(b[4:])],
				child: byteOrder.Uint64(b[8:]),
			}
			assertf(elements[i].child != 0, "item %d has no page", i)
			continue
		}
		payload := b[byteOrder.Uint32(b[4:]):]
		keySize := byteOrder.Uint32(b[8:])
		valueSize := byteOrder.Uint32(b[12:])
		elements[i] = element{
			key:      payload[:keySize],
			value:    payload[keySize:][:valueSize:valueSize],
			isBucket: byteOrder.Uint32(b)&bucketLeafFlag != 0,
		}
	}
	return elements
}

// checkFreelist checks the freelist that the given meta page refers to, if the file stores one. A page that is both
// free and in use is corruption, because bbolt would overwrite live data. Call checkFreelist after checkTree has
// marked the pages in use.
func (c *checker) checkFreelist(metaPageID uint64) {
	id := byteOrder.Uint64(c.data[metaPageID*c.pageSize+pageHeaderSize+metaFreelistOffset:])
	if id == noFreelist {
		return
	}
	p := c.visitPage(id)
	assertf(byteOrder.Uint16(p[8:]) == freelistPageFlag,
		"flags %#x, want the list of free pages", byteOrder.Uint16(p[8:]))
	count := uint64(byteOrder.Uint16(p[10:]))
	ids := p[pageHeaderSize:]
	if count == freelistCountOverflow {
		count = byteOrder.Uint64(ids)
		ids = ids[8:]
	}
	for i := range count {
		freeID := byteOrder.Uint64(ids[8*i:])
		assertf(freeID < uint64(len(c.data))/c.pageSize && !c.seen[freeID],
			"page %d is wrongly listed as free", freeID)
		c.seen[freeID] = true
	}
}
