package promptscope

import (
	"encoding/json"
	"os"
	"slices"
	"testing"
)

// The engine plugin's tests read the same vectors.
func TestMask_Vectors(t *testing.T) {
	text, err := os.ReadFile("../../../testdata/scopes.json")
	if err != nil {
		t.Fatal(err)
	}
	var vectors []struct {
		Name           string
		Salt           string `json:"cache_salt"`
		Tags           map[string]string
		Adapter        *struct{ Name, Path string }
		Tokens, Masked []int64
	}
	if err := json.Unmarshal(text, &vectors); err != nil || len(vectors) == 0 {
		t.Fatalf("got %d vectors and the error %v", len(vectors), err)
	}
	for _, v := range vectors {
		if v.Adapter != nil {
			v.Tags["lora"] = AdapterTag(v.Adapter.Name, v.Adapter.Path)
		}
		mask, tokens := Of(v.Salt, v.Tags), slices.Clone(v.Tokens)
		if want := v.Salt == "" && len(v.Tags) == 0; mask.IsZero() != want {
			t.Errorf("%s: got IsZero() = %t, want %t", v.Name, mask.IsZero(), want)
		}
		mask.Apply(tokens)
		if !slices.Equal(tokens, v.Masked) {
			t.Errorf("%s: got %v, want %v", v.Name, tokens, v.Masked)
		}
		mask.Apply(tokens)
		if !slices.Equal(tokens, v.Tokens) {
			t.Errorf("%s: got %v after masking twice, want %v", v.Name, tokens, v.Tokens)
		}
	}
}
