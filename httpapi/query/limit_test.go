package query

import (
	"encoding/binary"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/prompt"
)

func TestQuery_LimitsTokens(t *testing.T) {
	const array32, bin32 = 0xdd, 0xc6 // MessagePack's markers for an array and a bin with a 32-bit size
	// msgpackBody returns {"model": "llama", "token_ids": value}. The value has the marker and size zero bytes.
	msgpackBody := func(marker byte, size int) []byte {
		head := append([]byte("\x82\xa5model\xa5llama\xa9token_ids"), marker)
		return append(binary.BigEndian.AppendUint32(head, uint32(size)), make([]byte, size)...)
	}
	for name, c := range map[string]struct {
		encoding *encoding
		body     func(tokens int) []byte
	}{
		"JSON": {&jsonEncoding, func(tokens int) []byte {
			return []byte(`{"model_name":"llama","token_ids":[` + strings.Repeat("1,", tokens-1) + "1]}")
		}},
		"MessagePack array": {&msgpackEncoding, func(tokens int) []byte { return msgpackBody(array32, tokens) }},
		"MessagePack bin":   {&msgpackEncoding, func(tokens int) []byte { return msgpackBody(bin32, 4*tokens) }},
	} {
		t.Run(name, func(t *testing.T) {
			var accepted, refused request
			err := c.encoding.decode(c.body(prompt.MaxTokens), &accepted)
			if got := len(accepted.Tokens); err != nil || got != prompt.MaxTokens {
				t.Errorf("at the limit: got %d tokens and the error %v, want all tokens", got, err)
			}
			const want = "(limit=2097152, got=2097153)"
			err = c.encoding.decode(c.body(prompt.MaxTokens+1), &refused)
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("above the limit: got the error %v, want one with %q", err, want)
			}
			if got := cap(refused.Tokens) + cap(refused.rawTokenIDs); got > 0 {
				t.Errorf("above the limit: got buffers for %d tokens, want none", got)
			}
		})
	}
}
