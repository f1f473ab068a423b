package query

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// fakeFinder returns fixed matches for the prompts of one model and tenant that begin with token 1.
type fakeFinder struct {
	model, salt string
	matches     []routers.PrefixMatch
}

func (p *fakeFinder) Find(q *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	if q.Model != p.model || q.Salt != p.salt || len(q.Tokens) == 0 || q.Tokens[0] != 1 {
		return into
	}
	return append(into, p.matches...)
}

func (p *fakeFinder) Knows(model string) bool { return model == p.model }

// match returns a PrefixMatch for a server, a pod, or both.
func match(server, pod string, gpu, cpu, disk int) routers.PrefixMatch {
	return routers.PrefixMatch{Server: server, Pod: pod, GPU: gpu, CPU: cpu, Disk: disk}
}

// testPodMap has one server that renames a model, one that does not, and one without pods.
var testPodMap = podmap.Map{}.WithServers(map[string]podmap.Server{
	"mp-1": {Models: map[string]string{"llama": "meta/llama"},
		Pods: []podmap.Pod{{Address: "10.0.0.5:8000"}, {Address: "10.0.0.6:8000"}}},
	"mp-2": {Pods: []podmap.Pod{{Address: "10.0.0.7:8000"}}},
	"mp-3": {},
})

// newTestEndpoint returns an endpoint with finders for the models llama, meta/llama and salted. m may be nil.
func newTestEndpoint(m *podmap.Map) *Endpoint {
	return New([]routers.Finder{
		&fakeFinder{model: "llama", matches: []routers.PrefixMatch{
			match("mp-1", "", 0, 4, 6), match("mp-2", "", 0, 2, 2), match("mp-3", "", 0, 0, 1),
		}},
		&fakeFinder{model: "meta/llama", matches: []routers.PrefixMatch{
			match("mp-2", "", 0, 3, 3), match("", "10.0.0.6:8000", 5, 5, 5), match("", "10.0.0.8:8000", 2, 2, 2),
		}},
		&fakeFinder{model: "salted", salt: "s", matches: []routers.PrefixMatch{match("mp-3", "", 0, 9, 9)}},
	}, func() *podmap.Map { return m })
}

// runQuery decodes a request body, runs the lookup, and returns the encoded response.
func runQuery(e *Endpoint, enc *encoding, body []byte) (response []byte, err error) {
	var q request
	if err := enc.decode(body, &q); err != nil {
		return nil, err
	}
	if err := e.find(&q); err != nil {
		return nil, err
	}
	return enc.appendResponse(nil, &q), nil
}

// fakeLoRAFinder has the chunks of one LoRA adapter on the server mp-1, and the base model's blocks in the pod "base".
type fakeLoRAFinder struct{ model, tag string }

func (a fakeLoRAFinder) Find(q *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	if q.Model == a.model && q.LoRA == "" {
		into = append(into, match("", "base", 3, 3, 3))
	}
	if q.Model != a.model || q.Tags[routers.TagLoRA] != a.tag {
		return into
	}
	return append(into, match("mp-1", "", 0, 3, 3))
}

func (a fakeLoRAFinder) Knows(model string) bool { return model == a.model }

