package wire

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// Key is a key from a request, together with the original spelling of its hash.
type Key struct {
	chunks.Key
	Digits string // chunk_hash_hex as the client sent it, which the response echoes
}

// Indexes into keyFields.
const (
	keyHash = iota
	keyModel
	keyRank
	keyGroup
	keySalt
	keyTags
)

// LMCache's limits on a cache salt. CheckSalt enforces them.
const (
	MaxSaltChars = 128
	SaltPattern  = `^[^@/\\\x00]*$`
)

// decodeKey decodes the key object raw. Type errors are added to d.faults. The returned error is for a well-typed
// key with an invalid value, which LMCache reports later than other errors.
func (d *decoder) decodeKey(loc []any, raw []byte) (k Key, err error) {
	faultsBefore := len(d.faults)
	v := d.findFields("EncodedObjectKey", keyFields, loc, raw)
	if v == nil {
		return k, nil
	}
	keyFields.Read(v, raw, loc, &d.faults)
	if len(d.faults) > faultsBefore {
		return k, nil
	}
	k.Digits = v[keyHash].Str
	k.Model = v[keyModel].Str
	k.Rank = v[keyRank].Int()
	k.Group = v[keyGroup].Int()
	k.Salt = v[keySalt].Str
	if k.Tags, err = TagsOf(v[keyTags].Texts); err != nil {
		d.addValueError(loc, raw, err)
	}
	if k.Hash, err = fromHex(k.Digits); err == nil {
		err = CheckModel(k.Model)
	}
	if err == nil && k.Group < 0 {
		err = errors.New("object_group_id must be >= 0")
	}
	if err == nil {
		err = CheckSalt(k.Salt)
	}
	if n := len(k.Hash); err == nil && (n < 1 || n > chunks.MaxHash) {
		err = fmt.Errorf("chunk_hash_hex must have 1 to %d bytes (got %d)", chunks.MaxHash, n)
	}
	return k, err
}

// decodeEventKey is decodeKey for a key that an MP server reports. It returns the key as the index has it.
func (d *decoder) decodeEventKey(loc []any, raw []byte) (k Key, err error) {
	k, err = d.decodeKey(loc, raw)
	k.Model, k.Tags = chunks.FromServer(k.Model, k.Tags)
	return k, cmp.Or(err, checkTagsLength(k.Tags))
}

// Indexed returns the model and the tags of a request as the index has them. A client may name a variant either way,
// because the MP servers are clients too.
func Indexed(name string, tags chunks.Tags) (string, chunks.Tags) {
	if _, suffix := chunks.CutSuffix(name); suffix != "" {
		if model, converted := chunks.FromServer(name, tags); checkTagsLength(converted) == nil {
			return model, converted
		}
	}
	return name, tags
}

// CheckModel validates a model name. The error has LMCache's wording.
func CheckModel(name string) error {
	if strings.Contains(name, "@") {
		return errors.New("model_name must not contain '@'")
	}
	return nil
}

// CheckSalt validates a tenant's cache salt.
func CheckSalt(salt string) error {
	switch {
	case strings.ContainsAny(salt, "@/\\\x00"):
		return errors.New(`cache_salt must not contain '@', '/', '\' or NUL`)
	case utf8.RuneCountInString(salt) > MaxSaltChars:
		return fmt.Errorf("cache_salt exceeds max length %d", MaxSaltChars)
	}
	return nil
}

// TagsOf validates a map of tag names to values and converts it to chunks.Tags. An error that LMCache also reports
// has LMCache's wording.
func TagsOf(byName map[string]string) (chunks.Tags, error) {
	if _, nameless := byName[""]; nameless {
		return "", errors.New("tags require non-empty string names and string values")
	}
	tags := chunks.NewTags(byName)
	if err := checkTagsLength(tags); err != nil {
		return "", err
	}
	return tags, nil
}

func checkTagsLength(tags chunks.Tags) error {
	if len(tags) > chunks.MaxTags {
		return fmt.Errorf("tags have %d bytes, the limit is %d", len(tags), chunks.MaxTags)
	}
	return nil
}

// validateTags is the rest.Field.Check function of FieldTags.
func validateTags(v rest.Value) error {
	_, err := TagsOf(v.Texts)
	return err
}

// fromHex decodes hexadecimal digits as Python's bytes.fromhex does, with the same errors. Whitespace is allowed
// between pairs of digits.
func fromHex(s string) ([]byte, error) {
	if b, err := hex.DecodeString(s); err == nil {
		return b, nil
	}
	errNotHex := func(at int) error {
		return fmt.Errorf("non-hexadecimal number found in fromhex() arg at position %d", at)
	}
	if at := strings.IndexFunc(s, func(r rune) bool { return r >= utf8.RuneSelf }); at >= 0 {
		return nil, errNotHex(at)
	}
	var b []byte
	for i := 0; i < len(s); {
		if strings.IndexByte(" \t\n\v\f\r", s[i]) >= 0 {
			i++
			continue
		}
		for end := i + 2; i < end; i++ {
			if i >= len(s) || !strings.Contains("0123456789abcdefABCDEF", s[i:i+1]) {
				return nil, errNotHex(i)
			}
		}
		pair, _ := hex.DecodeString(s[i-2 : i])
		b = append(b, pair...)
	}
	return b, nil
}
