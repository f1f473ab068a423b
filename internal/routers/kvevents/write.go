package kvevents

import "github.com/kvctrl/kvctrl/internal/encoding/msgpack"

// Form selects the MessagePack encoding of events.
type Form uint8

// The two encodings of an event.
const (
	Maps   Form = iota // a map with named fields, as in vLLM 0.24 and later
	Arrays             // an array with positional fields, for routers from before June 2026
)

// AppendBatch appends the payload of one message to dst, and returns the extended slice. timestamp is in seconds since
// the Unix epoch.
//
// A router may reject a whole batch because of one unknown field or event type, so AppendBatch writes only those that
// all routers know. The exception is Salt: vllm-router cannot distinguish salted from unsalted prompts, so the caller
// must not send it salted blocks at all.
func AppendBatch(dst []byte, timestamp float64, events []Event, form Form) []byte {
	dst = msgpack.AppendArray(dst, 3) // timestamp, events, rank
	dst = msgpack.AppendFloat(dst, timestamp)
	dst = msgpack.AppendArray(dst, len(events))
	for i := range events {
		dst = form.appendEvent(dst, &events[i])
	}
	return msgpack.AppendUint(dst, 0) // Dynamo rejects batches without a rank
}

// appendEvent appends one event of any kind.
func (f Form) appendEvent(dst []byte, e *Event) []byte {
	switch e.Kind {
	case Stored:
		return f.appendStored(dst, e)
	case Removed:
		dst = f.appendHeader(dst, 3, "BlockRemoved")
		dst = appendHashes(f.appendKey(dst, "block_hashes"), e.Hashes)
		return appendStringOrNil(f.appendKey(dst, "medium"), e.Medium)
	}
	return f.appendHeader(dst, 1, "AllBlocksCleared")
}

// appendStored appends a BlockStored event.
func (f Form) appendStored(dst []byte, e *Event) []byte {
	// Dynamo reads the salt from cache_salt. llm-d reads it from the extra_keys of a prompt's first block, like vLLM.
	hasCacheSalt := e.Salt != "" && f == Maps
	hasExtraKeys := e.Salt != "" && !e.HasParent
	// An array omits an empty lora_name, unless extra_keys follows it.
	hasLoRAName := f != Arrays || e.LoRA != "" || hasExtraKeys
	numFields := 7 // from the type tag to medium
	for _, isPresent := range [...]bool{hasLoRAName, hasCacheSalt, hasExtraKeys} {
		if isPresent {
			numFields++
		}
	}

	dst = f.appendHeader(dst, numFields, "BlockStored")
	dst = appendHashes(f.appendKey(dst, "block_hashes"), e.Hashes)
	dst = f.appendKey(dst, "parent_block_hash")
	if e.HasParent {
		dst = msgpack.AppendUint(dst, e.Parent)
	} else {
		dst = msgpack.AppendNil(dst)
	}
	dst = msgpack.AppendUint32s(f.appendKey(dst, "token_ids"), e.Tokens)
	dst = msgpack.AppendUint(f.appendKey(dst, "block_size"), uint64(e.BlockSize))
	dst = msgpack.AppendNil(f.appendKey(dst, "lora_id"))
	dst = appendStringOrNil(f.appendKey(dst, "medium"), e.Medium)
	if hasLoRAName {
		dst = appendStringOrNil(f.appendKey(dst, "lora_name"), e.LoRA)
	}
	if hasCacheSalt {
		dst = msgpack.AppendStr(f.appendKey(dst, "cache_salt"), e.Salt)
	}
	if hasExtraKeys {
		dst = msgpack.AppendArray(f.appendKey(dst, "extra_keys"), len(e.Hashes))
		for i := range e.Hashes {
			if i == 0 {
				dst = msgpack.AppendStr(msgpack.AppendArray(dst, 1), e.Salt)
			} else {
				dst = msgpack.AppendNil(dst)
			}
		}
	}
	return dst
}

// appendHeader appends the map or array header of an event, and the event's type tag. numFields includes the tag.
func (f Form) appendHeader(dst []byte, numFields int, tag string) []byte {
	if f == Arrays {
		dst = msgpack.AppendArray(dst, numFields)
	} else {
		dst = msgpack.AppendMap(dst, numFields)
	}
	return msgpack.AppendStr(f.appendKey(dst, "type"), tag)
}

// appendKey appends the name of a field in the map encoding. In the array encoding, it appends nothing.
func (f Form) appendKey(dst []byte, name string) []byte {
	if f == Arrays {
		return dst
	}
	return msgpack.AppendStr(dst, name)
}

// appendHashes appends block hashes as an array of unsigned integers.
func appendHashes(dst []byte, hashes []uint64) []byte {
	dst = msgpack.AppendArray(dst, len(hashes))
	for _, h := range hashes {
		dst = msgpack.AppendUint(dst, h)
	}
	return dst
}

// appendStringOrNil appends s, or nil if s is empty.
func appendStringOrNil(dst []byte, s string) []byte {
	if s == "" {
		return msgpack.AppendNil(dst)
	}
	return msgpack.AppendStr(dst, s)
}
