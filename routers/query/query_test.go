package query

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// plane knows what holders have of prompts that begin with 1.
type plane struct {
	model, salt string
	has         []routers.Reach
}

func (p *plane) Find(q *routers.Question, into []routers.Reach) []routers.Reach {
	if q.Model != p.model || q.Salt != p.salt || len(q.Tokens) == 0 || q.Tokens[0] != 1 {
		return into
	}
	return append(into, p.has...)
}

func (p *plane) Knows(model string) bool { return model == p.model }

func on(server, pod string, gpu, cpu, disk int) routers.Reach {
	return routers.Reach{Holder: routers.Holder{Server: server, Pod: pod}, GPU: gpu, CPU: cpu, Disk: disk}
}

var pods = podmap.Map{}.With(map[string]podmap.Server{
	"mp-1": {Models: map[string]string{"llama": "meta/llama"},
		Pods: []podmap.Pod{{Address: "10.0.0.5:8000"}, {Address: "10.0.0.6:8000"}}},
	"mp-2": {Pods: []podmap.Pod{{Address: "10.0.0.7:8000"}}},
	"mp-3": {},
})

func fleet(m *podmap.Map) *Endpoint {
	return New([]routers.Finder{
		&plane{model: "llama",
			has: []routers.Reach{on("mp-1", "", 0, 4, 6), on("mp-2", "", 0, 2, 2), on("mp-3", "", 0, 0, 1)}},
		&plane{model: "meta/llama", has: []routers.Reach{on("mp-2", "", 0, 3, 3), on("", "10.0.0.6:8000", 5, 5, 5),
			on("", "10.0.0.8:8000", 2, 2, 2)}},
		&plane{model: "salted", salt: "s", has: []routers.Reach{on("mp-3", "", 0, 9, 9)}},
	}, func() *podmap.Map { return m })
}

// ask has a body read, answered and written.
func ask(e *Endpoint, as *encoding, body []byte) (answer []byte, err error) {
	var q request
	if err := as.read(body, &q); err != nil {
		return nil, err
	}
	if err := e.find(&q); err != nil {
		return nil, err
	}
	return as.append(nil, &q), nil
}

// adapted knows the chunks of one adapter, and what engines have of the model without any.
type adapted struct{ model, tag string }

func (a adapted) Find(q *routers.Question, into []routers.Reach) []routers.Reach {
	if q.Model == a.model && q.LoRA == "" {
		into = append(into, on("", "base", 3, 3, 3))
	}
	if q.Model != a.model || q.Tags[routers.TagLoRA] != a.tag {
		return into
	}
	return append(into, on("mp-1", "", 0, 3, 3))
}

func (a adapted) Knows(model string) bool { return model == a.model }

// TestAdapters: requests name an adapter as a model, or beside its model.
func TestAdapters(t *testing.T) {
	m := podmap.Map{}.With(map[string]podmap.Server{"mp-1": {
		Models: map[string]string{"llama": "meta/llama", routers.Adapter("llama", "5b0c"): "sql"},
		Pods:   []podmap.Pod{{Address: "10.0.0.5:8000"}},
	}})
	for _, pods := range []func() *podmap.Map{func() *podmap.Map { return m }, nil} {
		e := New([]routers.Finder{adapted{"llama", "5b0c"}}, pods)
		at, model := "10.0.0.5:8000", "meta/llama"
		if pods == nil {
			at, model = "mp-1", "llama"
		}
		for question, want := range map[string]int{
			`"model_name":"sql"`: 1, `"model_name":"MODEL","lora_name":"sql"`: 1,
			`"model_name":"MODEL","tags":{"lora":"5b0c"}`: 1,
			`"model_name":"MODEL","tags":{"lora":"77aa"}`: 0, `"model_name":"MODEL","lora_name":"chat"`: 0,
		} {
			if pods == nil && strings.Contains(question, "sql") {
				continue
			}
			got, err := ask(e, &inJSON,
				[]byte(`{"token_ids":[1,2,3],`+strings.Replace(question, "MODEL", model, 1)+`}`))
			if err != nil || strings.Count(string(got), at) != want || strings.Contains(string(got), "base") {
				t.Errorf("%s: %v %s", question, err, got)
			}
		}
	}
}

