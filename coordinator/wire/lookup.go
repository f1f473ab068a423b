package wire

import (
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
)

// Lookup is a parsed lookup request. A request selects chunks either by Keys, or by the Tokens of a prompt together
// with the prompt's model, salt, tags and world size.
type Lookup struct {
	Keys        []Key
	Tokens      []uint32
	Model, Salt string
	World       int      // world size of the engine
	Instances   []string // match requests only: the MP servers to consider; empty means all
	Tags        chunks.Tags
}

// Namespace returns the namespace (model, salt and tags) in which the request's token IDs are looked up.
func (q *Lookup) Namespace() chunks.Namespace {
	return chunks.Namespace{Model: q.Model, Salt: q.Salt, Tags: q.Tags}
}

// MaxWorld is the largest world size that a request may specify. LMCache's key format encodes at most 255.
const MaxWorld = 1024

// Indexes into lookupFields. ReadLookup accepts the fields before lookupPacked, ReadBlend those before
// lookupInstances, and ReadMatch all of them.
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

// The request fields that select chunks. Several endpoints share these schemas.
var (
	FieldKeys = rest.Field{Name: "keys", Kind: rest.KindAny,
		Doc:   "Keys to look up instead of token_ids, in the same format as in the response.",
		Shape: arraySchema(map[string]any{"$ref": "#/components/schemas/Key"})}
	FieldTokens = rest.Field{Name: "token_ids", Kind: rest.KindInts, Max: math.MaxUint32,
		MaxItems: prompt.MaxCoordinatorTokens,
		Doc:      "Token IDs of the whole prompt, starting with its first token."}
	FieldModel = rest.Field{Name: "model_name", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc: "Model name. Required with token IDs.", Shape: map[string]any{"pattern": `^[^@]*$`}}
	FieldWorld = rest.Field{Name: "world_size", Kind: rest.KindInt, Min: 1, Max: MaxWorld,
		Doc: "World size (number of ranks) of the engine. Default: 1."}
	FieldSalt = rest.Field{Name: "cache_salt", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc:   "Tenant (cache salt). Default: none.",
		Shape: map[string]any{"pattern": SaltPattern, "maxLength": MaxSaltChars}}
	FieldTags = rest.Field{Name: "tags", Kind: rest.KindTexts, Check: validateTags,
		Doc:   "Exact set of tags on the keys, such as lora. Default: no tags, which matches the base model.",
		Shape: map[string]any{"propertyNames": map[string]any{"minLength": 1}}}
	FieldPacked = rest.Field{Name: "tokens_b64", Kind: rest.KindString, MaxItems: prompt.MaxCoordinatorTokens,
		Doc:   "Alternative to token_ids: the token IDs as base64-encoded little-endian uint32.",
		Shape: map[string]any{"pattern": `^([A-Za-z0-9+/]{16})*([A-Za-z0-9+/]{6}==|[A-Za-z0-9+/]{11}=)?$`}}
	FieldInstances = rest.Field{Name: "instance_ids", Kind: rest.KindAny, MaxItems: chunks.MaxHolders,
		Doc: "Only these MP servers. Default: all.", Shape: arraySchema(map[string]any{"type": "string"})}

	lookupFields = rest.Schema{FieldKeys, FieldTokens, FieldModel, FieldWorld, FieldSalt, FieldTags, FieldPacked,
		FieldInstances}
	lookupNames = lookupFields.Names()
)

// arraySchema returns the JSON Schema of an array with the given item schema.
func arraySchema(items map[string]any) map[string]any {
	return map[string]any{"type": "array", "items": items}
}

// ReadLookup parses and validates the body of POST /directory/lookup. The error is a rest.Faults, a
// *rest.UnparsableBodyError, or a *rest.Problem for a prompt that is too long.
//
// Ownership: into does not refer to body. The slices of into are reused.
func ReadLookup(body []byte, into *Lookup) error {
	return into.parse(body, lookupPacked, func([]rest.Value) error {
		switch {
		case (len(into.Keys) > 0) == (len(into.Tokens) > 0):
			return errors.New("supply exactly one of 'keys' or 'token_ids'")
		case len(into.Tokens) > 0 && into.Model == "":
			return errors.New("'model_name' is required with 'token_ids'")
		}
		return nil
	})
}

