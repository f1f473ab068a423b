package rest

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
)

var commandSchema = Schema{
	{Name: "instance_id", Kind: KindString, Required: true, MaxBytes: 8},
	{Name: "position", Kind: KindPair},
	{Name: "tokens", Kind: KindInts, Nullable: true, Max: 1 << 32},
	{Name: "ranks", Kind: KindInts},
	{Name: "copy", Kind: KindBool, Nullable: true},
}

func addCommandBodies(f *testing.F) {
	long := strings.Repeat("12345, 7,", 20)
	for _, tokens := range []string{
		`[]`, `[ 1 , 2 ] `, `[` + long + `0]`, `[` + long + `01]`, `[` + long + `]`, `[-1]`, `[-0]`, `[4294967297]`,
		`[1.0]`, `[1.5]`, `["1"]`, `["]"]`, `[true]`, `[[1],2]`, `[{}]`, `[18446744073709551616]`, `null`, `7`, `[1`,
	} {
		for _, body := range []string{
			`{"instance_id":"a","tokens":$}`, ` { "tokens" : $ , "instance_id" : "a" } `, `{"tokens":$}`,
			`{"instance_id":7,"tokens":$,"copy":"maybe","position":["a"]}`, `{"instance_id":"a","ranks":$,"copy":null}`,
			`{"instance_id":"a","tokens":[9],"tokens":$}`, `{"instance_id":"a","tok\u0065ns":$}`,
			`{"instance_id":"a","tokens":$,"other":{"tokens":[3]}}`, `{"instance_id":"a","tokens":$}x`,
			"\ufeff" + `{"instance_id":"a","tokens":$}`, "{\"instance_id\":\"\xff\",\"tokens\":$}", `$`,
		} {
			f.Add([]byte(strings.Replace(body, "$", tokens, 1)))
		}
	}
}

// FuzzParse checks that the single pass yields the same values and errors as the general parser.
func FuzzParse(f *testing.F) {
	addCommandBodies(f)
	f.Fuzz(func(t *testing.T, body []byte) {
		for _, sc := range []Schema{commandSchema, append(Schema{Closed}, commandSchema...)} {
			got, gotErr := sc.Parse(body)
			want, wantErr := sc.parseDocument(body)
			if !reflect.DeepEqual(got, want) || !reflect.DeepEqual(gotErr, wantErr) {
				t.Errorf("%q: got %+v, %#v, want %+v, %#v", body, got, gotErr, want, wantErr)
			}
		}
	})
}

func TestParse_OrdinaryCommandTakesOnePass(t *testing.T) {
	found, ok := commandSchema.scanPrompt([]byte(`{"position": ["a", "b"], "tokens": [1, 2], "copy": false}`))
	if !ok || !reflect.DeepEqual(found[2].Ints, []int64{1, 2}) {
		t.Errorf("got %+v, %t, want the tokens 1 and 2", found, ok)
	}
}

// FuzzRawFields checks that any input is safe, and that the fields of a valid object are those of encoding/json.
func FuzzRawFields(f *testing.F) {
	addCommandBodies(f)
	f.Fuzz(func(t *testing.T, body []byte) {
		got, want := map[string]json.RawMessage{}, map[string]json.RawMessage{}
		for name, value := range RawFields(body) {
			got[name] = value
		}
		if object, err := Document(body); err == nil {
			if err := json.Unmarshal(object, &want); err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%q: got %s, want %s (%v)", body, got, want, err)
			}
		}
	})
}