// TestGolden has what the clients send, and what they understand. The requests in msgpack are those of
// vllm-router's encode_query.
func TestGolden(t *testing.T) {
	for name, c := range map[string]struct {
		pods         *podmap.Map
		json, packed string
		answer       string // in JSON
		other        string // the one in msgpack, as JSON
	}{
		"pods by their addresses": {pods,
			`{"token_ids": [1, 2, 3, 4, 5, 6, 7, 8], "model_name": "meta/llama"}`,
			"83a56d6f64656caa6d6574612f6c6c616d61aa626c6f636b5f73697a6510a9746f6b656e5f696473c42001000000020000000300" +
				"00000400000005000000060000000700000008000000",
			`{"scores":{"10.0.0.6:8000":{"0":5},"10.0.0.8:8000":{"0":2}},"frequencies":[],"instances":{` +
				`"10.0.0.5:8000":{"longest_matched":6,"gpu":0,"dp":{"0":0},"cpu":4,"disk":6},` +
				`"10.0.0.6:8000":{"longest_matched":6,"gpu":5,"dp":{"0":5},"cpu":5,"disk":6},` +
				`"10.0.0.7:8000":{"longest_matched":3,"gpu":0,"dp":{"0":0},"cpu":3,"disk":3},` +
				`"10.0.0.8:8000":{"longest_matched":2,"gpu":2,"dp":{"0":2},"cpu":2,"disk":2}}}`,
			`{"instances":{` +
				`"http://10.0.0.5:8000":{"cpu_local":4,"cpu_share":4,"device":0,"disk":6,"dp":{"0":0},` +
				`"longest_matched":6,"rank_matches":{"0":{"cpu_local":4,"cpu_share":4,"device":0,"disk":6}}},` +
				`"http://10.0.0.6:8000":{"cpu_local":5,"cpu_share":5,"device":5,"disk":6,"dp":{"0":5},` +
				`"longest_matched":6,"rank_matches":{"0":{"cpu_local":5,"cpu_share":5,"device":5,"disk":6}}},` +
				`"http://10.0.0.7:8000":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3,"dp":{"0":0},` +
				`"longest_matched":3,"rank_matches":{"0":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3}}},` +
				`"http://10.0.0.8:8000":{"cpu_local":2,"cpu_share":2,"device":2,"disk":2,"dp":{"0":2},` +
				`"longest_matched":2,"rank_matches":{"0":{"cpu_local":2,"cpu_share":2,"device":2,"disk":2}}}}}`},
		"servers by their ids, and no more than the prompt": {nil,
			`{"token_ids":[1,2,3],"model_name":"llama","lora_name":null}`,
			"83a56d6f64656ca56c6c616d61aa626c6f636b5f73697a6510a9746f6b656e5f696473c40c010000000200000003000000",
			`{"scores":{},"frequencies":[],"instances":{"mp-1":{"longest_matched":3,"gpu":0,"dp":{"0":0},"cpu":3,` +
				`"disk":3},` +
				`"mp-2":{"longest_matched":2,"gpu":0,"dp":{"0":0},"cpu":2,"disk":2},"mp-3":{"longest_matched":1,` +
				`"gpu":0,"dp":{"0":0},"cpu":0,"disk":1}}}`,
			`{"instances":{"mp-1":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3,"dp":{"0":0},"longest_matched":3,` +
				`"rank_matches":{"0":{"cpu_local":3,"cpu_share":3,"device":0,"disk":3}}},` +
				`"mp-2":{"cpu_local":2,"cpu_share":2,"device":0,"disk":2,"dp":{"0":0},"longest_matched":2,` +
				`"rank_matches":{"0":{"cpu_local":2,"cpu_share":2,"device":0,"disk":2}}},` +
				`"mp-3":{"cpu_local":0,"cpu_share":0,"device":0,"disk":1,"dp":{"0":0},"longest_matched":1,` +
				`"rank_matches":{"0":{"cpu_local":0,"cpu_share":0,"device":0,"disk":1}}}}}`},
		"a tenant of a server without pods": {pods,
			`{"cache_salt":"s","model_name":"salted","routing_group":"default","token_ids":[1,2,3,4,5,6,7,8,9]}`,
			"84a56d6f64656ca673616c746564aa626c6f636b5f73697a6510a9746f6b656e5f69647399010203040506070809aa6361636865" +
				"5f73616c74a173",
			`{"scores":{},"frequencies":[],"instances":{"mp-3":{"longest_matched":9,"gpu":0,"dp":{"0":0},"cpu":9,` +
				`"disk":9}}}`,
			`{"instances":{"mp-3":{"cpu_local":9,"cpu_share":9,"device":0,"disk":9,"dp":{"0":0},"longest_matched":9,` +
				`"rank_matches":{"0":{"cpu_local":9,"cpu_share":9,"device":0,"disk":9}}}}}`},
		"nobody has it": {pods,
			`{"token_ids":[],"model_name":"salted"}`,
			"82a56d6f64656ca673616c746564a9746f6b656e5f69647390",
			`{"scores":{},"frequencies":[],"instances":{}}`,
			`{"instances":{}}`},
	} {
		t.Run(name, func(t *testing.T) {
			e := fleet(c.pods)
			got, err := ask(e, &inJSON, []byte(c.json))
			if err != nil || string(got) != c.answer {
				t.Errorf("%v %s\nwant %s", err, got, c.answer)
			}
			body, err := hex.DecodeString(c.packed)
			if err != nil {
				t.Fatal(err)
			}
			packed, err := ask(e, &inMsgpack, body)
			if err != nil {
				t.Fatal(err)
			}
			if got := asJSON(t, packed); got != c.other {
				t.Errorf("%s\nwant %s", got, c.other)
			}
		})
	}
}

