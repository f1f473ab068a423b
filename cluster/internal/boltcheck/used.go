package boltcheck

import (
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"runtime/debug"

	"golang.org/x/sys/unix"
)

// Offsets in a meta page, after the page header.
const (
	metaPageSizeOffset = 8
	metaRootOffset     = 16
	metaTxIDOffset     = 48
	metaChecksumOffset = 56
)

// Usage says which pages of a bbolt file hold current data.
type Usage struct {
	PageSize, Pages uint64
	// Used holds the IDs of the meta pages and of the pages that the newest transaction refers to.
	Used map[uint64]bool
}

// ReadUsage walks the tree of a bbolt file, which this process may have open. No transaction may write meanwhile.
func ReadUsage(file *os.File) (usage Usage, err error) {
	info, err := file.Stat()
	if err != nil {
		return usage, err
	}
	c := checker{seen: map[uint64]bool{0: true, 1: true}}
	c.data, err = unix.Mmap(int(file.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return usage, err
	}
	defer func() { err = errors.Join(err, unix.Munmap(c.data)) }()
	_ = unix.Madvise(c.data, unix.MADV_RANDOM)
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("%w: page %d: %v", ErrDamaged, c.currentPage, r)
		}
	}()

	c.pageSize = uint64(byteOrder.Uint32(c.meta(0)[metaPageSizeOffset:]))
	txID := func(page uint64) uint64 { return byteOrder.Uint64(c.meta(page)[metaTxIDOffset:]) }
	newest := uint64(0)
	if txID(1) > txID(0) {
		newest = 1
	}
	c.checkTree(byteOrder.Uint64(c.meta(newest)[metaRootOffset:]), nil, nil)
	if freelist := byteOrder.Uint64(c.meta(newest)[metaFreelistOffset:]); freelist != noFreelist {
		c.visitPage(freelist)
	}
	return Usage{PageSize: c.pageSize, Pages: uint64(len(c.data)) / c.pageSize, Used: c.seen}, nil
}

// meta returns the body of a meta page. It panics if the checksum is wrong.
func (c *checker) meta(page uint64) []byte {
	c.currentPage = page
	body := c.data[page*c.pageSize+pageHeaderSize:]
	sum := fnv.New64a()
	sum.Write(body[:metaChecksumOffset])
	assertf(sum.Sum64() == byteOrder.Uint64(body[metaChecksumOffset:]), "the checksum is wrong")
	return body
}
