package tokenizer

import (
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"
)

// Tokenizer is a loaded tokenizer.json. Load creates it.
type Tokenizer struct {
	raw        added // added tokens matched in the original text
	normalized added // added tokens matched after normalization
	nfc        bool  // the text is converted to Unicode's form NFC
	split      splitter
	model      bpe
	prefix     []int64 // special tokens before a text
	suffix     []int64 // special tokens after a text
}

// Encode returns the ids of a text, including the special tokens that are added to every
// text. The text must be valid UTF-8.
//
// Cost: a few microseconds per token, and the memory for the ids.
func (t *Tokenizer) Encode(text string) []int64 { return t.encodeAll(text, false) }

// EncodeBare returns the ids of the text alone, for text in which a chat template has
// already written the special tokens.
func (t *Tokenizer) EncodeBare(text string) []int64 { return t.encodeAll(text, true) }

// maxWordBytes is the longest word that EncodeUpTo accepts. Merging takes about 100 times a word's size in memory.
const maxWordBytes = 256 << 10

// EncodeUpTo is Encode, or EncodeBare if bare is set, for an untrusted text. It stops with an error at more than
// maxTokens tokens, or at a word that is too long.
func (t *Tokenizer) EncodeUpTo(text string, bare bool, maxTokens int) ([]int64, error) {
	e := encoder{Tokenizer: t, maxTokens: maxTokens, maxWordBytes: maxWordBytes}
	return e.encode(text, bare)
}

func (t *Tokenizer) encodeAll(text string, bare bool) []int64 {
	e := encoder{Tokenizer: t, maxTokens: math.MaxInt, maxWordBytes: math.MaxInt}
	ids, _ := e.encode(text, bare)
	return ids
}

// encoder collects the ids of one text.
type encoder struct {
	*Tokenizer
	maxTokens, maxWordBytes int

	ids []int64
	err error
}

func (e *encoder) encode(text string, bare bool) ([]int64, error) {
	if !bare {
		e.ids = slices.Clone(e.prefix)
	}
	e.raw.cut(text, e.addToken, func(piece string) {
		if e.nfc {
			piece = norm.NFC.String(piece)
		}
		e.normalized.cut(piece, e.addToken, e.addWords)
	})
	if !bare {
		e.ids = append(e.ids, e.suffix...)
	}
	if len(e.ids) > e.maxTokens {
		return nil, fmt.Errorf("the text has more than %d tokens", e.maxTokens)
	}
	return e.ids, e.err
}

func (e *encoder) stopped() bool { return e.err != nil || len(e.ids) > e.maxTokens }

func (e *encoder) addToken(id int64) {
	if !e.stopped() {
		e.ids = append(e.ids, id)
	}
}

func (e *encoder) addWords(text string) {
	for text != "" && !e.stopped() {
		n := e.split.word(text)
		if n > e.maxWordBytes {
			e.err = fmt.Errorf("the text has a word of more than %d bytes", e.maxWordBytes)
			return
		}
		e.ids = e.model.append(e.ids, text[:n])
		text = text[n:]
	}
}

// added is a set of tokens that are matched as a whole, before a text is split.
type added struct {
	byFirst [256][]addedToken // by first byte, the longest first
}

type addedToken struct {
	content string
	id      int64
}

func (a *added) add(content string, id int64) {
	first := content[0]
	a.byFirst[first] = append(a.byFirst[first], addedToken{content, id})
	slices.SortStableFunc(a.byFirst[first], func(x, y addedToken) int { return len(y.content) - len(x.content) })
}

// cut goes through a text from left to right. It calls one for each added token, always the
// longest match, and rest for the text between them, which may be empty.
func (a *added) cut(text string, one func(id int64), rest func(piece string)) {
	from := 0
	for i := 0; i < len(text); {
		tokens := a.byFirst[text[i]]
		at := slices.IndexFunc(tokens, func(t addedToken) bool { return strings.HasPrefix(text[i:], t.content) })
		if at < 0 {
			i++
			continue
		}
		rest(text[from:i])
		one(tokens[at].id)
		i += len(tokens[at].content)
		from = i
	}
	rest(text[from:])
}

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
	end := at[1]
	blank := at[2] >= 0
	if _, last := utf8.DecodeLastRuneInString(text[:end]); blank && last < end && end < len(text) {
		return end - last
	}
	return end
}