// asJSON reads one value in msgpack, which has to be all.
func asJSON(t testing.TB, packed []byte) string {
	t.Helper()
	var v any
	if err := msgpack.Unmarshal(packed, &v); err != nil {
		t.Fatalf("%x: %v", packed, err)
	}
	b, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// TestUnusualJSON: valid JSON in another form has the same answer.
func TestUnusualJSON(t *testing.T) {
	want, err := ask(fleet(pods), &inJSON, []byte(`{"token_ids":[1,2,300,4],"model_name":"llama","cache_salt":""}`))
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
		if got, err := ask(fleet(pods), &inJSON, []byte(body)); err != nil || string(got) != string(want) {
			t.Errorf("%s: %v %s\nwant %s", body, err, got, want)
		}
	}
}

func TestRefused(t *testing.T) {
	for body, why := range map[string]string{
		`{"token_ids":[1]}`:                                         "model_name",
		`{"model_name":"llama"}`:                                    "token_ids",
		`{"model_name":"llama","token_ids":[1,-2]}`:                 "greater than or equal to 0",
		`{"model_name":"llama","token_ids":[4294967296]}`:           "less than or equal to 4294967295",
		`{"model_name":"llama","token_ids":[99999999999999999999]}`: "less than or equal to 4294967295",
		`{"model_name":5,"token_ids":[1]}`:                          "valid string",
		`{"model_name":"llama","token_ids":[1],"cache_salt":[]}`:    "valid string",
		`{"model_name":"llama","token_ids":[1]`:                     "delimiter",
	} {
		var faults rest.Faults
		_, err := ask(fleet(nil), &inJSON, []byte(body))
		if !errors.As(err, &faults) || !strings.Contains(err.Error()+string(faults[0].Ctx), why) {
			t.Errorf("%s: %v, want %s", body, err, why)
		}
	}
	for body, why := range map[string]string{
		"":                                    "map",
		"\xc0":                                "map",
		"\x91\x01":                            "map",
		"\x81\x01\x01":                        "names",
		"\x81\xa5model\x01":                   `"model": want a string`,
		"\x81\xa5model\xa1m":                  "token_ids is required",
		"\x81\xa9token_ids\x90":               "model is required",
		"\x82\xa5model\xa1m\xa9token_ids\xc0": `"token_ids": want a bin`,
		"\x82\xa5model\xa1m\xa9token_ids\xc4\x03\x01\x02\x03": `"token_ids": want a bin`,
		"\x82\xa5model\xa1m\xa9token_ids\xc4\x04\x01\x02\x03": `"token_ids": want a bin`,
		"\x82\xa5model\xa1m\xa9token_ids\x91\xa1a":            `"token_ids": want a bin`,
		"\x81\xa1x\xdd\xff\xff\xff\xff\x01":                   `"x": `,
	} {
		var p *rest.Problem
		_, err := ask(fleet(nil), &inMsgpack, []byte(body))
		if !errors.As(err, &p) || p.Code != codeBadMsgpack || !strings.Contains(p.Detail, why) {
			t.Errorf("%q: %v, want %s", body, err, why)
		}
	}
	for as, body := range map[*encoding]string{
		&inJSON: `{"model_name":"other","token_ids":[1]}`, &inMsgpack: "\x82\xa5model\xa5other\xa9token_ids\x91\x01",
	} {
		var p *rest.Problem
		_, err := ask(fleet(pods), as, []byte(body))
		if !errors.As(err, &p) || p.Code != rest.CodeNotFound || !strings.Contains(p.Detail, `"other"`) {
			t.Errorf("%s: %v", as.contentType, err)
		}
	}
}

