package replica

import (
	"bytes"
	"encoding/json"
	"net/http"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/prompt/tokenizer"
)

// bodyTokenize is the body of POST /tokenize. The web UI sends the tokenizer file that the user selected.
var bodyTokenize = rest.Schema{
	{Name: "text", Kind: rest.KindString, Required: true,
		Doc: "The prompt text, with the chat template already applied."},
	{Name: "tokenizer", Kind: rest.KindAny, Required: true,
		Doc:   "The content of the model's tokenizer.json; byte-level BPE only, as in Llama 3 and Qwen.",
		Shape: map[string]any{"type": "object"}},
	{Name: "add_special_tokens", Kind: rest.KindBool, Doc: "Add the BOS and EOS tokens. Default: true."},
}

// handleTokenize handles POST /tokenize and caches nothing. A loaded tokenizer.json takes many times its size in
// memory, so only one request runs at a time.
func (s *Server) handleTokenize(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	if !s.tokenizing.TryLock() {
		return &rest.Problem{Code: rest.CodeBusy, Detail: "another text is being tokenized: try again"}
	}
	defer s.tokenizing.Unlock()
	t, err := tokenizer.Load(bytes.NewReader(vs["tokenizer"].Raw))
	if err != nil {
		return rest.Faults{{Type: "value_error", Loc: []any{"body", "tokenizer"},
			Msg: err.Error(), Input: json.RawMessage("null")}}
	}
	addSpecial := vs["add_special_tokens"]
	ids, err := t.EncodeUpTo(vs["text"].Str, addSpecial.Present && !addSpecial.Boolean, prompt.MaxTokens)
	if err != nil {
		return &rest.Problem{Code: rest.CodeBadBody, Detail: err.Error()}
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]int64{"tokens": append([]int64{}, ids...)})
}
