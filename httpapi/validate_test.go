package httpapi

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// describeResult formats the result of Schema.Parse in one of three forms:
//
//   - A valid body is a list of its values, as in "ints [1 2]"; see describeValue.
//   - Each validation error is its type, location, input and context, as in `string_type ["body","s"] 5`.
//   - A body that cannot be parsed is "400" and the reason.
func describeResult(values rest.Values, err error) string {
	var parts []string
	if err == nil {
		if len(values) == 0 {
			return "no fields"
		}
		for _, name := range slices.Sorted(maps.Keys(values)) {
			parts = append(parts, describeValue(values[name]))
		}
		return strings.Join(parts, "; ")
	}
	faults, ok := err.(rest.Faults)
	if !ok {
		return "400 " + err.Error()
	}
	for _, f := range faults {
		location, _ := json.Marshal(f.Loc)
		fault := fmt.Sprintf("%s %s %s %s", f.Type, location, string(f.Input), string(f.Ctx))
		parts = append(parts, strings.TrimSpace(fault))
	}
	return strings.Join(parts, "; ")
}

// describeValue lists the members of a value that are set. It returns "zero" if there are none, as for false or an
// empty list.
func describeValue(v rest.Value) string {
	if v.Null {
		return "null"
	}
	var members []string
	if v.Str != "" {
		members = append(members, fmt.Sprintf("string %q", v.Str))
	}
	if v.Boolean {
		members = append(members, "true")
	}
	if len(v.Ints) > 0 {
		members = append(members, fmt.Sprint("ints ", v.Ints))
	}
	if v.OverflowsInt64() {
		members = append(members, "overflows")
	}
	if v.Pair != [2]string{} {
		members = append(members, fmt.Sprintf("pair %q", v.Pair))
	}
	if len(members) == 0 {
		return "zero"
	}
	return strings.Join(members, ", ")
}

