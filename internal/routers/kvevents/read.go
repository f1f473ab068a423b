package kvevents

import (
	"errors"
	"math"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

var (
	// errNotBatch is returned for a payload that is not an array of a timestamp and a list of events.
	errNotBatch = errors.New("not a batch of KV events")
	// errInvalidValue marks a malformed event, which Read skips.
	errInvalidValue = errors.New("invalid field value")
)

// hashBytes is the size of a block hash in an Event. Longer hashes are truncated to their last bytes.
const hashBytes = 8

// Read decodes a MessagePack payload into b, and replaces b's previous content. It skips unknown fields and event
// types. It also skips each malformed event, and counts it in b.Lost. After an error, b.Events holds the events that
// precede the error.
//
// Ownership: the events point into buffers of b, and are valid until the next call to Read.
func (b *Batch) Read(payload []byte) error {
	*b = Batch{Events: b.Events[:0], Rank: -1, hashes: b.hashes[:0], tokens: b.tokens[:0]}
	r := msgpack.Reader{Data: payload}
	header, err := r.Next()
	if err != nil || header.Kind != msgpack.Array || header.N < 2 {
		return errNotBatch
	}
	timestamp, err := r.Next()
	if err != nil {
		return err
	}
	if timestamp.Kind != msgpack.Float && timestamp.Kind != msgpack.Int {
		return errNotBatch
	}
	b.Time = timestamp.Float()
	events, err := r.Next()
	if err != nil || events.Kind != msgpack.Array {
		return errNotBatch
	}
	for range events.N {
		if err := b.readEvent(&r); err != nil {
			return err
		}
	}
	if header.N > 2 {
		if rank, err := r.Next(); err == nil && isSmallUint(rank) {
			b.Rank = int64(rank.N)
		}
	}
	return nil
}

// readEvent decodes the next event and appends it to b.Events. It skips a malformed event, and returns an error only if
// the rest of the payload cannot be decoded.
func (b *Batch) readEvent(r *msgpack.Reader) error {
	start := r.At
	numHashes := len(b.hashes)
	numTokens := len(b.tokens)
	var e Event
	err := b.decodeEvent(&e, r)
	if err == nil {
		err = e.validate()
	}
	if err != nil {
		b.Lost++
		b.hashes = b.hashes[:numHashes]
		b.tokens = b.tokens[:numTokens]
		r.At = start
		return r.Skip()
	}
	if e.Kind != 0 {
		b.Events = append(b.Events, e)
	}
	return nil
}

// validate rejects a Stored event whose token IDs do not divide into one block per hash.
func (e *Event) validate() error {
	if e.Kind == Stored && len(e.Tokens) > 0 && len(e.Tokens) != len(e.Hashes)*e.BlockSize {
		return errInvalidValue
	}
	return nil
}

// storedFields and removedFields list the fields of an array-encoded event in order, after the type tag.
var (
	storedFields = []string{"block_hashes", "parent_block_hash", "token_ids", "block_size", "lora_id", "medium",
		"lora_name", "extra_keys", "group_idx", "kv_cache_spec_kind", "kv_cache_spec_sliding_window", "locality"}
	removedFields = []string{"block_hashes", "medium", "group_idx", "locality"}
)

// decodeEvent decodes one map-encoded or array-encoded event into e. e.Kind stays 0 if the type tag is unknown.
func (b *Batch) decodeEvent(e *Event, r *msgpack.Reader) error {
	header, err := r.Next()
	if err != nil {
		return err
	}
	switch {
	case header.Kind == msgpack.Map:
		for range header.N {
			name, err := r.Next()
			if err != nil {
				return err
			}
			if err := b.decodeField(e, string(r.Bytes(name)), r); err != nil {
				return err
			}
		}
		return nil
	case header.Kind != msgpack.Array || header.N == 0:
		return errInvalidValue
	}
	if err := b.decodeField(e, "type", r); err != nil {
		return err
	}
	var fields []string
	switch e.Kind {
	case Stored:
		fields = storedFields
	case Removed:
		fields = removedFields
	}
	numKnown := min(header.N-1, uint64(len(fields)))
	for _, name := range fields[:numKnown] {
		if err := b.decodeField(e, name, r); err != nil {
			return err
		}
	}
	for range header.N - 1 - numKnown {
		if err := r.Skip(); err != nil {
			return err
		}
	}
	return nil
}

// decodeField decodes the value of the named field into e. It skips the value of an unknown field.
func (b *Batch) decodeField(e *Event, name string, r *msgpack.Reader) error {
	switch name {
	case "block_hashes":
		return b.readHashes(e, r)
	case "token_ids":
		return b.readTokens(e, r)
	case "extra_keys":
		return e.readExtraKeys(r)
	case "lookahead_token_ids":
		peek := *r
		if v, err := peek.Next(); err == nil && v.Kind == msgpack.Array && v.N > 0 {
			b.hasLookahead = true
		}
		return r.Skip()
	case "type", "parent_block_hash", "block_size", "lora_id", "medium", "lora_name", "cache_salt",
		"group_idx", "kv_cache_spec_kind", "locality":
		// These fields are scalars, and are decoded below.
	default:
		return r.Skip()
	}
	v, err := r.Next()
	if err != nil || v.Kind == msgpack.Nil {
		return err
	}
	isValid := v.IsText()
	switch name {
	case "type":
		e.Kind = kindByTag[string(r.Bytes(v))]
	case "medium":
		e.Medium = internString(r.Bytes(v))
	case "lora_name":
		e.LoRA = string(r.Bytes(v))
	case "cache_salt":
		e.Salt = string(r.Bytes(v))
	case "kv_cache_spec_kind":
		e.Attention = internString(r.Bytes(v))
	case "locality":
		e.Remote = string(r.Bytes(v)) == "REMOTE"
	case "parent_block_hash":
		e.HasParent = true
		isValid = true // decodeHash checks the type
		e.Parent, err = decodeHash(v, r)
	case "block_size":
		e.BlockSize = int(v.N)
		isValid = isSmallUint(v)
	case "group_idx":
		e.Group = int(v.N)
		isValid = isSmallUint(v)
	case "lora_id":
		e.LoRA = strconv.FormatUint(v.N, 10)
		isValid = isSmallUint(v)
	}
	if !isValid {
		return errInvalidValue
	}
	return err
}

// isSmallUint reports whether v is an integer from 0 to math.MaxInt32, and thus valid as a size or an index.
func isSmallUint(v msgpack.Value) bool { return v.Kind == msgpack.Int && v.N <= math.MaxInt32 }

// kindByTag maps vLLM's event type names to kinds.
var kindByTag = map[string]Kind{"BlockStored": Stored, "BlockRemoved": Removed, "AllBlocksCleared": Cleared}

// internString converts b to a string. It does not allocate for the values that occur in most events.
func internString(b []byte) string {
	switch string(b) {
	case "GPU":
		return "GPU"
	case "CPU":
		return "CPU"
	case "full_attention":
		return "full_attention"
	}
	return string(b)
}

// readHashes decodes the block_hashes array into e.Hashes, which points into b.hashes.
func (b *Batch) readHashes(e *Event, r *msgpack.Reader) error {
	list, err := r.Next()
	if err != nil {
		return err
	}
	if list.Kind != msgpack.Array {
		return errInvalidValue
	}
	start := len(b.hashes)
	b.hashes = slices.Grow(b.hashes, int(list.N))
	for range list.N {
		v, err := r.Next()
		if err != nil {
			return err
		}
		h, err := decodeHash(v, r)
		if err != nil {
			return err
		}
		b.hashes = append(b.hashes, h)
	}
	e.Hashes = b.hashes[start:len(b.hashes):len(b.hashes)]
	return nil
}

// decodeHash returns a block hash as an integer. vLLM sends either an integer or the full digest. The integer equals
// the last 8 bytes of the digest, in big-endian order.
func decodeHash(v msgpack.Value, r *msgpack.Reader) (uint64, error) {
	switch v.Kind {
	case msgpack.Int:
		return v.N, nil
	case msgpack.Str, msgpack.Bin:
		digest := r.Bytes(v)
		var hash uint64
		for _, octet := range digest[max(0, len(digest)-hashBytes):] {
			hash = hash<<8 | uint64(octet)
		}
		return hash, nil
	}
	return 0, errInvalidValue
}

// readTokens decodes the token_ids array into e.Tokens, which points into b.tokens.
func (b *Batch) readTokens(e *Event, r *msgpack.Reader) error {
	list, err := r.Next()
	if err != nil {
		return err
	}
	if list.Kind != msgpack.Array {
		return errInvalidValue
	}
	start := len(b.tokens)
	b.tokens = slices.Grow(b.tokens, int(list.N))
	tokens, ok := r.AppendTokens(b.tokens, list.N)
	if !ok {
		return errInvalidValue
	}
	b.tokens = tokens
	e.Tokens = tokens[start:len(tokens):len(tokens)]
	return nil
}

// readExtraKeys decodes extra_keys, which lists the inputs of each block's hash other than its tokens: the LoRA
// adapter, multimodal inputs, and the salt in the first block of a prompt. It sets e.Salt, and sets e.Other from the
// first block that has any other input.
func (e *Event) readExtraKeys(r *msgpack.Reader) error {
	blocks, err := r.Next()
	if err != nil || blocks.Kind == msgpack.Nil {
		return err
	}
	if blocks.Kind != msgpack.Array {
		return errInvalidValue
	}
	for i := range blocks.N {
		keys, err := r.Next()
		if err != nil {
			return err
		}
		if keys.Kind == msgpack.Nil {
			continue
		}
		if keys.Kind != msgpack.Array {
			return errInvalidValue
		}
		for range keys.N {
			start := r.At
			key, err := r.Next()
			if err != nil {
				return err
			}
			switch {
			case key.IsText() && (string(r.Bytes(key)) == e.LoRA || string(r.Bytes(key)) == e.Salt):
				continue
			case key.IsText() && i == 0 && !e.HasParent && e.Salt == "":
				e.Salt = string(r.Bytes(key))
				continue
			}
			if e.Other == 0 {
				e.Other = int(blocks.N - i)
			}
			r.At = start
			if err := r.Skip(); err != nil {
				return err
			}
		}
	}
	return nil
}
