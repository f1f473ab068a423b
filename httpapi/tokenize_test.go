package httpapi

import (
	"os"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestTokenize(t *testing.T) {
	r := newRig(t)
	file, err := os.ReadFile("../internal/prompt/tokenizer/testdata/llama3.json")
	testutil.Must(t, err)
	want(t, r.post("/tokenize", `{"text":"a","tokenizer":`+string(file)+`}`), 200, `{"tokens":[0,67]}`)
	want(t, r.post("/tokenize", `{"text":"a","add_special_tokens":false,"tokenizer":`+string(file)+`}`), 200,
		`{"tokens":[67]}`)
	wantResponse(t, r.post("/tokenize", `{"text":"a","tokenizer":{"model":{"type":"Unigram"}}}`), 422)
	wantResponse(t, r.post("/tokenize", `{"text":"a"}`), 422)
}
