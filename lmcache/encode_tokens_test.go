package lmcache

import (
	"bytes"
	"math"
	"slices"
	"testing"
)

func tokensOfEveryWidth() []Token {
	tokens := []Token{LargeTokenOf(math.MaxUint64), LargeTokenOf(1 << 63), TokenOf(math.MinInt64)}
	for shift := 62; shift >= 0; shift-- {
		tokens = append(tokens, TokensOf(1<<shift-1, 1<<shift, -1<<shift)...)
	}
	return tokens
}

func TestEncodeTokens_EqualsEachTokensEncoding(t *testing.T) {
	tokens := tokensOfEveryWidth()
	var want []byte
	for i, token := range tokens {
		want = token.Append(want)
		if got := EncodeTokens(tokens[:i+1]).Bytes(); !bytes.Equal(got, want) {
			t.Fatalf("up to token %s: got %x, want %x", token, got, want)
		}
	}
}

func TestAppendWith_SharedTokensChangeNoMessage(t *testing.T) {
	all := tokensOfEveryWidth()
	prompt := all[:len(all)-1]
	shared := Options{Tokens: EncodeTokens(prompt)}
	for name, tokens := range map[string][]Token{
		"the prompt": prompt, "a long prefix": prompt[:len(prompt)-70], "a short prefix": prompt[:2], "none": {},
		"a suffix": prompt[1:], "a longer prompt": all, "another prompt": slices.Repeat(prompt[:1], len(prompt)),
	} {
		m := &MoveWorkerMsg{Tokens: &tokens, Copy: new(true)}
		if got, want := AppendWith(nil, m, shared), Append(nil, m); !bytes.Equal(got, want) {
			t.Errorf("%s: got %x, want %x", name, got, want)
		}
	}
}
