package tokenizer

import (
	"encoding/json"
	"fmt"
	"strings"
	"unicode/utf8"
)

// load reads a model, and converts its tokens from text to the bytes that they stand for.
func (b *bpe) load(raw json.RawMessage) error {
	var m struct {
		Type         string            `json:"type"`
		Dropout      *float64          `json:"dropout"`
		Unk          *string           `json:"unk_token"`
		Prefix       *string           `json:"continuing_subword_prefix"`
		Suffix       *string           `json:"end_of_word_suffix"`
		FuseUnk      bool              `json:"fuse_unk"` // no effect without unk_token
		ByteFallback bool              `json:"byte_fallback"`
		IgnoreMerges bool              `json:"ignore_merges"`
		Vocab        map[string]int64  `json:"vocab"`
		Merges       []json.RawMessage `json:"merges"`
	}
	// Older files, such as GPT-2's, do not name the model's type. Only BPE has merges.
	var header struct {
		Type   string
		Merges json.RawMessage
	}
	modelType := "BPE"
	if json.Unmarshal(raw, &header) == nil && header.Type == "" && header.Merges != nil {
		modelType = ""
	}
	if err := decode(raw, modelType, &m); err != nil {
		return err
	}
	empty := func(s *string) bool { return s == nil || *s == "" }
	hasDropout := m.Dropout != nil && *m.Dropout != 0
	if hasDropout || !empty(m.Unk) || !empty(m.Prefix) || !empty(m.Suffix) || m.ByteFallback {
		return unsupported("BPE with dropout, unk_token, byte_fallback, " +
			"continuing_subword_prefix or end_of_word_suffix")
	}
	b.whole = m.IgnoreMerges
	b.texts = m.Vocab
	b.vocab = make(map[string]int64, len(m.Vocab))
	alphabet := byteAlphabet()
	for text, id := range m.Vocab {
		// A token with characters outside the alphabet is an added token, and never matches a word.
		if word, ok := bytesOf(text, alphabet); ok {
			b.vocab[word] = id
		}
	}
	for c := range 256 {
		id, known := b.vocab[string([]byte{byte(c)})]
		if !known {
			return fmt.Errorf("no token for the byte 0x%02x: not a byte-level vocabulary", c)
		}
		b.bytes[c] = id
	}
	b.merges = make(map[pair]merge, len(m.Merges))
	for rank, raw := range m.Merges {
		if err := b.addMerge(raw, rank); err != nil {
			return fmt.Errorf("merge %d: %w", rank, err)
		}
	}
	return nil
}

// addMerge adds a merge rule, which is written either as "left right" or as ["left", "right"].
func (b *bpe) addMerge(raw json.RawMessage, rank int) error {
	var parts []string
	if json.Unmarshal(raw, &parts) != nil {
		var text string
		if err := json.Unmarshal(raw, &text); err != nil {
			return err
		}
		parts = strings.Split(text, " ")
	}
	if len(parts) != 2 {
		return fmt.Errorf("%s: want two tokens", raw)
	}
	left, hasLeft := b.texts[parts[0]]
	right, hasRight := b.texts[parts[1]]
	merged, hasMerged := b.texts[parts[0]+parts[1]]
	if !hasLeft || !hasRight || !hasMerged {
		return fmt.Errorf("%s: a token is not in the vocabulary", raw)
	}
	if _, twice := b.merges[pair{left, right}]; twice {
		return fmt.Errorf("%s: listed twice", raw)
	}
	b.merges[pair{left, right}] = merge{rank, merged}
	return nil
}

// byteAlphabet returns the characters that stand for bytes in a vocabulary: printable ones
// stand for themselves, and characters from U+0100 on for the other bytes.
func byteAlphabet() map[rune]byte {
	alphabet := make(map[rune]byte, 256)
	next := rune(256)
	for c := range 256 {
		r := rune(c)
		printable := (r >= '!' && r <= '~') || (r >= '¡' && r <= '¬') || (r >= '®' && r <= 'ÿ')
		if !printable {
			r = next
			next++
		}
		alphabet[r] = byte(c)
	}
	return alphabet
}

// bytesOf converts a token's text to its bytes, or returns false if a character is not in
// the alphabet.
func bytesOf(text string, alphabet map[rune]byte) (string, bool) {
	out := make([]byte, 0, utf8.RuneCountInString(text))
	for _, r := range text {
		c, ok := alphabet[r]
		if !ok {
			return "", false
		}
		out = append(out, c)
	}
	return string(out), true
}
