package wire

import (
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// Lookup is a question about chunks: by keys, or by the tokens of a prompt.
type Lookup struct {
	Keys        []Key
	Tokens      []uint32
	Model, Salt string
	World       int      // ranks of the engine
	Instances   []string // only in questions for matches
	Tags        chunks.Tags
}

// Space returns whose chunks are asked for by tokens.
func (q *Lookup) Space() chunks.Space {
	return chunks.Space{Model: q.Model, Salt: q.Salt, Tags: q.Tags}
}

// Key is a key of LMCache, with its hash as the client wrote it.
type Key struct {
	chunks.Key
	Digits string
}

// MaxWorld is how many ranks an engine may have. LMCache's keys have room for 255.
const MaxWorld = 1024

// The fields of a lookup, and then those that only questions for matches have.
const (
	lookupKeys = iota
	lookupTokens
	lookupModel
	lookupWorld
	lookupSalt
	lookupTags
	lookupPacked
	lookupInstances
)

// The fields with which requests name chunks.
var (
	FieldKeys = rest.Field{Name: "keys", Kind: rest.KindAny,
		Doc:   "Keys to look up instead of token_ids, in the same format as in the response.",
		Shape: listOf(map[string]any{"$ref": "#/components/schemas/Key"})}
	FieldTokens = rest.Field{Name: "token_ids", Kind: rest.KindInts, Most: math.MaxUint32,
		Doc: "Token IDs of the whole prompt, starting with its first token."}
	FieldModel = rest.Field{Name: "model_name", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc: "Model name. Required with token IDs.", Shape: map[string]any{"pattern": `^[^@]*$`}}
	FieldWorld = rest.Field{Name: "world_size", Kind: rest.KindInt, Least: 1, Most: MaxWorld,
		Doc: "World size (number of ranks) of the engine. Default: 1."}
	FieldSalt = rest.Field{Name: "cache_salt", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc:   "Tenant (cache salt). Default: none.",
		Shape: map[string]any{"pattern": `^[^@/\\\x00]*$`, "maxLength": 128}}
	FieldTags = rest.Field{Name: "tags", Kind: rest.KindTexts, Check: isTags,
		Doc:   "Exact set of tags on the keys, such as lora. Default: no tags, which matches the base model.",
		Shape: map[string]any{"propertyNames": map[string]any{"minLength": 1}}}
	FieldPacked = rest.Field{Name: "tokens_b64", Kind: rest.KindString,
		Doc:   "Alternative to token_ids: the token IDs as base64-encoded little-endian uint32.",
		Shape: map[string]any{"pattern": `^([A-Za-z0-9+/]{16})*([A-Za-z0-9+/]{6}==|[A-Za-z0-9+/]{11}=)?$`}}
	FieldInstances = rest.Field{Name: "instance_ids", Kind: rest.KindAny,
		Doc: "Only these MP servers. Default: all.", Shape: listOf(map[string]any{"type": "string"})}

	lookupFields = rest.Schema{FieldKeys, FieldTokens, FieldModel, FieldWorld, FieldSalt, FieldTags, FieldPacked,
		FieldInstances}
	lookupNames = lookupFields.Names()
)

func listOf(items map[string]any) map[string]any {
	return map[string]any{"type": "array", "items": items}
}

// ReadLookup reads the body of POST /directory/lookup. Errors are those of package rest.
//
// Ownership: into does not refer to body, and its memory is used again.
func ReadLookup(body []byte, into *Lookup) error {
	return into.read(body, lookupPacked, func([]rest.Value) error {
		switch {
		case (len(into.Keys) > 0) == (len(into.Tokens) > 0):
			return errors.New("supply exactly one of 'keys' or 'token_ids'")
		case len(into.Tokens) > 0 && into.Model == "":
			return errors.New("'model_name' is required with 'token_ids'")
		}
		return nil
	})
}

// ReadMatch reads the body of POST /directory/match, in the same way. World is 0 if any number of ranks will do.
func ReadMatch(body []byte, into *Lookup) error {
	return into.read(body, len(lookupFields), func(v []rest.Value) error {
		into.World = int(v[lookupWorld].Int())
		switch {
		case v[lookupPacked].Present == v[lookupTokens].Present:
			return errors.New("supply exactly one of 'token_ids' or 'tokens_b64'")
		case into.Model == "":
			return errors.New("'model_name' is required")
		}
		return nil
	})
}

// ReadBlend reads the body of POST /directory/blend-lookup, in the same way. It may ask for nothing.
func ReadBlend(body []byte, into *Lookup) error {
	return into.read(body, lookupInstances, func(v []rest.Value) error {
		switch {
		case v[lookupPacked].Present && v[lookupTokens].Present:
			return errors.New("supply only one of 'token_ids' or 'tokens_b64'")
		case len(into.Tokens) > 0 && into.Model == "":
			return errors.New("'model_name' is required with 'tokens_b64'")
		}
		return nil
	})
}

// idPool keeps slices of up to keepIDs token ids.
var idPool = sync.Pool{New: func() any { return new([]int64) }}

const keepIDs = 1 << 18

// read reads the first fields, the usual form of them in one pass. Anything else is checked first.
func (q *Lookup) read(body []byte, fields int, check func([]rest.Value) error) (err error) {
	ids := idPool.Get().(*[]int64)
	defer func() {
		if cap(*ids) <= keepIDs {
			idPool.Put(ids)
		}
	}()
	*q = Lookup{Keys: q.Keys[:0], Tokens: q.Tokens[:0], Instances: q.Instances[:0]}
	var raw [lookupInstances + 1][]byte
	v, odd := make([]rest.Value, fields), -1
	found, usual := rest.ScanObject(body, lookupNames[:fields], lookupTokens, raw[:], (*ids)[:0])
	if *ids = found; usual {
		q.Tokens, odd = rest.TokenIDs(found, q.Tokens)
		for i := range v {
			v[i].Raw = raw[i]
		}
	} else if body, err = rest.Document(body); err == nil {
		v = lookupFields[:fields].Find(body)
	} else {
		return err
	}

	var d decoder
	keys := v[lookupKeys].Raw
	d.list([]any{"body", "keys"}, keys, func(loc []any, raw []byte) {
		k, err := d.key(loc, raw)
		if err != nil && d.invalid == nil {
			d.invalid = err
		}
		q.Keys = append(q.Keys, k)
	})
	if usual && odd < 0 {
		v[lookupTokens] = rest.Value{Present: raw[lookupTokens] != nil}
		lookupFields[lookupModel:fields].Read(v[lookupModel:], body, inBody, &d.faults)
	} else {
		lookupFields[lookupTokens:fields].Read(v[lookupTokens:], body, inBody, &d.faults)
		q.Tokens, _ = rest.TokenIDs(v[lookupTokens].Ints, q.Tokens[:0])
	}
	q.Model, q.World, q.Salt = v[lookupModel].Str, max(int(v[lookupWorld].Int()), 1), v[lookupSalt].Str
	q.Tags, _ = TagsOf(v[lookupTags].Texts) // whose error isTags has reported
	if fields > lookupPacked && v[lookupPacked].Present {
		if q.Tokens, err = Unpack(v[lookupPacked].Str, q.Tokens); err != nil {
			d.refuse([]any{"body", "tokens_b64"}, v[lookupPacked].Raw, err)
		}
	}
	if fields > lookupInstances {
		d.list([]any{"body", "instance_ids"}, v[lookupInstances].Raw, func(loc []any, raw []byte) {
			id, ok := rest.Text(raw)
			if !ok {
				d.fault(loc, raw, rest.Fault{Type: "string_type", Msg: "Input should be a valid string"})
			}
			q.Instances = append(q.Instances, id)
		})
	}
	if len(d.faults) == 0 && d.invalid != nil {
		d.refuse([]any{"body", "keys"}, keys, d.invalid)
	}
	if len(d.faults) == 0 {
		if err := check(v); err != nil {
			d.refuse(inBody, body, err)
		}
	}
	if len(d.faults) > 0 {
		return d.faults
	}
	return nil
}

var inBody = []any{"body"}

// Unpack appends the token ids that FieldPacked has.
func Unpack(text string, into []uint32) ([]uint32, error) {
	raw, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return into, fmt.Errorf("tokens_b64 is not valid base64: %w", err)
	}
	if len(raw)%4 != 0 {
		return into, fmt.Errorf("tokens_b64 byte length %d is not a multiple of 4 (malformed uint32 token buffer)",
			len(raw))
	}
	for ; len(raw) > 0; raw = raw[4:] {
		into = append(into, binary.LittleEndian.Uint32(raw))
	}
	return into, nil
}

// TagsOf returns the tags in a map. The error says what is wrong with them, in LMCache's words if it has any.
func TagsOf(all map[string]string) (chunks.Tags, error) {
	if _, nameless := all[""]; nameless {
		return "", errors.New("tags require non-empty string names and string values")
	}
	tags := chunks.NewTags(all)
	if len(tags) > chunks.MaxTags {
		return "", fmt.Errorf("tags have %d bytes, the limit is %d", len(tags), chunks.MaxTags)
	}
	return tags, nil
}

func isTags(v rest.Value) error {
	_, err := TagsOf(v.Texts)
	return err
}

// AppendTags appends tags as JSON.
func AppendTags(b []byte, tags chunks.Tags) []byte {
	if tags == "" {
		return append(b, `{}`...)
	}
	text, _ := rest.PlainJSON(tags.Map()) // texts are always valid
	return append(b, text...)
}
