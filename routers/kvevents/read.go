package kvevents

import (
	"errors"
	"math"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

var (
	errBatch = errors.New("not a batch of KV events")
	errValue = errors.New("invalid field value")
)

// Read reads a batch. Fields, tags and elements that it does not know are skipped; an event that
// makes no sense is counted in Lost. After an error, the events before it are there. They use
// the batch's memory, until the next Read.
func (b *Batch) Read(payload []byte) error {
	*b = Batch{Events: b.Events[:0], Rank: -1, hashes: b.hashes[:0], tokens: b.tokens[:0]}
	r := msgpack.Reader{Data: payload}
	whole, err := r.Next()
	if err != nil || whole.Kind != msgpack.Array || whole.N < 2 {
		return errBatch
	}
	at, err := r.Next()
	if err != nil {
		return err
	}
	if at.Kind != msgpack.Float && at.Kind != msgpack.Int {
		return errBatch
	}
	b.Time = at.Float()
	events, err := r.Next()
	if err != nil || events.Kind != msgpack.Array {
		return errBatch
	}
	for range events.N {
		if err := b.read(&r); err != nil {
			return err
		}
	}
	if whole.N > 2 {
		if rank, err := r.Next(); err == nil && isCount(rank) {
			b.Rank = int64(rank.N)
		}
	}
	return nil
}

// read reads an event. It fails only if the batch cannot be read on.
func (b *Batch) read(r *msgpack.Reader) error {
	start, hashes, tokens := r.At, len(b.hashes), len(b.tokens)
	var e Event
	err := b.event(&e, r)
	if err == nil {
		err = e.check()
	}
	if err != nil {
		b.Lost++
		b.hashes, b.tokens = b.hashes[:hashes], b.tokens[:tokens]
		r.At = start
		return r.Skip()
	}
	if e.Kind != 0 {
		b.Events = append(b.Events, e)
	}
	return nil
}

// check refuses an event whose blocks cannot be told apart.
func (e *Event) check() error {
	if e.Kind == Stored && len(e.Tokens) > 0 && len(e.Tokens) != len(e.Hashes)*e.BlockSize {
		return errValue
	}
	return nil
}

// The fields in arrays, after the tag.
var (
	storedFields = []string{"block_hashes", "parent_block_hash", "token_ids", "block_size", "lora_id", "medium",
		"lora_name", "extra_keys", "group_idx", "kv_cache_spec_kind", "kv_cache_spec_sliding_window", "locality"}
	removedFields = []string{"block_hashes", "medium", "group_idx", "locality"}
)

// event reads an event. Its kind stays 0 if the tag is unknown.
func (b *Batch) event(e *Event, r *msgpack.Reader) error {
	whole, err := r.Next()
	if err != nil {
		return err
	}
	switch {
	case whole.Kind == msgpack.Map:
		for range whole.N {
			name, err := r.Next()
			if err != nil {
				return err
			}
			if err := b.field(e, string(r.Bytes(name)), r); err != nil {
				return err
			}
		}
		return nil
	case whole.Kind != msgpack.Array || whole.N == 0:
		return errValue
	}
	if err := b.field(e, "type", r); err != nil {
		return err
	}
	var fields []string
	switch e.Kind {
	case Stored:
		fields = storedFields
	case Removed:
		fields = removedFields
	}
	known := min(whole.N-1, uint64(len(fields)))
	for _, name := range fields[:known] {
		if err := b.field(e, name, r); err != nil {
			return err
		}
	}
	for range whole.N - 1 - known {
		if err := r.Skip(); err != nil {
			return err
		}
	}
	return nil
}

// field reads the value of a field.
func (b *Batch) field(e *Event, name string, r *msgpack.Reader) error {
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
	default:
		return r.Skip()
	}
	v, err := r.Next()
	if err != nil || v.Kind == msgpack.Nil {
		return err
	}
	fits := v.IsText()
	switch name {
	case "type":
		e.Kind = kinds[string(r.Bytes(v))]
	case "medium":
		e.Medium = word(r.Bytes(v))
	case "lora_name":
		e.LoRA = string(r.Bytes(v))
	case "cache_salt":
		e.Salt = string(r.Bytes(v))
	case "kv_cache_spec_kind":
		e.Attention = word(r.Bytes(v))
	case "locality":
		e.Remote = string(r.Bytes(v)) == "REMOTE"
	case "parent_block_hash":
		e.HasParent, fits = true, true
		e.Parent, err = hashOf(v, r)
	case "block_size":
		e.BlockSize, fits = int(v.N), isCount(v)
	case "group_idx":
		e.Group, fits = int(v.N), isCount(v)
	case "lora_id":
		e.LoRA, fits = strconv.FormatUint(v.N, 10), isCount(v)
	}
	if !fits {
		return errValue
	}
	return err
}

// isCount reports whether a number can be a size or an index.
func isCount(v msgpack.Value) bool { return v.Kind == msgpack.Int && v.N <= math.MaxInt32 }

var kinds = map[string]Kind{"BlockStored": Stored, "BlockRemoved": Removed, "AllBlocksCleared": Cleared}

// word returns a string, without a copy if it is one of those that most events have.
func word(b []byte) string {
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

func (b *Batch) readHashes(e *Event, r *msgpack.Reader) error {
	list, err := r.Next()
	if err != nil {
		return err
	}
	if list.Kind != msgpack.Array {
		return errValue
	}
	start := len(b.hashes)
	b.hashes = slices.Grow(b.hashes, int(list.N))
	for range list.N {
		v, err := r.Next()
		if err != nil {
			return err
		}
		h, err := hashOf(v, r)
		if err != nil {
			return err
		}
		b.hashes = append(b.hashes, h)
	}
	e.Hashes = b.hashes[start:len(b.hashes):len(b.hashes)]
	return nil
}

// hashOf returns a block's name: a number, or the end of a longer hash, which is the same number.
func hashOf(v msgpack.Value, r *msgpack.Reader) (uint64, error) {
	switch v.Kind {
	case msgpack.Int:
		return v.N, nil
	case msgpack.Str, msgpack.Bin:
		long, n := r.Bytes(v), uint64(0)
		for _, x := range long[max(0, len(long)-numberSize):] {
			n = n<<8 | uint64(x)
		}
		return n, nil
	}
	return 0, errValue
}

func (b *Batch) readTokens(e *Event, r *msgpack.Reader) error {
	list, err := r.Next()
	if err != nil {
		return err
	}
	if list.Kind != msgpack.Array {
		return errValue
	}
	start := len(b.tokens)
	b.tokens = slices.Grow(b.tokens, int(list.N))
	all, ok := r.AppendTokens(b.tokens, list.N)
	if !ok {
		return errValue
	}
	b.tokens, e.Tokens = all, all[start:len(all):len(all)]
	return nil
}

// readExtraKeys reads, for each block, what it depends on beside its tokens: the adapter, images,
// and with the first block of a prompt the salt.
func (e *Event) readExtraKeys(r *msgpack.Reader) error {
	blocks, err := r.Next()
	if err != nil || blocks.Kind == msgpack.Nil {
		return err
	}
	if blocks.Kind != msgpack.Array {
		return errValue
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
			return errValue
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
