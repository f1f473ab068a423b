package wire

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var lookupBodies = []string{
	`{"token_ids":[1, 2,3],"model_name":"m","world_size":8,"cache_salt":"t"}`,
	`{"model_name":"m","token_ids":[0],"x":{"token_ids":["]"]}}`,
	`{"tokens_b64":"AQAAAAIAAAA=","model_name":"m","instance_ids":["a","b"]}`,
	`{"tokens_b64":"AQAAAAIAAA==","model_name":"m"}`,
	`{"keys":[{"chunk_hash_hex":"AB cd","model_name":"m","kv_rank":"7"}]}`,
	`{"keys":[{"chunk_hash_hex":1,"model_name":"m","kv_rank":7},5]}`,
	`{"keys":[{"chunk_hash_hex":"","model_name":"m","kv_rank":7}]}`,
	`{"token_ids":[],"model_name":"m"}`, `{"token_ids":["1",2.0,true],"model_name":"m"}`,
	`{"token_ids":[-1],"model_name":"m"}`, `{"token_ids":[4294967296],"model_name":"m"}`,
	`{"token_ids":[99999999999999999999],"model_name":"m"}`, `{"token_ids":[1],"token_ids":[2],"model_name":"m"}`,
	`{"token_ids":[1],"token\u005fids":[2],"model_name":"m"}`,
	`{"token_ids":[1],"model_name":"m","world_size":0}`,
	`{"token_ids":[1],"model_name":"m","world_size":99999999999999999999}`, `{"token_ids":{},"model_name":null}`,
	`{"token_ids":[1],"model_name":"m","x":` + strings.Repeat("[", 63) + strings.Repeat("]", 63) + `}`,
	`{"token_ids":[1],"model_name":"m","x":` + strings.Repeat("[", 64) + strings.Repeat("]", 64) + `}`,
	``, `null`, `[]`, `{}`, `{"token_ids":[1],"model_name":"m"}x`,
}

// checkFastPathMatchesDecoder parses body as it is, and again with an escaped field name that disables the fast
// path. Both results must be equal.
func checkFastPathMatchesDecoder(t *testing.T, body []byte) {
	t.Helper()
	const blanks = " \t\r\n"
	escaped := body
	if fields, ok := bytes.CutPrefix(bytes.TrimLeft(body, blanks), []byte("{")); ok {
		escaped = []byte(`{"\u0078":0`)
		if !bytes.HasPrefix(bytes.TrimLeft(fields, blanks), []byte("}")) {
			escaped = append(escaped, ',')
		}
		escaped = append(escaped, fields...)
	}
	for i, read := range []func([]byte, *Lookup) error{ReadLookup, ReadMatch, ReadBlend} {
		var got, want Lookup
		gotErr, wantErr := read(bytes.Clone(body), &got), read(escaped, &want)
		if faultTypes(gotErr) != faultTypes(wantErr) {
			t.Errorf("parser %d: %s: got %v, want %v", i, body, gotErr, wantErr)
		}
		if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); gotErr == nil && diff != "" {
			t.Errorf("parser %d: %s (-want +got):\n%s", i, body, diff)
		}
	}
}

// faultTypes returns the types of the validation errors in err, without their locations.
func faultTypes(err error) (all string) {
	var faults rest.Faults
	if !errors.As(err, &faults) {
		return fmt.Sprintf("%T", err)
	}
	for _, f := range faults {
		all += f.Type + " "
	}
	return all
}

func TestReadLookup_FastPathMatchesDecoder(t *testing.T) {
	for _, body := range lookupBodies {
		checkFastPathMatchesDecoder(t, []byte(body))
		for i := range body {
			checkFastPathMatchesDecoder(t, []byte(body[:i]+body[i+1:]))
		}
	}
}

func FuzzReadLookup(f *testing.F) {
	for _, body := range lookupBodies {
		f.Add([]byte(body))
	}
	f.Fuzz(checkFastPathMatchesDecoder)
}