// FuzzJSON: what is read in one pass is read in the same way by the general parser.
func FuzzJSON(f *testing.F) {
	for _, body := range []string{`{"token_ids":[1,2],"model_name":"m"}`,
		`{"model_name":"é","token_ids":[0],"cache_salt":null,"lora_name":"a","x":{}}`,
		`{"model_name":null,"token_ids":[0]}`,
		`{"model_name":"m","token_ids":[0],"cache_salt":5}`, `{"model_name":"m","token_ids":null}`} {
		f.Add([]byte(body))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		var one, other request
		if !one.scan(body) {
			return
		}
		if err := other.parse(body); err != nil {
			t.Fatalf("%q is read in one pass, and refused otherwise: %v", body, err)
		}
		a, err := json.Marshal([]any{one.ids, one.Model, one.Salt, one.LoRA})
		b, err2 := json.Marshal([]any{append([]int64{}, other.ids...), other.Model, other.Salt, other.LoRA})
		if string(a) != string(b) && !(len(one.ids) == 0 && len(other.ids) == 0) || err != nil || err2 != nil {
			t.Fatalf("%q is %s in one pass, and %s otherwise", body, a, b)
		}
	})
}

// FuzzMsgpack: no panic, no memory beyond what the request is worth, and every answer can be read.
func FuzzMsgpack(f *testing.F) {
	for _, body := range []string{
		"83a56d6f64656ca56c6c616d61aa626c6f636b5f73697a6510a9746f6b656e5f696473c40c010000000200000003000000",
		"84a56d6f64656ca673616c746564aa626c6f636b5f73697a6510a9746f6b656e5f69647399010203040506070809aa63616368655f73" +
			"616c74a173",
		"82a56d6f64656ca16da9746f6b656e5f696473ddffffffff01", "81a178dfffffffff81a17890", "81a178c90000000401",
	} {
		b, err := hex.DecodeString(body)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Add([]byte("\x81\xa1x" + strings.Repeat("\x91", 5000)))
	e := fleet(pods)
	f.Fuzz(func(t *testing.T, body []byte) {
		var q request
		err := readMsgpack(body, &q)
		if cap(q.Tokens) > 4*len(body)+64 {
			t.Fatalf("%d bytes became %d tokens", len(body), cap(q.Tokens))
		}
		if err == nil && e.find(&q) == nil {
			asJSON(t, appendMsgpack(nil, &q))
		}
	})
}
