// Package fixedtext quotes strings in ways that never change, for text that is hashed or becomes replicated state.
//
// The standard library makes no such promise. The verb %q escapes the characters that the toolchain's version of
// Unicode lacks, and encoding/json has changed its escapes. Replicas that were built with different versions of Go
// would therefore disagree about equal states. The functions here keep the output of Go 1.27, as in release 0.16.
package fixedtext

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/unicode/rangetable"
)

// Quote returns s as %q formats it in Go 1.27.
func Quote(s string) string { return quote(s, "17.0.0") }

// QuoteUnicode15 returns s as %q formatted it up to Go 1.26. The snapshots of releases up to 0.15 depend on that.
func QuoteUnicode15(s string) string { return quote(s, "15.0.0") }

func quote(s, version string) string {
	quoted := append(make([]byte, 0, len(s)+2), '"')
	for s != "" {
		r, size := utf8.DecodeRuneInString(s)
		switch escape := strings.IndexRune("\"\\\a\b\f\n\r\t\v", r); {
		case escape >= 0:
			quoted = append(quoted, '\\', `"\abfnrtv`[escape])
		case r < ' ', r == 0x7f, r == utf8.RuneError && size == 1:
			quoted = fmt.Appendf(quoted, `\x%02x`, s[0])
		case r < 0x7f, unicode.Is(rangetable.Assigned(version), r) && !isInvisible(r):
			quoted = append(quoted, s[:size]...)
		case r <= 0xffff:
			quoted = fmt.Appendf(quoted, `\u%04x`, r)
		default:
			quoted = fmt.Appendf(quoted, `\U%08x`, r)
		}
		s = s[size:]
	}
	return string(append(quoted, '"'))
}

// invisible has the first and last character of each range of controls, separators, format characters and private use,
// beyond ASCII. They are the same in both versions of Unicode.
var invisible = [][2]rune{
	{0x80, 0xa0}, {0xad, 0xad}, {0x600, 0x605}, {0x61c, 0x61c}, {0x6dd, 0x6dd}, {0x70f, 0x70f}, {0x890, 0x891},
	{0x8e2, 0x8e2}, {0x1680, 0x1680}, {0x180e, 0x180e}, {0x2000, 0x200f}, {0x2028, 0x202f}, {0x205f, 0x206f},
	{0x3000, 0x3000}, {0xe000, 0xf8ff}, {0xfeff, 0xfeff}, {0xfff9, 0xfffb}, {0x110bd, 0x110bd}, {0x110cd, 0x110cd},
	{0x13430, 0x1343f}, {0x1bca0, 0x1bca3}, {0x1d173, 0x1d17a}, {0xe0001, 0xe007f}, {0xf0000, 0x10ffff},
}

func isInvisible(r rune) bool {
	for _, span := range invisible {
		if r <= span[1] {
			return r >= span[0]
		}
	}
	return false
}

// JSON returns s as json.Marshal encodes it in Go 1.27.
func JSON(s string) string {
	quoted := append(make([]byte, 0, len(s)+2), '"')
	for _, r := range s {
		switch escape := strings.IndexRune("\"\\\b\f\n\r\t", r); {
		case escape >= 0:
			quoted = append(quoted, '\\', `"\bfnrt`[escape])
		case r < ' ', strings.ContainsRune("<>&\u2028\u2029", r):
			quoted = fmt.Appendf(quoted, `\u%04x`, r)
		default:
			quoted = utf8.AppendRune(quoted, r)
		}
	}
	return string(append(quoted, '"'))
}