func TestSchema_Parse(t *testing.T) {
	ints := rest.Schema{{Name: "n", Kind: rest.KindInts, Required: true}}
	flags := rest.Schema{{Name: "b", Kind: rest.KindBool, Nullable: true}}
	words := rest.Schema{{Name: "s", Kind: rest.KindString, MaxBytes: 4, Nullable: true}}
	letters := rest.Schema{{Name: "s", Kind: rest.KindString, MaxChars: 3}}
	pairs := rest.Schema{{Name: "p", Kind: rest.KindPair, Required: true}}
	digits := rest.Schema{{Name: "n", Kind: rest.KindInts, Min: 1, Max: 9}}
	share := rest.Schema{{Name: "n", Kind: rest.KindFloat, Max: 1}}
	choice := rest.Schema{{Name: "s", Words: []string{"a", "b", "c"}}}
	trimmed := rest.Schema{{Name: "s", Trim: true, Required: true, Check: func(v rest.Value) error {
		if v.Str == "odd" {
			return errors.New("not even")
		}
		return nil
	}}}
	long := `"` + strings.Repeat("x", 1025) + `"` // beyond what a log entry can hold
	for _, tt := range []struct {
		schema rest.Schema
		body   string
		want   string // see describeResult
	}{
		{ints, `{"n":[]}`, "zero"},
		{ints, `{"n":[1,-1,0,-0,"5",6.0,true,false,1e3,-2.0]}`, "ints [1 -1 0 0 5 6 1 0 1000 -2]"},
		{ints, `{"n":[" 7 ","+8","-9","1_000","1.000","007","-0"]}`, "ints [7 8 -9 1000 1 7 0]"},
		{ints, `{"n":[9223372036854775807,-9223372036854775808]}`, "ints [9223372036854775807 -9223372036854775808]"},
		// An integer that overflows is reduced modulo 2^61-1, as by Python's hash, so 2^63 becomes 4.
		{ints, `{"n":[2305843009213693951,9223372036854775808]}`, "ints [2305843009213693951 4], overflows"},
		{ints, `{"n":["-9223372036854775809"]}`, "ints [-5], overflows"},
		{ints, `{"n":["_1"]}`, `int_parsing ["body","n",0] "_1"`},
		{ints, `{"n":["1__0"]}`, `int_parsing ["body","n",0] "1__0"`},
		{ints, `{"n":["1_"]}`, `int_parsing ["body","n",0] "1_"`},
		{ints, `{"n":["+-1"]}`, `int_parsing ["body","n",0] "+-1"`},
		{ints, `{"n":["0x1"]}`, `int_parsing ["body","n",0] "0x1"`},
		{ints, `{"n":[""]}`, `int_parsing ["body","n",0] ""`},
		{ints, `{"n":["1.5"]}`, `int_parsing ["body","n",0] "1.5"`},
		{ints, `{"n":[1e300]}`, `int_parsing_size ["body","n",0] 1e300`},
		{ints, `{"n":[1.5,null,{"a":[]},"x"]}`, `int_from_float ["body","n",0] 1.5; int_type ["body","n",1] null; ` +
			`int_type ["body","n",2] {"a":[]}; int_parsing ["body","n",3] "x"`},
		{ints, `{"n":[1],"n":[2]}`, "ints [2]"},
		{ints, `{"\u006e":[3]}`, "ints [3]"},
		{ints, "\ufeff{\"n\":[4]}", "ints [4]"},
		{ints, `{"x":{"n":[1]},"n":[5]}`, "ints [5]"},
		{flags, `{"b":true}`, "true"},
		{flags, `{"b":"Yes"}`, "true"},
		{flags, `{"b":"OFF"}`, "zero"},
		{flags, `{"b":1}`, "true"},
		{flags, `{"b":0.0}`, "zero"},
		{flags, `{"b":null}`, "null"},
		{flags, `{}`, "no fields"},
		{flags, `{"b":2}`, `bool_parsing ["body","b"] 2`},
		{flags, `{"b":" yes"}`, `bool_parsing ["body","b"] " yes"`},
		{flags, `{"b":[]}`, `bool_type ["body","b"] []`},
		{words, `{"s":"é"}`, `string "é"`},
		{words, `{"s":"\ud83d\ude00"}`, `string "😀"`},
		{words, `{"s":"\"\\\/\b"}`, `string "\"\\/\b"`},
		{words, `{"s":"12345"}`, `string_too_long ["body","s"] "12345" {"max_length":4}`},
		{words, `{"s":"ééé"}`, `string_too_long ["body","s"] "ééé" {"max_length":4}`},
		{letters, `{"s":"界界界"}`, `string "界界界"`},
		{letters, `{"s":"界界界x"}`, `string_too_long ["body","s"] "界界界x" {"max_length":3}`},
		{words, `{"s":5}`, `string_type ["body","s"] 5`},
		{digits, `{"n":[1,9]}`, "ints [1 9]"},
		{digits, `{"n":[0,5,10]}`,
			`greater_than_equal ["body","n",0] 0 {"ge":1}; less_than_equal ["body","n",2] 10 {"le":9}`},
		{digits, `{"n":[-99999999999999999999]}`, `greater_than_equal ["body","n",0] -99999999999999999999 {"ge":1}`},
		{share, `{"n":1.5}`, `less_than_equal ["body","n"] 1.5 {"le":1}`},
		{share, `{"n":"nan"}`, `finite_number ["body","n"] "nan"`},
		{choice, `{"s":"b"}`, `string "b"`},
		{choice, `{"s":5}`, `enum ["body","s"] 5 {"expected":"'a', 'b' or 'c'"}`},
		{trimmed, `{"s":" x "}`, `string "x"`},
		{trimmed, `{"s":" "}`, `string_too_short ["body","s"] " " {"min_length":1}`},
		{trimmed, `{"s":"odd"}`, `value_error ["body","s"] "odd"`},
		{pairs, `{"p":["a","b"]}`, `pair ["a" "b"]`},
		{pairs, `{"p":[]}`, `missing ["body","p",0] []; missing ["body","p",1] []`},
		{pairs, `{"p":[1]}`, `string_type ["body","p",0] 1; missing ["body","p",1] [1]`},
		{pairs, `{"p":[1,2,3]}`,
			`too_long ["body","p"] [1,2,3] {"field_type":"Tuple","max_length":2,"actual_length":3}`},
		{bodyMove[:1], `{"old_position":["a",` + long + `]}`,
			`string_too_long ["body","old_position",1] ` + long + ` {"max_length":1024}`},
		{bodyClear[1:2], `{"location":` + long + `}`,
			`string_too_long ["body","location"] ` + long + ` {"max_length":1024}`},
		{pairs, `{"p":"ab"}`, `tuple_type ["body","p"] "ab"`},

		// Bodies that are not a JSON object. The location of a syntax error has its position, in characters.
		{ints, ``, `missing ["body"]`},
		{ints, ` null `, `missing ["body"]`},
		{ints, ` [1] `, `model_attributes_type ["body"] [1]`},
		{ints, ` `, `json_invalid ["body",1] {} {"error":"Expecting value"}`},
		{ints, `{`, `json_invalid ["body",1] {} {"error":"Expecting property name enclosed in double quotes"}`},
		{ints, `{"é":[1,]}`, `json_invalid ["body",8] {} {"error":"Expecting value"}`},
		{ints, `{"n":[1],}`,
			`json_invalid ["body",9] {} {"error":"Expecting property name enclosed in double quotes"}`},
		{ints, `{"n" 1}`, `json_invalid ["body",5] {} {"error":"Expecting ':' delimiter"}`},
		{ints, `{"n":}`, `json_invalid ["body",5] {} {"error":"Expecting value"}`},
		{ints, `{"n":[01]}`, `json_invalid ["body",7] {} {"error":"Expecting ',' delimiter"}`},
		{ints, `{"n":[1.]}`, `json_invalid ["body",7] {} {"error":"Expecting ',' delimiter"}`},
		{ints, `{"n":[1e]}`, `json_invalid ["body",7] {} {"error":"Expecting ',' delimiter"}`},
		{ints, `{"n":[-]}`, `json_invalid ["body",6] {} {"error":"Expecting value"}`},
		{ints, `{"n":[tru]}`, `json_invalid ["body",6] {} {"error":"Expecting value"}`},
		{ints, `{"n":"a`, `json_invalid ["body",5] {} {"error":"Unterminated string starting at"}`},
		{ints, `{"n":"a\`, `json_invalid ["body",5] {} {"error":"Unterminated string starting at"}`},
		{ints, "{\"n\":\"\n\"}", `json_invalid ["body",6] {} {"error":"Invalid control character at"}`},
		{ints, `{"n":"\x"}`, `json_invalid ["body",6] {} {"error":"Invalid \\escape"}`},
		{ints, `{"n":"\u12g4"}`, `json_invalid ["body",7] {} {"error":"Invalid \\uXXXX escape"}`},
		{ints, `{"x":"\ud800","n":[1]}`, `400 a string with an unpaired surrogate`},
		{ints, `{"x":"\udc00\ud800","n":[1]}`, `400 a string with an unpaired surrogate`},
		{ints, `{"x":1e400}`, `400 a number outside the range of 64-bit floating point`},
		{ints, `{"x":-` + strings.Repeat("9", 400) + `.5}`, `400 a number outside the range of 64-bit floating point`},
		{ints, `{"x":` + strings.Repeat("9", 5000) + `}`, `400 a number of more than 4300 digits`},
		{ints, `{"x":` + strings.Repeat("[", rest.MaxDepth) + `}`,
			`400 more than 64 nested arrays and objects`},
		{ints, "{\"n\":[1],\"x\":\"\xff\"}", `400 the body is not valid UTF-8`},
	} {
		t.Run(fmt.Sprintf("%.40s", tt.body), func(t *testing.T) {
			wantEqual(t, "result", describeResult(tt.schema.Parse([]byte(tt.body))), tt.want)
		})
	}
}

func TestSchema_ValidationErrorsAreBounded(t *testing.T) {
	r := newRig(t)
	t.Run("many errors", func(t *testing.T) {
		var response struct{ Detail []rest.Fault }
		mustDecode(t, r.post("/lookup", `{"tokens":[`+strings.Repeat(`"x",`, 100_000)+`1]}`), 422, &response)
		wantEqual(t, "validation errors", len(response.Detail), rest.MaxFaults)
	})
	t.Run("long JSON input", func(t *testing.T) {
		w := r.post("/lookup", `{"x":"`+strings.Repeat("y", 100_000)+`"}`)
		wantResponse(t, w, 422, "bytes, omitted")
		wantAtMost(t, "response size", w.Body.Len(), 1000)
	})
	t.Run("long text input", func(t *testing.T) {
		w := r.send("POST", "/lookup", strings.Repeat("é", 100_000), "Content-Type", "text/plain")
		mustDecode(t, w, 422, new(any))
		wantAtMost(t, "response size", w.Body.Len(), 2*rest.MaxInput)
	})
}

// tokensOf parses a lookup's body with the general parser.
func tokensOf(body []byte) (string, bool) {
	vs, err := bodyLookup.Parse(body)
	if err != nil {
		return describeResult(nil, err), false
	}
	return fmt.Sprint(vs["tokens"].Ints, vs["tokens"].OverflowsInt64(), vs["instance_id"].Str), true
}

// recordedBodies returns the request bodies under 4 KiB from the recording of LMCache's controller, by path. The
// responses are compared in tests/e2e.
func recordedBodies(f *testing.F) map[string][]string {
	f.Helper()
	raw, err := os.ReadFile("../testdata/rest.jsonl")
	testutil.Must(f, err)
	bodies := map[string][]string{}
	for line := range bytes.Lines(raw) {
		var row struct {
			Request struct {
				Path, Body string
				BodyHex    string `json:"body_hex"`
			}
		}
		testutil.Must(f, json.Unmarshal(line, &row))
		q := row.Request
		unprintable, err := hex.DecodeString(q.BodyHex)
		testutil.Must(f, err)
		if body := q.Body + string(unprintable); len(body) < 4096 {
			bodies[q.Path] = append(bodies[q.Path], body)
		}
	}
	return bodies
}

// FuzzLookupBody compares the fast parser with the general one: whatever the fast one
// accepts, both must read in the same way.
func FuzzLookupBody(f *testing.F) {
	for _, s := range []string{
		`{"tokens":[1,2,3]}`, ` { "tokens" : [ 1 , -2 ,3 ] } `, `{"tokens":[]}`, `{"tokens":[0,-0,00]}`,
		`{"tokens":[1,]}`, `{"tokens":[,1]}`,
		`{"tokens":[1.0]}`, `{"tokens":[1e3]}`, `{"tokens":[999999999999999999,9223372036854775807]}`,
		`{"tokens":[1],"tokens":[2]}`,
		`{"tokens":[1]}{`, "{\"tokens\":[1]}\x00", `{"tokens":[-]}`, `{"tokens":[1`, `{"tokens":["1"]}`,
		`{"tokens":[1],"instance_id":"a"}`, `{"instance_id":"é\"","tokens":[1]}`, `{"instance_id":null,"tokens":[1]}`,
		`{"tokens":[1],"instance_id":"a","instance_id":"b"}`, `{"instance_id":"a"}`, `{"tokens":[1],}`,
		`{,"tokens":[1]}`, `{"tokens":[1] "instance_id":"a"}`, "{\"tokens\":[1],\"instance_id\":\"\x80\"}",
		"{\"tokens\":[1\u00a0]}", `{"tokens":[1],"cache_salt":"é" ,"tags":{"a":"1","a":"2"}}`,
		`{"tokens":[1],"tags":null,"lora_name":"a","lora_path":"b"}`, `{"tokens":[1],"tags":{"a":null}}`,
		`{"tokens":[1],"tags":{ }}`, `{"tokens":[1],"tags":{ "b" : "1" , "\u0061" : "2" }}`,
		`{"tokens":[1],"tags":{"lora":"x"},"lora_name":"a","lora_path":"b"}`,
	} {
		f.Add([]byte(s))
	}
	// The fast parser reads long lists in blocks of 64 bytes, so these seeds have an unusual element inside a block.
	many := `{"tokens":[` + strings.Repeat("1,12,123456,12345678, 0,", 6)
	for _, odd := range []string{
		"1", "01", "123456789", "-1", " 1", "1 ", "1.5", "a", ",", "\n1", `"`, "", "\x80", "1:",
	} {
		f.Add([]byte(many + odd + "," + strings.Repeat("100000,", 12) + "1]}"))
	}
	for _, body := range recordedBodies(f)["/lookup"] {
		f.Add([]byte(body))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		fast, ok := scanLookup(body, nil)
		if !ok {
			return
		}
		slow, valid := tokensOf(body)
		if !valid {
			t.Fatalf("%q: got a result from the fast parser, want the general parser's error %s", body, slow)
		}
		if got := fmt.Sprint(fast.Tokens, false, fast.Instance); got != slow {
			t.Fatalf("%q: got %s from the fast parser, want %s", body, got, slow)
		}
		vs, _ := bodyLookup.Parse(body)
		if want, err := scopeOf(vs); err != nil || fast.Scope != want {
			t.Fatalf("%q: got the scope %v from the fast parser, want %v (error %v)", body, fast.Scope, want, err)
		}
	})
}

func TestScanLookup_AcceptsCommonBodies(t *testing.T) {
	for _, s := range []string{
		`{"tokens":[1],"instance_id":"vllm-0"}`, `{"instance_id": "инстанс", "tokens": [1]}`, `{"tokens":[1,2,3]}`,
		`{"tokens": [1, 2, 3]}`, "\n{ \"tokens\":\t[\n-1 ,\r\n 20 ] }\n", `{"tokens":[]}`, `{"tokens":[0]}`,
		lookupBody(counting(-50, 200), ""),
		`{"tokens":[1],"cache_salt":"a","tags":{"b":"c"}` + sqlAdapter + `}`,
		`{"tokens":[1],"cache_salt":null,"tags":null}`,
	} {
		if _, ok := scanLookup([]byte(s), nil); !ok {
			t.Errorf("%s: got a fallback, want the fast parser to accept it", s)
		}
	}
}

// FuzzRESTBody sends random bodies to every POST route. An invalid body must never cause a
// 5xx or a panic, or change the state.
func FuzzRESTBody(f *testing.F) {
	r := newRig(f)
	var paths []string
	for _, rt := range r.s.Routes {
		if rt.Body != nil {
			paths = append(paths, rt.Path)
		}
	}
	r.register("a", 0)
	r.admit("a", 0, "LocalCPUBackend", chain(f, "builtin@0", counting(0, 600))...)
	recorded := recordedBodies(f)
	for i, path := range paths {
		for _, body := range recorded[path] {
			f.Add(uint8(i), body, "application/json")
		}
	}
	f.Add(uint8(0), `{"tokens":[1]}`, "text/plain; x")
	before := r.state.Registry().Digest()
	f.Fuzz(func(t *testing.T, which uint8, body, contentType string) {
		r.t = t
		w := r.send("POST", paths[int(which)%len(paths)], body, "Content-Type", contentType)
		inJSON := !strings.HasSuffix(w.Header().Get("Content-Type"), "msgpack")
		isMalformed := inJSON && !json.Valid(w.Body.Bytes())
		if w.Code >= 500 || isMalformed {
			t.Fatalf("got %d %s, want a well-formed response with a status below 500", w.Code, w.Body)
		}
		if r.state.Registry().Digest() != before {
			t.Fatal("got a new digest, want the state to be unchanged")
		}
	})
}

func TestContentType_RefusalNamesTheHeader(t *testing.T) {
	r := newRig(t)
	for _, path := range []string{"/lookup", "/move", "/pin", "/clear", "/compress", "/admin/join", "/admin/leave"} {
		for contentType, wantHint := range map[string]bool{
			"application/x-www-form-urlencoded": true, "text/plain": true, "application/json": false,
		} {
			w := r.send("POST", path, `"text"`, "Content-Type", contentType)
			hasHint := strings.Contains(w.Body.String(), "-H 'Content-Type: application/json'")
			if w.Code != 422 || hasHint != wantHint {
				t.Errorf("%s as %s: got %d %s, want 422 with hint = %v", path, contentType, w.Code, w.Body, wantHint)
			}
		}
	}
}