// A request can name a LoRA adapter as its model, in lora_name, or by its tag.
func TestFind_MatchesOnlyChunksOfRequestedLoRAAdapter(t *testing.T) {
	m := podmap.Map{}.WithServers(map[string]podmap.Server{"mp-1": {
		Models: map[string]string{"llama": "meta/llama", routers.JoinLoRATag("llama", "5b0c"): "sql"},
		Pods:   []podmap.Pod{{Address: "10.0.0.5:8000"}},
	}})
	requests := []struct {
		fields      string // MODEL stands for the name of the base model
		needsPodMap bool   // only the pod map knows the adapter's name
		wantMatches int
	}{
		{fields: `"model_name":"sql"`, needsPodMap: true, wantMatches: 1},
		{fields: `"model_name":"MODEL","lora_name":"sql"`, needsPodMap: true, wantMatches: 1},
		{fields: `"model_name":"MODEL","tags":{"lora":"5b0c"}`, wantMatches: 1},
		{fields: `"model_name":"MODEL","tags":{"lora":"77aa"}`},
		{fields: `"model_name":"MODEL","lora_name":"chat"`},
		{fields: `"model_name":"MODEL","lora_name":"chat","lora_path":"/chat"`},
	}
	for _, setup := range []struct {
		podMap        func() *podmap.Map
		holder, model string
	}{
		{podMap: func() *podmap.Map { return m }, holder: "10.0.0.5:8000", model: "meta/llama"},
		{podMap: nil, holder: "mp-1", model: "llama"},
	} {
		e := New([]routers.Finder{fakeLoRAFinder{model: "llama", tag: "5b0c"}}, setup.podMap)
		for _, r := range requests {
			if r.needsPodMap && setup.podMap == nil {
				continue
			}
			body := `{"token_ids":[1,2,3],` + strings.Replace(r.fields, "MODEL", setup.model, 1) + `}`
			got, err := runQuery(e, &jsonEncoding, []byte(body))
			numMatches := strings.Count(string(got), setup.holder)
			if err != nil || numMatches != r.wantMatches || strings.Contains(string(got), "base") {
				t.Errorf("%s: got response %s and error %v, want %d matches for %s and none for the base model",
					r.fields, got, err, r.wantMatches, setup.holder)
			}
		}
	}
}

