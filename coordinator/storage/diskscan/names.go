package diskscan

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json/v2"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file converts between keys and the file names of LMCache's fs and fs_native adapters (key_codec.py):
//
//	MODEL@0xRANK@GROUP@HASH[@SALT].data
//	MODEL@0xRANK@GROUP@HASH@SALT@x1-TAGS.data    from LMCache 0.5.8 on; SALT may be empty
//	l-SHA256.data                                from LMCache 0.5.9 on, instead of a name that is too long
//
// The numbers and the hashes are in lowercase hexadecimal, and TAGS is a JSON object in base64url.

const (
	dataSuffix      = ".data"
	temporarySuffix = ".tmp"
	slashInName     = "-SEP-"
	jsonTagsPrefix  = "x1-"
	hashedPrefix    = "l-"
	maxFileName     = 255
)

// nameKind classifies the name of a file.
type nameKind uint8

const (
	foreignName nameKind = iota
	chunkName            // the file of a key
	hashedName           // the file of a key that the name does not show
	unknownTags          // the file of a key whose tags are in an encoding that this release cannot read
)

// pattern is the file name of a family's keys, without the chunk hash.
type pattern struct{ prefix, suffix string }

// isHashed reports whether LMCache replaces the name of a chunk's file with its hash.
func (p pattern) isHashed(hash []byte) bool {
	return len(p.prefix)+hex.EncodedLen(len(hash))+len(p.suffix) > maxFileName
}

// fileName returns the name of a chunk's file.
func (p pattern) fileName(hash []byte) string {
	name := p.prefix + hex.EncodeToString(hash) + p.suffix
	if !p.isHashed(hash) {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	return hashedPrefix + hex.EncodeToString(sum[:]) + dataSuffix
}

func isHashedName(name string) bool {
	digits, hasPrefix := strings.CutPrefix(name, hashedPrefix)
	digits, hasSuffix := strings.CutSuffix(digits, dataSuffix)
	return hasPrefix && hasSuffix && len(digits) == 2*sha256.Size && strings.Trim(digits, "0123456789abcdef") == ""
}

// cutSalt returns the salt, and the pattern of the same family without one.
func (p pattern) cutSalt() (unsalted pattern, salt string) {
	fields := strings.TrimPrefix(strings.TrimSuffix(p.suffix, dataSuffix), "@")
	salt, encodedTags, hasTags := strings.Cut(fields, "@")
	switch {
	case salt == "":
	case hasTags:
		p.suffix = "@@" + encodedTags + dataSuffix
	default:
		p.suffix = dataSuffix
	}
	return p, salt
}

// isValidSalt reports whether LMCache accepts a salt.
func isValidSalt(salt string) bool {
	const maxChars = 128
	return utf8.ValidString(salt) && utf8.RuneCountInString(salt) <= maxChars && !strings.Contains(salt, `\`)
}

// patternOf returns the pattern of a family. encodedTags is the last field of the name, if the family has tags.
func patternOf(f Family, encodedTags string) pattern {
	p := pattern{
		prefix: fmt.Sprintf("%s@0x%08x@%x@", modelInName(f.Model), f.Rank, f.Group),
		suffix: dataSuffix,
	}
	switch {
	case f.Tags != "":
		p.suffix = "@" + f.Salt + "@" + encodedTags + dataSuffix
	case f.Salt != "":
		p.suffix = "@" + f.Salt + dataSuffix
	}
	return p
}

// namesOf returns the pattern of a family as LMCache spells it.
func namesOf(f Family) pattern { return patternOf(f, encodeTags(f.Tags)) }

// encodeTags returns the field of a file name for a family's tags. Like LMCache, it sorts them and escapes only what
// JSON requires. A hashed name depends on every byte.
func encodeTags(tags chunks.Tags) string {
	if tags == "" {
		return ""
	}
	text, _ := json.Marshal(tags.Map(), json.Deterministic(true)) // Tags are valid UTF-8.
	return jsonTagsPrefix + base64.RawURLEncoding.EncodeToString(text)
}

// FileName returns the name of a key's file.
func FileName(key chunks.Key) string {
	return namesOf(FamilyOf(key)).fileName(key.Hash)
}

// splitName splits a file name around its chunk hash, and appends the hash to dst.
func splitName(dst []byte, name string) (p pattern, hash []byte, ok bool) {
	if !strings.HasSuffix(name, dataSuffix) {
		return p, nil, false
	}
	start := 0
	for range 3 {
		at := strings.IndexByte(name[start:], '@')
		if at < 0 {
			return p, nil, false
		}
		start += at + 1
	}
	digits, _, _ := strings.Cut(name[start:len(name)-len(dataSuffix)], "@")
	if digits == "" || len(digits) > 2*chunks.MaxHash || strings.ContainsAny(digits, "ABCDEF") {
		return p, nil, false
	}
	hash, err := hex.AppendDecode(dst, []byte(digits))
	return pattern{prefix: name[:start], suffix: name[start+len(digits):]}, hash, err == nil
}

// parsePattern returns the family of a pattern from cutSalt, and the field that holds its tags. It accepts only the
// spelling that LMCache writes, because a server could neither read nor delete a file with another one.
func parsePattern(p pattern) (f Family, encodedTags string, kind nameKind) {
	fields := strings.Split(p.prefix+strings.TrimSuffix(p.suffix, dataSuffix), "@")
	if len(fields) > 6 || !utf8.ValidString(p.prefix) || !utf8.ValidString(p.suffix) {
		return f, "", foreignName
	}
	f.Model = strings.ReplaceAll(fields[0], slashInName, "/")
	// A number that does not parse gives another spelling below.
	f.Rank, _ = strconv.ParseInt(strings.TrimPrefix(fields[1], "0x"), 16, 64)
	f.Group, _ = strconv.ParseInt(fields[2], 16, 64)
	if len(fields) > 5 {
		encodedTags = fields[5]
		encoded, isJSON := strings.CutPrefix(encodedTags, jsonTagsPrefix)
		text, err := base64.RawURLEncoding.DecodeString(encoded)
		if !isJSON || err != nil || f.Tags.UnmarshalJSON(text) != nil || f.Tags == "" || !f.Tags.Valid() {
			return f, "", unknownTags
		}
	}
	if min(f.Rank, f.Group) < 0 || patternOf(f, encodedTags) != p {
		return f, "", foreignName
	}
	return f, encodedTags, chunkName
}
