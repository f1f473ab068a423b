package tokenizer

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"
)

// changed returns a tokenizer.json from testdata after a change to its decoded form.
func changed(t *testing.T, name string, change func(f map[string]any)) string {
	t.Helper()
	b, err := os.ReadFile("testdata/" + name + ".json")
	if err != nil {
		t.Fatal(err)
	}
	var f map[string]any
	if err := json.Unmarshal(b, &f); err != nil {
		t.Fatal(err)
	}
	change(f)
	if b, err = json.Marshal(f); err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// objectAt returns the nested object at a path of keys and list indexes.
func objectAt(v any, path ...any) map[string]any {
	for _, p := range path {
		switch p := p.(type) {
		case string:
			v = v.(map[string]any)[p]
		case int:
			v = v.([]any)[p]
		}
	}
	return v.(map[string]any)
}

// TestLoad_RefusesWhatItDoesNotKnow tests that Load rejects every unsupported setting that could change the token
// IDs.
func TestLoad_RefusesWhatItDoesNotKnow(t *testing.T) {
	for _, tt := range []struct {
		name, file string
		change     func(f map[string]any)
		want       string
	}{
		{
			name: "another model without a type",
			file: "gpt2",
			change: func(f map[string]any) {
				delete(objectAt(f, "model"), "type")
				delete(objectAt(f, "model"), "merges")
			},
			want: "is not supported",
		},
		{
			name:   "another model",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "model")["type"] = "Unigram" },
			want:   `model: "Unigram" is not supported`,
		},
		{
			name:   "no model",
			file:   "gpt2",
			change: func(f map[string]any) { delete(f, "model") },
			want:   "model: ",
		},
		{
			name:   "byte fallback",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "model")["byte_fallback"] = true },
			want:   "byte_fallback",
		},
		{
			name:   "unknown tokens",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "model")["unk_token"] = "<unk>" },
			want:   "unk_token",
		},
		{
			name:   "dropout",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "model")["dropout"] = 0.5 },
			want:   "dropout",
		},
		{
			name: "end-of-word suffix",
			file: "gpt2",
			change: func(f map[string]any) {
				objectAt(f, "model")["end_of_word_suffix"] = "</w>"
			},
			want: "end_of_word_suffix",
		},
		{
			name:   "unknown field",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "model")["surprise"] = true },
			want:   `unknown field "surprise"`,
		},
		{
			name:   "no byte-level vocabulary",
			file:   "gpt2",
			change: func(f map[string]any) { delete(objectAt(f, "model", "vocab"), "Ġ") },
			want:   "no token for the byte 0x20",
		},
		{
			name: "a merge of unknown tokens",
			file: "gpt2",
			change: func(f map[string]any) {
				objectAt(f, "model")["merges"] = []any{[]any{"a", "ЖЖ"}}
			},
			want: "merge 0: ",
		},
		{
			name:   "a merge of three tokens",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "model")["merges"] = []any{"a b c"} },
			want:   "want two tokens",
		},
		{
			name: "duplicate merge",
			file: "gpt2",
			change: func(f map[string]any) {
				m := objectAt(f, "model")["merges"].([]any)
				objectAt(f, "model")["merges"] = append(m, m[0])
			},
			want: "listed twice",
		},
		{
			name: "another normalizer",
			file: "gpt2",
			change: func(f map[string]any) {
				f["normalizer"] = map[string]any{"type": "NFKC"}
			},
			want: `normalizer: "NFKC"`,
		},
		{
			name:   "no pre-tokenizer",
			file:   "gpt2",
			change: func(f map[string]any) { f["pre_tokenizer"] = nil },
			want:   "pre_tokenizer: ",
		},
		{
			name: "another pre-tokenizer",
			file: "gpt2",
			change: func(f map[string]any) {
				f["pre_tokenizer"] = map[string]any{"type": "Metaspace"}
			},
			want: `"Metaspace"`,
		},
		{
			name: "prefix space",
			file: "gpt2",
			change: func(f map[string]any) {
				objectAt(f, "pre_tokenizer")["add_prefix_space"] = true
			},
			want: "add_prefix_space",
		},
		{
			name: "ByteLevel without a regex",
			file: "gpt2",
			change: func(f map[string]any) {
				objectAt(f, "pre_tokenizer")["use_regex"] = false
			},
			want: "without use_regex",
		},
		{
			name: "another regex",
			file: "llama3",
			change: func(f map[string]any) {
				objectAt(f, "pre_tokenizer", "pretokenizers", 0, "pattern")["Regex"] = `\w+`
			},
			want: `"Split by \\w+" is not supported`,
		},
		{
			name: "a string instead of a regex",
			file: "llama3",
			change: func(f map[string]any) {
				objectAt(f, "pre_tokenizer", "pretokenizers", 0)["pattern"] = map[string]any{"String": patternLlama3}
			},
			want: "String",
		},
		{
			name: "a split that removes its matches",
			file: "llama3",
			change: func(f map[string]any) {
				objectAt(f, "pre_tokenizer", "pretokenizers", 0)["behavior"] = "Removed"
			},
			want: "Split by",
		},
		{
			name: "a second regex",
			file: "llama3",
			change: func(f map[string]any) {
				objectAt(f, "pre_tokenizer", "pretokenizers", 1)["use_regex"] = true
			},
			want: "use_regex",
		},
		{
			name: "three pre-tokenizers",
			file: "llama3",
			change: func(f map[string]any) {
				steps := objectAt(f, "pre_tokenizer")["pretokenizers"].([]any)
				objectAt(f, "pre_tokenizer")["pretokenizers"] = append(steps, steps[0])
			},
			want: "Sequence of 3",
		},
		{
			name: "pre-tokenizers in reverse order",
			file: "llama3",
			change: func(f map[string]any) {
				slices.Reverse(objectAt(f, "pre_tokenizer")["pretokenizers"].([]any))
			},
			want: `"ByteLevel" is not supported`,
		},
		{
			name: "another post-processor",
			file: "gpt2",
			change: func(f map[string]any) {
				f["post_processor"] = map[string]any{"type": "RobertaProcessing"}
			},
			want: `post_processor: "RobertaProcessing"`,
		},
		{
			name: "a template without a text",
			file: "llama3",
			change: func(f map[string]any) {
				p := objectAt(f, "post_processor", "processors", 1)
				p["single"] = p["single"].([]any)[:1]
			},
			want: "a text 0 times",
		},
		{
			name: "a template with an undefined token",
			file: "llama3",
			change: func(f map[string]any) {
				objectAt(f, "post_processor", "processors", 1)["special_tokens"] = map[string]any{}
			},
			want: "undefined special token",
		},
		{
			name:   "an added token whose ID differs from the vocabulary's",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "added_tokens", 0)["id"] = 5 },
			want:   `added token "<|begin_of_text|>": ID 5 is not supported`,
		},
		{
			name:   "a gap in the IDs of added tokens",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "added_tokens", 4)["id"] = 5000 },
			want:   "would assign ID 701",
		},
		{
			name:   "an added token with lstrip",
			file:   "gpt2",
			change: func(f map[string]any) { objectAt(f, "added_tokens", 0)["lstrip"] = true },
			want:   `added token "<|begin_of_text|>": `,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, err := Load(strings.NewReader(changed(t, tt.file, tt.change)))
			if err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("got error %v, want one with %q", err, tt.want)
			}
		})
	}
	for _, text := range []string{"", "[]", `{"model":`, "{}"} {
		if _, err := Load(strings.NewReader(text)); err == nil {
			t.Errorf("%q: got no error, want one", text)
		}
	}
}

