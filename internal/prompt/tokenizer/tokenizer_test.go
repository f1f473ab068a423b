package tokenizer

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"
)

func load(t testing.TB, name string) *Tokenizer {
	t.Helper()
	f, err := os.Open("testdata/" + name + ".json")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	tok, err := Load(f)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return tok
}

// TestEncode_AsThePythonPackage compares the ids with recorded ones (testdata/record.py).
func TestEncode_AsThePythonPackage(t *testing.T) {
	b, err := os.ReadFile("testdata/ids.json")
	if err != nil {
		t.Fatal(err)
	}
	var rows []map[string]json.RawMessage
	if err := json.Unmarshal(b, &rows); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"gpt2", "llama3", "qwen2"} {
		tok := load(t, name)
		compared := 0
		for _, row := range rows {
			var text string
			want := []int64{}
			if err := json.Unmarshal(row["text"], &text); err != nil {
				t.Fatal(err)
			}
			if err := json.Unmarshal(row[name], &want); err != nil {
				t.Fatal(err)
			}
			if got := tok.Encode(text); !slices.Equal(got, want) {
				t.Errorf("%s: %q: %v, want %v", name, text, got, want)
			}
			compared++
		}
		if compared < 600 {
			t.Errorf("%s: %d texts compared", name, compared)
		}
	}
}

func TestEncodeUpTo(t *testing.T) {
	tokenizer, text := load(t, "llama3"), "A prompt of a few words."
	want := tokenizer.Encode(text)
	if got, err := tokenizer.EncodeUpTo(text, false, len(want)); err != nil || !slices.Equal(got, want) {
		t.Errorf("at the limit: got %v, %v, want %v", got, err, want)
	}
	if _, err := tokenizer.EncodeUpTo(text, false, len(want)-1); err == nil {
		t.Error("above the limit: got no error, want one")
	}
	if _, err := tokenizer.EncodeUpTo(strings.Repeat("a", maxWordBytes+1), true, 1<<30); err == nil {
		t.Error("with an overlong word: got no error, want one")
	}
}
