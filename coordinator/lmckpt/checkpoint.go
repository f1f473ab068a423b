package lmckpt

import (
	"bufio"
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"unique"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
)

// A checkpoint is this, a version (uint32, little endian) and one msgpack map of sections.
const magic = "LMCKPT\x00\x00"

const version = 1

// Checkpoint is what a coordinator knew of the fleet's caches.
type Checkpoint struct {
	// Streams are how far the reports of each server had come.
	Streams  []directory.Cursor           // by instance
	keys     []key                        // in the order in which they were needed last, the oldest first
	contents map[string]directory.Content // by hash
	// Skipped are keys that cannot be stored here, such as those with an empty hash.
	Skipped int
}

// key is one rank's part of one chunk.
type key struct {
	chunks.Key
	needed     float64 // Unix seconds
	accesses   int64
	placements []chunks.Placement
}

// Keys returns how many keys there are.
func (c *Checkpoint) Keys() int { return len(c.keys) }

// ReadCheckpoint reads a checkpoint. Its errors say what is wrong with the file.
func ReadCheckpoint(in io.Reader) (*Checkpoint, error) {
	buf := bufio.NewReaderSize(in, 64<<10)
	var head [len(magic) + 4]byte
	n, err := io.ReadFull(buf, head[:])
	switch {
	case errors.Is(err, io.EOF):
		return nil, errors.New("the file is empty")
	case err != nil && !errors.Is(err, io.ErrUnexpectedEOF):
		return nil, err
	case string(head[:min(n, len(magic))]) != magic[:min(n, len(magic))]:
		return nil, errors.New("the file is not a checkpoint of LMCache's MP coordinator")
	case err != nil:
		return nil, errHalf
	}
	if v := binary.LittleEndian.Uint32(head[len(magic):]); v != version {
		return nil, fmt.Errorf("the file has format version %d, and this build reads %d", v, version)
	}
	c, r := &Checkpoint{contents: map[string]directory.Content{}}, &reader{in: msgpack.NewDecoder(buf)}
	streams := map[string]*directory.Cursor{}
	stream := func(instance string) *directory.Cursor {
		if streams[instance] == nil {
			streams[instance] = &directory.Cursor{Instance: instance, Next: directory.Place{Seq: 1}, Reported: -1,
				Revision: -1}
		}
		return streams[instance]
	}
	r.each(func(section string) {
		if section != "stream_cursors" && section != "server_config" && section != "key_directory" {
			r.fail(r.in.Skip()) // the others follow from these
			return
		}
		r.each(func(field string) {
			switch field {
			case "cursors":
				r.each(func(instance string) { readCursor(r, stream(instance)) })
			case "declarations":
				r.rows(func() { readCapacities(r, stream) })
			case "keys":
				r.rows(func() { c.readKey(r) })
			case "bindings":
				r.rows(func() { c.readContent(r) })
			default:
				r.fail(r.in.Skip())
			}
		})
	})
	if r.err == nil {
		if _, err := buf.ReadByte(); err == nil {
			r.err = errors.New("the file is damaged: unexpected data after the end")
		}
	}
	if r.err != nil {
		return nil, r.err
	}
	for _, instance := range slices.Sorted(maps.Keys(streams)) {
		c.Streams = append(c.Streams, *streams[instance])
	}
	slices.SortStableFunc(c.keys, func(a, b key) int { return cmp.Compare(a.needed, b.needed) })
	return c, nil
}

// readCursor reads [incarnation, last seq, gap, events lost or nil]. The last one is there since 0.5.7.
func readCursor(r *reader, s *directory.Cursor) {
	more := r.row(&s.Incarnation, &s.Next.Seq, &s.Gap)
	s.Next.Seq++
	if len(more) == 0 {
		return
	}
	switch lost := more[0].(type) {
	case int64:
		s.Reported = lost
	case uint64: // from 128 on
		s.Reported = int64(min(lost, math.MaxInt64))
	}
}

// readCapacities reads [instance, incarnation, revision, [[tier, backend, bytes, shared], …]].
func readCapacities(r *reader, stream func(instance string) *directory.Cursor) {
	var instance string
	var incarnation, revision int64
	var all []directory.Declared
	r.row(&instance, &incarnation, &revision, func() {
		r.rows(func() {
			var d directory.Declared
			r.row(&d.Tier, &d.Backend, &d.Bytes, &d.Shared)
			all = append(all, d)
		})
	})
	s := stream(instance)
	s.Revision, s.Capacities = revision, all[:min(len(all), directory.MaxCapacities)]
	if s.Incarnation == 0 { // it has no cursor
		s.Incarnation = incarnation
	}
}