// TestLoad_Same checks that files that only differ in form are accepted.
func TestLoad_Same(t *testing.T) {
	const text = "Hello, world! 12345 it's\n"
	want := load(t, "gpt2").Encode(text)
	for name, change := range map[string]func(f map[string]any){
		"merges in the other notation": func(f map[string]any) {
			m := objectAt(f, "model")["merges"].([]any)
			for i, x := range m {
				if two, ok := x.([]any); ok {
					m[i] = two[0].(string) + " " + two[1].(string)
				} else {
					a, b, _ := strings.Cut(x.(string), " ")
					m[i] = []any{a, b}
				}
			}
		},
		"model without a type": func(f map[string]any) { delete(objectAt(f, "model"), "type") },
		"use_regex omitted":    func(f map[string]any) { delete(objectAt(f, "pre_tokenizer"), "use_regex") },
		"no post-processor":    func(f map[string]any) { delete(f, "post_processor") },
		"truncation":           func(f map[string]any) { f["truncation"] = map[string]any{"max_length": 3} },
		"GPT-2's regex as an explicit split": func(f map[string]any) {
			f["pre_tokenizer"] = map[string]any{"type": "Sequence", "pretokenizers": []any{
				map[string]any{"type": "Split", "pattern": map[string]any{"Regex": patternGPT2}, "behavior": "Isolated",
					"invert": false},
				map[string]any{"type": "ByteLevel", "add_prefix_space": false, "use_regex": false},
			}}
		},
	} {
		tok, err := Load(strings.NewReader(changed(t, "gpt2", change)))
		if err != nil {
			t.Errorf("%s: %v", name, err)
		} else if got := tok.Encode(text); !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", name, got, want)
		}
	}
}

// TestEncode_Suffix covers special tokens after the text.
func TestEncode_Suffix(t *testing.T) {
	tok, err := Load(strings.NewReader(changed(t, "llama3", func(f map[string]any) {
		p := objectAt(f, "post_processor", "processors", 1)
		slices.Reverse(p["single"].([]any))
	})))
	if err != nil {
		t.Fatal(err)
	}
	before, after := load(t, "llama3").Encode("hi"), tok.Encode("hi")
	if n := len(before); len(after) != n || before[0] != after[n-1] || !slices.Equal(before[1:], after[:n-1]) {
		t.Errorf("got %v, want %v with its first token moved to the end", after, before)
	}
}

// TestEncodeBare covers text in which a chat template has already written the special
// tokens at the beginning.
func TestEncodeBare(t *testing.T) {
	tok := load(t, "llama3")
	got, want := tok.EncodeBare("<|begin_of_text|>hi"), tok.Encode("hi")
	if !slices.Equal(got, want) || len(got) < 2 || got[0] == got[1] {
		t.Errorf("got %v, want %v", got, want)
	}
}

func BenchmarkEncode(b *testing.B) {
	tok := load(b, "llama3")
	text := strings.Repeat("The quick brown fox jumps over the lazy dog, 12345 times.\n", 200)
	b.SetBytes(int64(len(text)))
	for b.Loop() {
		if len(tok.Encode(text)) < 1000 {
			b.Fatal("got fewer than 1000 tokens")
		}
	}
}
