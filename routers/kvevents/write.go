package kvevents

import "github.com/kvctrl/kvctrl/internal/encoding/msgpack"

// Form is how events are written.
type Form uint8

const (
	Maps   Form = iota // as vLLM from 0.24 on
	Arrays             // as before, for routers from before June 2026
)

// AppendBatch writes a batch. Routers refuse a whole batch for a field or a tag that they do
// not know, so only those are written that all of them know. The exception is Salt: vllm-router
// cannot tell prompts with a salt from others, so such blocks must not be sent to it at all.
func AppendBatch(dst []byte, at float64, events []Event, form Form) []byte {
	dst = msgpack.AppendFloat(msgpack.AppendArray(dst, 3), at)
	dst = msgpack.AppendArray(dst, len(events))
	for i := range events {
		dst = form.appendEvent(dst, &events[i])
	}
	return msgpack.AppendUint(dst, 0) // Dynamo refuses batches without a rank
}

func (f Form) appendEvent(dst []byte, e *Event) []byte {
	switch e.Kind {
	case Stored:
		return f.appendStored(dst, e)
	case Removed:
		dst = appendHashes(f.key(f.begin(dst, 3, "BlockRemoved"), "block_hashes"), e.Hashes)
		return appendOptional(f.key(dst, "medium"), e.Medium)
	}
	return f.begin(dst, 1, "AllBlocksCleared")
}

func (f Form) appendStored(dst []byte, e *Event) []byte {
	salted := e.Salt != ""
	begins := salted && !e.HasParent
	fields := 8
	switch {
	case f == Maps && begins:
		fields = 10
	case f == Maps && salted, begins:
		fields = 9
	case f == Arrays && e.LoRA == "":
		fields = 7
	}
	dst = appendHashes(f.key(f.begin(dst, fields, "BlockStored"), "block_hashes"), e.Hashes)
	dst = f.key(dst, "parent_block_hash")
	if e.HasParent {
		dst = msgpack.AppendUint(dst, e.Parent)
	} else {
		dst = msgpack.AppendNil(dst)
	}
	dst = msgpack.AppendArray(f.key(dst, "token_ids"), len(e.Tokens))
	for _, t := range e.Tokens {
		dst = msgpack.AppendUint(dst, uint64(t))
	}
	dst = msgpack.AppendUint(f.key(dst, "block_size"), uint64(e.BlockSize))
	dst = msgpack.AppendNil(f.key(dst, "lora_id"))
	dst = appendOptional(f.key(dst, "medium"), e.Medium)
	if fields > 7 {
		dst = appendOptional(f.key(dst, "lora_name"), e.LoRA)
	}
	if f == Maps && salted { // for Dynamo
		dst = msgpack.AppendStr(f.key(dst, "cache_salt"), e.Salt)
	}
	if begins { // for llm-d: with the first block of a prompt, as vLLM does
		dst = msgpack.AppendArray(f.key(dst, "extra_keys"), len(e.Hashes))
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

// begin begins an event with so many fields, of which the tag is the first.
func (f Form) begin(dst []byte, fields int, tag string) []byte {
	if f == Arrays {
		return msgpack.AppendStr(msgpack.AppendArray(dst, fields), tag)
	}
	return msgpack.AppendStr(f.key(msgpack.AppendMap(dst, fields), "type"), tag)
}

// key writes the name of a field, which arrays leave out.
func (f Form) key(dst []byte, name string) []byte {
	if f == Arrays {
		return dst
	}
	return msgpack.AppendStr(dst, name)
}

func appendHashes(dst []byte, hashes []uint64) []byte {
	dst = msgpack.AppendArray(dst, len(hashes))
	for _, h := range hashes {
		dst = msgpack.AppendUint(dst, h)
	}
	return dst
}

func appendOptional(dst []byte, s string) []byte {
	if s == "" {
		return msgpack.AppendNil(dst)
	}
	return msgpack.AppendStr(dst, s)
}