// The MessagePack requests are the output of vllm-router's encode_query.
func TestQuery_ResponsesMatchGoldenInBothEncodings(t *testing.T) {
	for name, c := range map[string]struct {
		podMap         *podmap.Map
		jsonRequest    string
		msgpackRequest string // in hexadecimal
		wantJSON       string
		wantMsgpack    string // converted to JSON
	}{
		"pods are listed by address": {
			podMap:      testPodMap,
			jsonRequest: `{"token_ids": [1, 2, 3, 4, 5, 6, 7, 8], "model_name": "meta/llama"}`,
			msgpackRequest: "83a56d6f64656caa6d6574612f6c6c616d61aa626c6f636b5f73697a6510a974" +
				"6f6b656e5f696473c42001000000020000000300" +
				"00000400000005000000060000000700000008000000",
			wantJSON: `{"scores":{"10.0.0.6:8000":{"0":5},"10.0.0.8:8000":{"0":2}},"frequencies":[],"instances":{` +
				`"10.0.0.5:8000":{"longest_matched":6,"gpu":0,"dp":{"0":0},"cpu":4,"disk":6},` +
				`"10.0.0.6:8000":{"longest_matched":6,"gpu":5,"dp":{"0":5},"cpu":5,"disk":6},` +
				`"10.0.0.7:8000":{"longest_matched":3,"gpu":0,"dp":{"0":0},"cpu":3,"disk":3},` +
				`"10.0.0.8:8000":{"longest_matched":2,"gpu":2,"dp":{"0":2},"cpu":2,"disk":2}}}`,
			wantMsgpack: `{"instances":{` +
				`"http://10.0.0.5:8000":{"cpu_local":4,"cpu_share":4,"device":0,"disk":6,"dp":{"0":0},` +
				`"longest_matched":6,"rank_matches":{"0":{"cpu_local":4,"cpu_share":4,"device":0,"disk":6}}},` +
				`"http://10.0.0.6:8000":{"cpu_local":5,"cpu_share":5,"device":5,"disk":6,"dp":{"0":5},` +
				`"longest_matched":6,"rank_matches":{"0":{"cpu_local":5,"cpu_share":5,"device":5,"disk":6}}},` +
				`"http://10.0.0.7:8000":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3,"dp":{"0":0},` +
				`"longest_matched":3,"rank_matches":{"0":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3}}},` +
				`"http://10.0.0.8:8000":{"cpu_local":2,"cpu_share":2,"device":2,"disk":2,"dp":{"0":2},` +
				`"longest_matched":2,"rank_matches":{"0":{"cpu_local":2,"cpu_share":2,"device":2,"disk":2}}}}}`,
		},
		"without a pod map, servers are listed by ID and limited to the prompt": {
			jsonRequest: `{"token_ids":[1,2,3],"model_name":"llama","lora_name":null}`,
			msgpackRequest: "83a56d6f64656ca56c6c616d61aa626c6f636b5f73697a6510a9746f6b656e5f" +
				"696473c40c010000000200000003000000",
			wantJSON: `{"scores":{},"frequencies":[],"instances":{` +
				`"mp-1":{"longest_matched":3,"gpu":0,"dp":{"0":0},"cpu":3,` +
				`"disk":3},` +
				`"mp-2":{"longest_matched":2,"gpu":0,"dp":{"0":0},"cpu":2,"disk":2},"mp-3":{"longest_matched":1,` +
				`"gpu":0,"dp":{"0":0},"cpu":0,"disk":1}}}`,
			wantMsgpack: `{"instances":{` +
				`"mp-1":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3,"dp":{"0":0},"longest_matched":3,` +
				`"rank_matches":{"0":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3}}},` +
				`"mp-2":{"cpu_local":2,"cpu_share":2,"device":0,"disk":2,"dp":{"0":0},"longest_matched":2,` +
				`"rank_matches":{"0":{"cpu_local":2,"cpu_share":2,"device":0,"disk":2}}},` +
				`"mp-3":{"cpu_local":0,"cpu_share":0,"device":0,"disk":1,"dp":{"0":0},"longest_matched":1,` +
				`"rank_matches":{"0":{"cpu_local":0,"cpu_share":0,"device":0,"disk":1}}}}}`,
		},
		"tenant on a server without pods": {
			podMap: testPodMap,
			jsonRequest: `{"cache_salt":"s","model_name":"salted","routing_group":"default",` +
				`"token_ids":[1,2,3,4,5,6,7,8,9]}`,
			msgpackRequest: "84a56d6f64656ca673616c746564aa626c6f636b5f73697a6510a9746f6b656e" +
				"5f69647399010203040506070809aa6361636865" +
				"5f73616c74a173",
			wantJSON: `{"scores":{},"frequencies":[],"instances":{` +
				`"mp-3":{"longest_matched":9,"gpu":0,"dp":{"0":0},"cpu":9,` +
				`"disk":9}}}`,
			wantMsgpack: `{"instances":{` +
				`"mp-3":{"cpu_local":9,"cpu_share":9,"device":0,"disk":9,"dp":{"0":0},"longest_matched":9,` +
				`"rank_matches":{"0":{"cpu_local":9,"cpu_share":9,"device":0,"disk":9}}}}}`,
		},
		"cache miss": {
			podMap:         testPodMap,
			jsonRequest:    `{"token_ids":[],"model_name":"salted"}`,
			msgpackRequest: "82a56d6f64656ca673616c746564a9746f6b656e5f69647390",
			wantJSON:       `{"scores":{},"frequencies":[],"instances":{}}`,
			wantMsgpack:    `{"instances":{}}`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := newTestEndpoint(c.podMap)
			got, err := runQuery(e, &jsonEncoding, []byte(c.jsonRequest))
			if err != nil || string(got) != c.wantJSON {
				t.Errorf("JSON: got error %v and response\n%s\nwant\n%s", err, got, c.wantJSON)
			}
			body, err := hex.DecodeString(c.msgpackRequest)
			if err != nil {
				t.Fatal(err)
			}
			packed, err := runQuery(e, &msgpackEncoding, body)
			if err != nil {
				t.Fatal(err)
			}
			if got := msgpackToJSON(t, packed); got != c.wantMsgpack {
				t.Errorf("MessagePack: got\n%s\nwant\n%s", got, c.wantMsgpack)
			}
		})
	}
}