// ReadMatch parses the body of POST /directory/match, as ReadLookup does. into.World is 0 if the request accepts
// any world size.
func ReadMatch(body []byte, into *Lookup) error {
	return into.parse(body, len(lookupFields), func(v []rest.Value) error {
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

// ReadBlend parses the body of POST /directory/blend-lookup, as ReadLookup does. The request may have no tokens.
func ReadBlend(body []byte, into *Lookup) error {
	return into.parse(body, lookupInstances, func(v []rest.Value) error {
		switch {
		case v[lookupPacked].Present && v[lookupTokens].Present:
			return errors.New("supply only one of 'token_ids' or 'tokens_b64'")
		case len(into.Tokens) > 0 && into.Model == "":
			return errors.New("'model_name' is required with 'tokens_b64'")
		}
		return nil
	})
}

// tokenIDPool holds scratch buffers for parsing token IDs.
var tokenIDPool = sync.Pool{New: func() any { return new([]int64) }}

// parse parses a request that accepts the first numFields of lookupFields into q. If all fields are valid on their
// own, validate checks the endpoint's rules across fields.
func (q *Lookup) parse(body []byte, numFields int, validate func([]rest.Value) error) (err error) {
	if err := lookupFields[:numFields].CheckLengths(body); err != nil {
		return err
	}
	scratch := tokenIDPool.Get().(*[]int64)
	defer func() {
		if cap(*scratch) <= prompt.MaxPooledTokens {
			tokenIDPool.Put(scratch)
		}
	}()
	*q = Lookup{Keys: q.Keys[:0], Tokens: q.Tokens[:0], Instances: q.Instances[:0]}

	// Locate the fields. The single-pass scanner also parses the token IDs, but accepts only the usual layout.
	var raw [lookupInstances + 1][]byte
	v := make([]rest.Value, numFields)
	tokensParsed := false
	ids, scanned := rest.ScanObject(body, lookupNames[:numFields], lookupTokens, raw[:], (*scratch)[:0])
	*scratch = ids
	if scanned {
		var invalidAt int
		q.Tokens, invalidAt = rest.TokenIDs(ids, q.Tokens)
		tokensParsed = invalidAt < 0
		for i := range v {
			v[i].Raw = raw[i]
		}
	} else {
		if body, err = rest.Document(body); err != nil {
			return err
		}
		v = lookupFields[:numFields].Find(body)
	}

	// Convert the fields, in the order in which LMCache reports their errors.
	var d decoder
	keys := v[lookupKeys].Raw
	d.eachElement([]any{"body", "keys"}, keys, func(loc []any, raw []byte) {
		k, err := d.decodeKey(loc, raw)
		if err != nil && d.invalidKey == nil {
			d.invalidKey = err
		}
		q.Keys = append(q.Keys, k)
	})
	if tokensParsed {
		v[lookupTokens] = rest.Value{Present: raw[lookupTokens] != nil}
		lookupFields[lookupModel:numFields].Read(v[lookupModel:], body, bodyLoc, &d.faults)
	} else {
		lookupFields[lookupTokens:numFields].Read(v[lookupTokens:], body, bodyLoc, &d.faults)
		q.Tokens, _ = rest.TokenIDs(v[lookupTokens].Ints, q.Tokens[:0])
	}
	q.Model = v[lookupModel].Str
	q.World = max(int(v[lookupWorld].Int()), 1)
	q.Salt = v[lookupSalt].Str
	q.Tags, _ = TagsOf(v[lookupTags].Texts) // validateTags has already reported any error.
	q.Model, q.Tags = Indexed(q.Model, q.Tags)
	if numFields > lookupPacked && v[lookupPacked].Present {
		if q.Tokens, err = Unpack(v[lookupPacked].Str, q.Tokens); err != nil {
			d.addValueError([]any{"body", "tokens_b64"}, v[lookupPacked].Raw, err)
		}
	}
	if numFields > lookupInstances {
		d.eachElement([]any{"body", "instance_ids"}, v[lookupInstances].Raw, func(loc []any, raw []byte) {
			id, ok := rest.Text(raw)
			if !ok {
				d.addFault(loc, raw, rest.Fault{Type: "string_type", Msg: "Input should be a valid string"})
			}
			q.Instances = append(q.Instances, id)
		})
	}

	if len(d.faults) == 0 && d.invalidKey != nil {
		d.addValueError([]any{"body", "keys"}, keys, d.invalidKey)
	}
	if len(d.faults) == 0 {
		if err := validate(v); err != nil {
			d.addValueError(bodyLoc, body, err)
		}
	}
	if len(d.faults) > 0 {
		return d.faults
	}
	return nil
}

// bodyLoc is the error location of the request body as a whole.
var bodyLoc = []any{"body"}

// Unpack decodes the value of tokens_b64, which is little-endian uint32 values in base64, and appends the token IDs
// to dst.
func Unpack(text string, dst []uint32) ([]uint32, error) {
	scratch := rest.GetBody()
	defer rest.PutBody(scratch)
	scratch.Grow(base64.StdEncoding.DecodedLen(len(text)))
	raw, err := base64.StdEncoding.AppendDecode(scratch.AvailableBuffer(), []byte(text))
	if err != nil {
		return dst, fmt.Errorf("tokens_b64 is not valid base64: %w", err)
	}
	if len(raw)%4 != 0 {
		return dst, fmt.Errorf("tokens_b64 byte length %d is not a multiple of 4 (malformed uint32 token buffer)",
			len(raw))
	}
	dst = slices.Grow(dst, len(raw)/4)
	for ; len(raw) > 0; raw = raw[4:] {
		dst = append(dst, binary.LittleEndian.Uint32(raw))
	}
	return dst, nil
}
