package tokenizer

import (
	"regexp"
	"strings"
	"unicode/utf8"
)

// The known expressions, as they appear in tokenizer files.
const (
	// patternGPT2 is the built-in expression of ByteLevel.
	patternGPT2 = `'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+`

	// The newer ones differ in how many digits form a word.
	patternLlama3 = beforeDigits + `\p{N}{1,3}` + afterDigits
	patternQwen2  = beforeDigits + `\p{N}` + afterDigits
	beforeDigits  = `(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|`
	afterDigits   = `| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+`
)

// splitter matches the first word of a text, as one of the known expressions does. These match something at every
// position.
type splitter struct{ *regexp.Regexp }

// splitterOf returns the splitter for an expression.
func splitterOf(pattern string) (splitter, bool) {
	switch pattern {
	case patternGPT2, patternLlama3, patternQwen2:
	default:
		return splitter{}, false
	}
	// Go's expressions know no lookahead, which word replaces, and their \s is the white space of ASCII.
	known := strings.TrimSuffix(pattern, `|\s+(?!\S)|\s+`)
	known = strings.NewReplacer(`[^\s`, `[^\s\v\x{85}\p{Z}`, `\s`, `[\s\v\x{85}\p{Z}]`).Replace(known + `|(\s+)`)
	return splitter{regexp.MustCompile(`^(?:` + known + `)`)}, true
}

// word returns the length of the first word of a non-empty text. White space leaves its last character to the text
// after it: \s+(?!\S)|\s+
func (s splitter) word(text string) int {
	at := s.FindStringSubmatchIndex(text)
	end, blank := at[1], at[2] >= 0
	if _, last := utf8.DecodeLastRuneInString(text[:end]); blank && last < end && end < len(text) {
		return end - last
	}
	return end
}
