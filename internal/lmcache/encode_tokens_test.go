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

func TestAppendWith_PromptReplacesTheList(t *testing.T) {
	tokens := tokensOfEveryWidth()
	prompt := EncodeTokens(tokens)
	for n := range len(tokens) + 2 {
		got := AppendWith(nil, &MoveWorkerMsg{Tokens: new([]Token), Copy: new(true)}, Options{Prompt: prompt.Prefix(n)})
		want := Append(nil, &MoveWorkerMsg{Tokens: new(tokens[:min(n, len(tokens))]), Copy: new(true)})
		if !bytes.Equal(got, want) {
			t.Fatalf("%d tokens: got %x, want %x", n, got, want)
		}
	}
	null := &MoveWorkerMsg{}
	if got, want := AppendWith(nil, null, Options{Prompt: prompt}), Append(nil, null); !bytes.Equal(got, want) {
		t.Errorf("null: got %x, want %x", got, want)
	}
}

func TestEncodedTokens_AppendIDs(t *testing.T) {
	var want []int64
	for _, token := range tokensOfEveryWidth() {
		id, fits := token.Int64()
		if _, ok := EncodeTokens([]Token{token}).AppendIDs(nil); ok != fits {
			t.Errorf("token %s: got ok %t, want %t", token, ok, fits)
		}
		if fits {
			want = append(want, id)
		}
		if got, ok := EncodeTokens(TokensOf(want...)).AppendIDs(nil); !ok || !slices.Equal(got, want) {
			t.Fatalf("got %d, %t, want %d", got, ok, want)
		}
	}
}