// readContent reads [hash, position of the first token, tokens].
func (c *Checkpoint) readContent(r *reader) {
	var one directory.Content
	var tokens []byte
	r.row(&one.Hash, &one.Offset, &tokens)
	if len(tokens) == 0 || len(tokens)%4 != 0 || !storable(&chunks.Key{Hash: one.Hash}) {
		return
	}
	ids := make([]uint32, len(tokens)/4)
	for i := range ids {
		ids[i] = binary.LittleEndian.Uint32(tokens[4*i:])
	}
	one.Packed, one.Width = directory.PackTokens(nil, ids)
	c.contents[string(one.Hash)] = one
}

// readKey reads [[hash, model, kv_rank, group, salt, tags if any], last access, accesses, [[instance,
// incarnation, tier, backend, bytes, shared], …]].
func (c *Checkpoint) readKey(r *reader) {
	var k key
	var more []any
	r.row(func() { more = r.row(&k.Hash, &k.Model, &k.Rank, &k.Group, &k.Salt) }, &k.needed, &k.accesses, func() {
		r.rows(func() {
			var p chunks.Placement
			r.row(&p.Instance, &p.Incarnation, &p.Tier, &p.Backend, &p.Size, &p.Shared)
			k.placements = append(k.placements, p)
		})
	})
	var known bool
	if k.Tags, known = tagsOf(more); !known || !storable(&k.Key) {
		c.Skipped++
		return
	}
	c.keys = append(c.keys, k)
}

// tagsOf reads what follows the salt in a key: its tags, as "x1-" and their JSON in base64, which is how LMCache has
// them in the names of objects, too. With anything else in its name, a key is not the one that it seems to be.
func tagsOf(more []any) (tags chunks.Tags, known bool) {
	more = slices.DeleteFunc(more, func(v any) bool {
		return v == nil || slices.Contains([]string{"", "[]", "map[]"}, fmt.Sprint(v))
	})
	if len(more) != 1 {
		return "", len(more) == 0
	}
	token, known := strings.CutPrefix(fmt.Sprint(more[0]), "x1-")
	text, err := base64.RawURLEncoding.DecodeString(token)
	if !known || err != nil || json.Unmarshal(text, &tags) != nil {
		return "", false
	}
	return unique.Make(tags).Value(), true
}

// storable reports whether the log takes a key.
func storable(k *chunks.Key) bool {
	return len(k.Hash) > 0 && len(k.Hash) <= chunks.MaxHash && max(len(k.Model), len(k.Salt)) <= fsm.MaxName &&
		(k.Tags == "" || k.Tags.Valid())
}

// ChunkSize returns the chunk size of the fleet if the contents of chunks tell it, or else 0.
func (c *Checkpoint) ChunkSize() int64 {
	size := 0
	for _, one := range c.contents {
		n := len(one.Packed) / one.Width
		if size != 0 && n != size {
			return 0
		}
		size = n
	}
	return int64(size)
}

var errHalf = errors.New("the file is truncated: it was not written or copied completely")

// reader reads msgpack. After an error, there is nothing more.
type reader struct {
	in  *msgpack.Decoder
	err error
}

func (r *reader) fail(err error) {
	switch {
	case r.err != nil:
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		r.err = errHalf
	case err != nil:
		r.err = fmt.Errorf("the file is damaged: %w", err)
	}
}

// each reads the keys of a map, and one the value of each.
func (r *reader) each(one func(name string)) {
	for range r.count(r.in.DecodeMapLen) {
		name, err := r.in.DecodeString()
		if r.fail(err); r.err == nil {
			one(name)
		}
		if r.err != nil {
			return
		}
	}
}

// rows reads a list, and one each element.
func (r *reader) rows(one func()) {
	for range r.count(r.in.DecodeArrayLen) {
		if one(); r.err != nil {
			return
		}
	}
}

func (r *reader) count(read func() (int, error)) int {
	if r.err != nil {
		return 0
	}
	n, err := read()
	r.fail(err)
	return max(0, n)
}

// row reads a list of these fields: functions read what is a list itself. There may be more fields, of a newer
// version, which are returned.
func (r *reader) row(fields ...any) (more []any) {
	n := r.count(r.in.DecodeArrayLen)
	if r.err == nil && n < len(fields) {
		r.fail(fmt.Errorf("%d fields, want %d", n, len(fields)))
	}
	for i := 0; i < n && r.err == nil; i++ {
		if i >= len(fields) {
			v, err := r.in.DecodeInterfaceLoose()
			r.fail(err)
			more = append(more, v)
			continue
		}
		switch v := fields[i].(type) {
		case func():
			v()
		case *string: // names come a million times
			r.fail(r.in.Decode(v))
			*v = unique.Make(*v).Value()
		case *chunks.Tier:
			name, err := r.in.DecodeString()
			if *v = chunks.L1; name == chunks.L2.String() {
				*v = chunks.L2
			}
			if r.fail(err); r.err == nil && name != v.String() {
				r.fail(fmt.Errorf("field %d is %.100s", i+1, name))
			}
		default:
			r.fail(r.in.Decode(v))
		}
	}
	return more
}
