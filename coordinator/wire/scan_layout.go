package wire

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// slot identifies a value that varies between entries with the same layout.
type slot uint8

const (
	slotNone slot = iota // the end of the entry
	slotHash
	slotSize
	slotTokens
	slotOffset
	slotParent
	slotOtherEntryField // an unknown field
	slotOtherKeyField
)

// entrySlots gives the slots of an entry's known fields, other than its key.
var entrySlots = map[string]slot{
	entryFields[entrySize].Name:   slotSize,
	entryFields[entryTokens].Name: slotTokens,
	entryFields[entryOffset].Name: slotOffset,
	parentField[0].Name:           slotParent,
}

// layout is the text of an entry with the varying values cut out, and the key that the remaining text describes. All
// entries of one model, tenant and rank have the same layout, so the scanner compares their text instead of parsing
// it.
type layout struct {
	parts  []layoutPart
	family chunks.Family
	rank   int // bit number in the family's rank mask

	// successor is the layout of the entry that last followed a run of entries with this one.
	successor *layout
	// alternates is true if the latest entry with this layout was followed by its successor.
	alternates bool
	tail       entryTail
	// familyIndex is the index of family in the entryList whose ID is listID.
	listID      int
	familyIndex int32
}

// entryTail holds the text that follows the hash in a layout's latest entry without token IDs, and the values in that
// text. Most entries are accesses, which differ only in their hashes, so one comparison covers the rest of them.
type entryTail struct {
	text         []byte
	size, offset int64
}

// layoutPart is fixed text and the value that follows it.
type layoutPart struct {
	text []byte
	slot slot
}

const (
	// maxLayouts bounds a layoutCache. When it is full, it is emptied.
	maxLayouts = 4096
	// maxEntryValues bounds the unknown fields of a layout.
	maxEntryValues = 32
)

// layoutCache holds the layouts that a body has used.
type layoutCache struct {
	current *layout            // the layout of the previous entry
	known   map[string]*layout // by signature

	// Scratch buffers.
	values    []entryValue
	signature []byte
}

// entryValue is the position of a varying value in an entry, including the whitespace after it.
type entryValue struct {
	span
	slot slot
}

// findLayout returns the layout of the entry at offset i, or nil if the entry's syntax or key is invalid.
func (s *scanner) findLayout(i int) *layout {
	c := &s.layouts
	key, end, ok := s.locateValues(i)
	hashAt := slices.IndexFunc(c.values, func(v entryValue) bool { return v.slot == slotHash })
	if !ok || hashAt < 0 {
		return nil
	}
	hash, _, _, ok := s.scanHash(c.values[hashAt].start)
	if !ok {
		return nil
	}
	c.values = append(c.values, entryValue{start: end, slot: slotNone})

	// The signature identifies a layout. It consists of the hash's length and the entry's text, in which each value is
	// replaced by the number of its slot. Those numbers are control characters that JSON text cannot contain.
	c.signature = binary.AppendUvarint(c.signature[:0], uint64(len(hash)))
	at := i
	for _, v := range c.values {
		c.signature = append(append(c.signature, s.body[at:v.start]...), byte(v.slot))
		at = v.end
	}
	if l := c.known[string(c.signature)]; l != nil {
		return l
	}

	// The layout is new. Its key is validated once here, for all entries that share it.
	var d decoder
	k, err := d.decodeEventKey(nil, s.body[key.start:key.end])
	if err != nil || len(d.faults) > 0 {
		return nil
	}
	l := &layout{parts: make([]layoutPart, len(c.values))}
	l.family, l.rank = k.Family()
	at = i
	for n, v := range c.values {
		l.parts[n] = layoutPart{text: s.body[at:v.start], slot: v.slot}
		at = v.end
	}
	if c.known == nil || len(c.known) == maxLayouts {
		c.known = map[string]*layout{}
	}
	c.known[string(c.signature)] = l
	return l
}

// locateValues lists the varying values of the entry at offset i in s.layouts.values. It returns the position of the
// entry's key, and the offset after the entry.
func (s *scanner) locateValues(i int) (key span, end int, ok bool) {
	c := &s.layouts
	c.values = c.values[:0]
	// A value that is not listed counts as fixed text. That is always correct, and only makes the layout fit fewer
	// entries.
	forget := func(kind slot) {
		c.values = slices.DeleteFunc(c.values, func(v entryValue) bool { return v.slot == kind })
	}
	add := func(kind slot, i, next int) {
		if isKnown := kind <= slotParent; isKnown {
			forget(kind) // Of a repeated field, the last value counts.
		} else if len(c.values) >= maxEntryValues {
			return
		}
		c.values = append(c.values, entryValue{span{i, next}, kind})
	}
	scanKeyField := func(name []byte, i int) (next int, ok bool) {
		next, ok = s.skipValue(i, keyDepth)
		switch slices.IndexFunc(keyNames, func(known string) bool { return known == string(name) }) {
		case keyHash:
			add(slotHash, i, next)
		case -1: // an unknown field
			add(slotOtherKeyField, i, next)
		}
		return next, ok
	}
	end, ok = s.scanObject(i, func(name []byte, i int) (next int, ok bool) {
		if string(name) == entryFields[entryKey].Name {
			forget(slotHash)
			if bytes.HasPrefix(s.body[i:], []byte("{")) {
				next, ok = s.scanObject(i, scanKeyField)
				key = span{i, next}
				return next, ok
			}
		}
		kind := cmp.Or(entrySlots[string(name)], slotOtherEntryField)
		if kind == slotTokens {
			_, next, ok = s.scanTokenArray(i)
		}
		if !ok { // The value is not a valid array of token IDs, or belongs to another field.
			next, ok = s.skipValue(i, entryDepth)
		}
		add(kind, i, next)
		return next, ok
	})
	return key, end, ok
}
