package lmckpt

import (
	"errors"
	"fmt"
	"io"
	"unique"

	"github.com/vmihailenco/msgpack/v5"
	"github.com/vmihailenco/msgpack/v5/msgpcode"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// msgpackReader decodes MessagePack with a sticky error: after the first failure, err is set and reads do nothing.
type msgpackReader struct {
	decoder *msgpack.Decoder
	err     error
}

// recordError sets r.err to an operator-facing form of err, unless err is nil or r.err is already set.
func (r *msgpackReader) recordError(err error) {
	switch {
	case r.err != nil:
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		r.err = errTruncated
	case err != nil:
		r.err = fmt.Errorf("the file is damaged: %w", err)
	}
}

// readMap reads a map with string keys. For each key, readMap calls readValue, which must consume the value.
func (r *msgpackReader) readMap(readValue func(name string)) {
	for range r.readLength(r.decoder.DecodeMapLen) {
		name, err := r.decoder.DecodeString()
		r.recordError(err)
		if r.err == nil {
			readValue(name)
		}
		if r.err != nil {
			return
		}
	}
}

// readArray reads an array. For each element, readArray calls readElement, which must consume the element.
func (r *msgpackReader) readArray(readElement func()) {
	for range r.readLength(r.decoder.DecodeArrayLen) {
		readElement()
		if r.err != nil {
			return
		}
	}
}

// readLength returns the length of the next map or array, or 0 after an error.
func (r *msgpackReader) readLength(decodeLength func() (int, error)) int {
	if r.err != nil {
		return 0
	}
	n, err := decodeLength()
	r.recordError(err)
	return max(0, n)
}

// readContainer reads the header of an array or map, and returns the number of values that follow it. If the next
// value is of another type, it reads nothing and ok is false.
func (r *msgpackReader) readContainer() (values int, ok bool) {
	code, _ := r.decoder.PeekCode() // The caller's next read returns the same error.
	switch {
	case msgpcode.IsFixedArray(code), code == msgpcode.Array16, code == msgpcode.Array32:
		return r.readLength(r.decoder.DecodeArrayLen), true
	case msgpcode.IsFixedMap(code), code == msgpcode.Map16, code == msgpcode.Map32:
		return 2 * r.readLength(r.decoder.DecodeMapLen), true
	}
	return 0, false
}

// skip discards n values. The decoder's Skip is recursive, so deeply nested values would overflow the stack.
func (r *msgpackReader) skip(n int) {
	for ; n > 0 && r.err == nil; n-- {
		values, ok := r.readContainer()
		if !ok {
			r.recordError(r.decoder.Skip())
		}
		n += values
	}
}

// skippedContainer stands for an array or map that is not empty.
type skippedContainer struct{}

// readScalar reads a value of any type. It returns nil for an empty array or map, and skips any other, because the
// decoder would allocate its declared length, which may be damaged.
func (r *msgpackReader) readScalar() any {
	values, ok := r.readContainer()
	switch {
	case !ok:
		v, err := r.decoder.DecodeInterfaceLoose()
		r.recordError(err)
		return v
	case values == 0:
		return nil
	}
	r.skip(values)
	return skippedContainer{}
}

// readTuple decodes an array into fields, by position. Each field is a pointer, or a func() that consumes a nested
// value. Additional elements, which newer LMCache versions may write, are returned.
func (r *msgpackReader) readTuple(fields ...any) (extra []any) {
	n := r.readLength(r.decoder.DecodeArrayLen)
	if r.err == nil && n < len(fields) {
		r.recordError(fmt.Errorf("%d fields, want %d", n, len(fields)))
	}
	for i := 0; i < n && r.err == nil; i++ {
		if i >= len(fields) {
			extra = append(extra, r.readScalar())
			continue
		}
		switch v := fields[i].(type) {
		case func():
			v()
		case *string: // Names repeat for every key, so they are interned.
			r.recordError(r.decoder.Decode(v))
			*v = unique.Make(*v).Value()
		case *[]byte: // DecodeBytes would allocate the declared length, which may be damaged, before it reads.
			s, err := r.decoder.DecodeString()
			r.recordError(err)
			*v = []byte(s)
		case *chunks.Tier:
			name, err := r.decoder.DecodeString()
			*v = chunks.L1
			if name == chunks.L2.String() {
				*v = chunks.L2
			}
			r.recordError(err)
			if r.err == nil && name != v.String() {
				r.recordError(fmt.Errorf("field %d is %.100s", i+1, name))
			}
		default:
			r.recordError(r.decoder.Decode(v))
		}
	}
	return extra
}
