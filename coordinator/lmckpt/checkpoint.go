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

// magic is the start of a checkpoint file. A little-endian uint32 format version and one MessagePack map of
// sections follow.
const magic = "LMCKPT\x00\x00"

// formatVersion is the only supported version of the checkpoint and metadata files.
const formatVersion = 1

// Checkpoint is a parsed checkpoint file: the index of LMCache's coordinator at one point in time.
type Checkpoint struct {
	// Streams holds the event stream position of each MP server, sorted by instance ID.
	Streams      []directory.Cursor
	keys         []checkpointKey                  // least recently used first
	tokensByHash map[string]directory.ChunkTokens // chunk hash -> token IDs
	// Skipped is the number of keys that kvctrl cannot store, such as keys with an empty hash.
	Skipped int
}

// checkpointKey is a key in a checkpoint, with its usage and its placements.
type checkpointKey struct {
	chunks.Key
	lastAccess float64 // Unix time in seconds
	accesses   int64
	placements []chunks.Placement
}

// Keys returns the number of keys in the checkpoint, not counting skipped keys.
func (c *Checkpoint) Keys() int { return len(c.keys) }

// ReadCheckpoint parses a checkpoint file. Errors describe the defect in the file and are meant for operators.
func ReadCheckpoint(in io.Reader) (*Checkpoint, error) {
	buf := bufio.NewReaderSize(in, 64<<10)
	var header [len(magic) + 4]byte
	n, err := io.ReadFull(buf, header[:])
	switch {
	case errors.Is(err, io.EOF):
		return nil, errors.New("the file is empty")
	case err != nil && !errors.Is(err, io.ErrUnexpectedEOF):
		return nil, err
	case string(header[:min(n, len(magic))]) != magic[:min(n, len(magic))]:
		return nil, errors.New("the file is not a checkpoint of LMCache's MP coordinator")
	case err != nil:
		return nil, errTruncated
	}
	if v := binary.LittleEndian.Uint32(header[len(magic):]); v != formatVersion {
		return nil, fmt.Errorf("the file has format version %d, and this build reads %d", v, formatVersion)
	}
	c := &Checkpoint{tokensByHash: map[string]directory.ChunkTokens{}}
	r := &msgpackReader{decoder: msgpack.NewDecoder(buf)}
	cursors := map[string]*directory.Cursor{}
	cursorFor := func(instance string) *directory.Cursor {
		if cursors[instance] == nil {
			cursors[instance] = &directory.Cursor{
				Instance: instance,
				Next:     directory.StreamPosition{Seq: 1},
				Reported: -1,
				Revision: -1,
			}
		}
		return cursors[instance]
	}
	r.readMap(func(section string) {
		if section != "stream_cursors" && section != "server_config" && section != "key_directory" {
			r.skip(1) // The other sections can be derived from these three.
			return
		}
		r.readMap(func(field string) {
			switch field {
			case "cursors":
				r.readMap(func(instance string) { readCursor(r, cursorFor(instance)) })
			case "declarations":
				r.readArray(func() { readCapacities(r, cursorFor) })
			case "keys":
				r.readArray(func() { c.readKey(r) })
			case "bindings":
				r.readArray(func() { c.readTokens(r) })
			default:
				r.skip(1)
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
	for _, instance := range slices.Sorted(maps.Keys(cursors)) {
		c.Streams = append(c.Streams, *cursors[instance])
	}
	slices.SortStableFunc(c.keys, func(a, b checkpointKey) int { return cmp.Compare(a.lastAccess, b.lastAccess) })
	return c, nil
}

// readCursor reads the event stream position of one server: [incarnation, last sequence number, has gap, lost
// events or nil]. LMCache 0.5.7 added the last field.
func readCursor(r *msgpackReader, cursor *directory.Cursor) {
	extra := r.readTuple(&cursor.Incarnation, &cursor.Next.Seq, &cursor.Gap)
	cursor.Next.Seq++
	if len(extra) == 0 {
		return
	}
	switch lost := extra[0].(type) {
	case int64:
		cursor.Reported = lost
	case uint64: // MessagePack encodes numbers from 128 as unsigned.
		cursor.Reported = int64(min(lost, math.MaxInt64))
	}
}

// readCapacities reads the storage capacities that one server declared, [instance, incarnation, revision, [[tier,
// backend, bytes, shared], …]], into that server's cursor.
func readCapacities(r *msgpackReader, cursorFor func(instance string) *directory.Cursor) {
	var instance string
	var incarnation, revision int64
	var capacities []directory.DeclaredCapacity
	r.readTuple(&instance, &incarnation, &revision, func() {
		r.readArray(func() {
			var d directory.DeclaredCapacity
			r.readTuple(&d.Tier, &d.Backend, &d.Bytes, &d.Shared)
			capacities = append(capacities, d)
		})
	})
	cursor := cursorFor(instance)
	cursor.Revision = revision
	cursor.Capacities = capacities[:min(len(capacities), directory.MaxCapacities)]
	if cursor.Incarnation == 0 { // The checkpoint has no stream position for this server.
		cursor.Incarnation = incarnation
	}
}

// readTokens reads the token IDs of one chunk, [hash, offset of the first token, little-endian uint32 IDs], into
// c.tokensByHash. Invalid entries are ignored.
func (c *Checkpoint) readTokens(r *msgpackReader) {
	var content directory.ChunkTokens
	var tokens []byte
	r.readTuple(&content.Hash, &content.Offset, &tokens)
	if len(tokens) == 0 || len(tokens)%4 != 0 || !isStorable(&chunks.Key{Hash: content.Hash}) {
		return
	}
	ids := make([]uint32, len(tokens)/4)
	for i := range ids {
		ids[i] = binary.LittleEndian.Uint32(tokens[4*i:])
	}
	content.Packed, content.Width = directory.PackTokens(nil, ids)
	c.tokensByHash[string(content.Hash)] = content
}

// readKey reads one key and appends it to c.keys, or counts it in c.Skipped. The layout is [[hash, model, kv_rank,
// group, salt, optional tags], last access, accesses, [[instance, incarnation, tier, backend, bytes, shared], …]].
func (c *Checkpoint) readKey(r *msgpackReader) {
	var k checkpointKey
	var extra []any
	readIdentity := func() { extra = r.readTuple(&k.Hash, &k.Model, &k.Rank, &k.Group, &k.Salt) }
	readPlacements := func() {
		r.readArray(func() {
			var p chunks.Placement
			r.readTuple(&p.Instance, &p.Incarnation, &p.Tier, &p.Backend, &p.Size, &p.Shared)
			k.placements = append(k.placements, p)
		})
	}
	r.readTuple(readIdentity, &k.lastAccess, &k.accesses, readPlacements)
	var tagsOK bool
	k.Tags, tagsOK = parseTags(extra)
	k.Model, k.Tags = chunks.FromServer(k.Model, k.Tags)
	if !tagsOK || !isStorable(&k.Key) {
		c.Skipped++
		return
	}
	c.keys = append(c.keys, k)
}

// parseTags parses the fields that follow the salt in a key. Empty fields are ignored. The only known field holds
// the tags, as "x1-" followed by base64-encoded JSON. With any other field, ok is false: importing the key without
// that field would confuse it with a different key.
func parseTags(fields []any) (tags chunks.Tags, ok bool) {
	fields = slices.DeleteFunc(fields, func(v any) bool { return v == nil || v == "" })
	if len(fields) != 1 {
		return "", len(fields) == 0
	}
	encoded, hasPrefix := strings.CutPrefix(fmt.Sprint(fields[0]), "x1-")
	text, err := base64.RawURLEncoding.DecodeString(encoded)
	if !hasPrefix || err != nil || json.Unmarshal(text, &tags) != nil {
		return "", false
	}
	return unique.Make(tags).Value(), true
}

// isStorable reports whether a key is within the size limits of a Raft log entry and has valid tags.
func isStorable(k *chunks.Key) bool {
	return len(k.Hash) > 0 && len(k.Hash) <= chunks.MaxHash && max(len(k.Model), len(k.Salt)) <= fsm.MaxName &&
		(k.Tags == "" || k.Tags.Valid())
}

// ChunkSize infers the chunk size from the stored token IDs. The result is 0 if the checkpoint has no token IDs, or
// if its chunks differ in length.
func (c *Checkpoint) ChunkSize() int64 {
	size := 0
	for _, content := range c.tokensByHash {
		numTokens := len(content.Packed) / content.Width
		if size != 0 && numTokens != size {
			return 0
		}
		size = numTokens
	}
	return int64(size)
}

// errTruncated is returned if a checkpoint or metadata file ends prematurely.
var errTruncated = errors.New("the file is truncated: it was not written or copied completely")