// msgpackToJSON converts a MessagePack value to JSON with sorted keys.
func msgpackToJSON(t testing.TB, packed []byte) string {
	t.Helper()
	var v any
	if err := msgpack.Unmarshal(packed, &v); err != nil {
		t.Fatalf("cannot decode MessagePack %x: %v", packed, err)
	}
	b, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func TestQuery_EquivalentJSONFormsGetTheSameResponse(t *testing.T) {
	e := newTestEndpoint(testPodMap)
	want, err := runQuery(e, &jsonEncoding, []byte(`{"token_ids":[1,2,300,4],"model_name":"llama","cache_salt":""}`))
	if err != nil {
		t.Fatal(err)
	}
	for _, body := range []string{
		"\xef\xbb\xbf\n{ \"token_ids\" :\t[ 1 , 2 , 300 , 4 ] , \"model_name\" : \"llama\" }\r\n",
		`{"token_ids":[1.0,"2",3e2,4],"model_name":"llama"}`,
		`{"token\u005fids":[1,2,300,4],"model_name":"\u006clama"}`,
		`{"token_ids":[9],"model_name":"x","token_ids":[1,2,300,4],"model_name":"llama"}`,
		`{"x":[[{"token_ids":[9]}],null],"token_ids":[1,2,300,4],"model_name":"llama","cache_salt":null,` +
			`"lora_name":null}`,
	} {
		if got, err := runQuery(e, &jsonEncoding, []byte(body)); err != nil || string(got) != string(want) {
			t.Errorf("%s: got error %v and response\n%s\nwant\n%s", body, err, got, want)
		}
	}
}

func TestQuery_RejectsInvalidJSON(t *testing.T) {
	for body, wantMessage := range map[string]string{
		`{"token_ids":[1]}`:                                         "model_name",
		`{"model_name":"llama"}`:                                    "token_ids",
		`{"model_name":"llama","token_ids":[1,-2]}`:                 "greater than or equal to 0",
		`{"model_name":"llama","token_ids":[4294967296]}`:           "less than or equal to 4294967295",
		`{"model_name":"llama","token_ids":[99999999999999999999]}`: "less than or equal to 4294967295",
		`{"model_name":5,"token_ids":[1]}`:                          "valid string",
		`{"model_name":"llama","token_ids":[1],"cache_salt":[]}`:    "valid string",
		`{"model_name":"llama","token_ids":[1]`:                     "delimiter",
	} {
		var validationErrs rest.Faults
		_, err := runQuery(newTestEndpoint(nil), &jsonEncoding, []byte(body))
		if !errors.As(err, &validationErrs) ||
			!strings.Contains(err.Error()+string(validationErrs[0].Ctx), wantMessage) {
			t.Errorf("%s: got error %v, want a validation error with %q", body, err, wantMessage)
		}
	}
}

func TestQuery_RejectsInvalidMsgpack(t *testing.T) {
	const (
		beforeTokens = "\x82\xa5model\xa1m\xa9token_ids" // {"model": "m", "token_ids":
		notTokens    = `"token_ids": want a bin`
	)
	for name, test := range map[string]struct{ body, wantMessage string }{
		"empty body":                   {"", "map"},
		"nil":                          {"\xc0", "map"},
		"array":                        {"\x91\x01", "map"},
		"integer as a field name":      {"\x81\x01\x01", "names"},
		"integer as the model":         {"\x81\xa5model\x01", `"model": want a string`},
		"no tokens":                    {"\x81\xa5model\xa1m", "token_ids is required"},
		"no model":                     {"\x81\xa9token_ids\x90", "model is required"},
		"nil as the tokens":            {beforeTokens + "\xc0", notTokens},
		"bin of three bytes":           {beforeTokens + "\xc4\x03\x01\x02\x03", notTokens},
		"truncated bin":                {beforeTokens + "\xc4\x04\x01\x02\x03", notTokens},
		"string as a token":            {beforeTokens + "\x91\xa1a", notTokens},
		"truncated array in a field x": {"\x81\xa1x\xdd\xff\xff\xff\xff\x01", `"x": `},
	} {
		var p *rest.Problem
		_, err := runQuery(newTestEndpoint(nil), &msgpackEncoding, []byte(test.body))
		if !errors.As(err, &p) || p.Code != codeInvalidMsgpack || !strings.Contains(p.Detail, test.wantMessage) {
			t.Errorf("%s: got error %v, want invalid_msgpack with %q", name, err, test.wantMessage)
		}
	}
}

func TestQuery_UnknownModelIsNotFound(t *testing.T) {
	for enc, body := range map[*encoding]string{
		&jsonEncoding:    `{"model_name":"other","token_ids":[1]}`,
		&msgpackEncoding: "\x82\xa5model\xa5other\xa9token_ids\x91\x01",
	} {
		var p *rest.Problem
		_, err := runQuery(newTestEndpoint(testPodMap), enc, []byte(body))
		if !errors.As(err, &p) || p.Code != rest.CodeNotFound || !strings.Contains(p.Detail, `"other"`) {
			t.Errorf("%s: got error %v, want a not-found error that names the model", enc.contentType, err)
		}
	}
}

// FuzzJSON checks that the fast scanner changes neither which bodies are accepted nor what they mean.
func FuzzJSON(f *testing.F) {
	for _, body := range []string{`{"token_ids":[1,2],"model_name":"m"}`,
		`{"model_name":"é","token_ids":[0],"cache_salt":null,"lora_name":"a","x":{}}`,
		`{"model_name":null,"token_ids":[0]}`,
		`{"token_ids":[10000000042],"model_name":"m"}`, `{"token_ids":[-1],"model_name":"m"}`,
		`{"model_name":"m","token_ids":[0],"cache_salt":5}`, `{"model_name":"m","token_ids":null}`} {
		f.Add([]byte(body))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		var scanned, parsed request
		gotErr, wantErr := decodeJSON(body, &scanned), parsed.decodeJSONWithSchema(body)
		if (gotErr == nil) != (wantErr == nil) {
			t.Fatalf("%q: got error %v, want %v as from the general parser", body, gotErr, wantErr)
		}
		if gotErr != nil {
			return
		}
		describe := func(q *request) string {
			return fmt.Sprintf("%d %q %q %q", q.rawTokenIDs, q.Model, q.Salt, q.LoRA)
		}
		if got, want := describe(&scanned), describe(&parsed); got != want {
			t.Fatalf("%q: got %s from the scanner, want %s as from the general parser", body, got, want)
		}
	})
}

// FuzzMsgpack checks that no request causes a panic or allocates out of proportion to its size, and that every response
// is valid MessagePack.
func FuzzMsgpack(f *testing.F) {
	for _, body := range []string{
		// Valid requests, with the tokens as a bin and as an array.
		"83a56d6f64656ca56c6c616d61aa626c6f636b5f73697a6510a9746f6b656e5f696473c40c010000000200000003000000",
		"84a56d6f64656ca673616c746564aa626c6f636b5f73697a6510a9746f6b656e5f69647399010203040506070809aa63616368655f73" +
			"616c74a173",
		// An array, a map and an extension that declare more contents than they have.
		"82a56d6f64656ca16da9746f6b656e5f696473ddffffffff01", "81a178dfffffffff81a17890", "81a178c90000000401",
	} {
		b, err := hex.DecodeString(body)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Add([]byte("\x81\xa1x" + strings.Repeat("\x91", 5000))) // deeply nested arrays
	e := newTestEndpoint(testPodMap)
	f.Fuzz(func(t *testing.T, body []byte) {
		var q request
		err := decodeMsgpack(body, &q)
		if cap(q.Tokens) > 4*len(body)+64 {
			t.Fatalf("got capacity for %d tokens from %d bytes, want at most 4 per byte", cap(q.Tokens), len(body))
		}
		if err == nil && e.find(&q) == nil {
			msgpackToJSON(t, appendMsgpackResponse(nil, &q))
		}
	})
}
