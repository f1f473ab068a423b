package tokenids

import (
	"reflect"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

func TestParsePromptKeepsTheAttributesInEveryFormat(t *testing.T) {
	salt := "bob"
	want := Prompt{Tokens: []int64{7, 8},
		Model: "org/m", WorldSize: 2, Salt: &salt, Tags: map[string]string{"user": "u"}}
	const fields = `"model_name":"org/m","world_size":2,"cache_salt":"bob","tags":{"user":"u"},"token_ids":[7,8]`
	for name, text := range map[string]string{
		"lookup request": `{` + fields + `}`,
		"trailing comma": `{` + fields + "},\r\n",
		"batch line":     `{"custom_id":"1","url":"/v1/completions","body":{` + fields + `}}`,
		"OpenAI SDK arguments": `{"model":"org/m","prompt":[7,8],"worldSize":"2",` +
			`"extra_body":{"cache_salt":"bob","kv_transfer_params":{"lmcache.tag.user":"u"}}}`,
		"Python dict": `{'model_name': 'org/m', 'world_size': 2, 'cache_salt': 'bob', 'tags': {'user': 'u'}, ` +
			`'prompt_token_ids': [7, 8], 'lora_name': None}`,
		"log line": `Request 1: prompt: 'use cache_salt="eve"', model='org/m' world_size=2 cache_salt='bob', ` +
			`extra_args={'kv_transfer_params': {'lmcache.tag.user': 'u'}}, prompt_token_ids: [7, 8], ` +
			`lora_request: None.`,
		"Docker log record": `{"log":"model=\"org/m\" world_size=2 cache_salt=\"bob\" lmcache.tag.user='u' ` +
			`prompt_token_ids: [7, 8]\n"}`,
		"table": "Token ID;Model Name;world_size;cache_salt;lmcache.tag.user\n7;org/m;2;bob;u\n8;org/m;2.0;;u\n",
	} {
		got, err := ParsePrompt(text)
		ignore := cmpopts.IgnoreFields(Attributes{}, "Options", "ExactTags", "ImpliesNoSalt", "ImpliesNoTags")
		if diff := cmp.Diff(want, got, ignore); err != nil || diff != "" {
			t.Errorf("%s: %v (-want +got):\n%s", name, err, diff)
		}
	}
}

// Reading only the token IDs of such a file would select the chunks of another tenant.
func TestParsePromptRejectsRequestsInOtherSyntaxes(t *testing.T) {
	const request = `{"cache_salt":"bob","token_ids":[7,8]}`
	for text, want := range map[string]string{
		`[` + request + `,{}]`:                            "no token IDs found in the JSON",
		`{"request": ` + request + `}`:                    "no token IDs found in the JSON",
		`curl -d '` + request + `'`:                       "want plain numbers",
		`{'cache_salt': 'bob', 'token_ids': [7, 8]}`:      "json.dump",
		"cache_salt: bob\ntoken_ids: [7, 8]\n":            "want plain numbers",
		"cache_salt: team a\nprompt_token_ids: [7, 8]\n":  "cannot read the value of cache_salt",
		"lmcache.tag.a: 5b\nprompt_token_ids: [7, 8]\n":   "cannot read the value of lmcache.tag.a",
		"lora_name: nullable\nprompt_token_ids: [7, 8]\n": "cannot read the value of lora_name",
	} {
		if got, err := ParsePrompt(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %+v, %v; want an error with %q", text, got, err, want)
		}
	}
}

func TestParsePromptFindsAdapters(t *testing.T) {
	withAdapter := strings.Replace(receivedWithPrompt, "lora_request: None",
		"lora_request: LoRARequest(lora_name='sql', lora_int_id=1, lora_path='/a')", 1)
	for text, want := range map[string]string{
		withAdapter:                        "sql",
		receivedWithPrompt:                 "",
		`{"tokens":[1],"lora_name":"sql"}`: "sql",
		`{"tokens":[1],"lora_id":3}`:       "3",
		`{"tokens":[1],"lora_id":0}`:       "",
		`{"tokens":[1],"lora_path":null}`:  "",
	} {
		if got, err := ParsePrompt(text); err != nil || got.Adapter != want || !got.ImpliesNoTags {
			t.Errorf("%s: got %+v, %v; want adapter %q", text, got.Attributes, err, want)
		}
	}
}

func TestParsePromptRejectsAttributesThatItCannotUse(t *testing.T) {
	for text, want := range map[string]string{
		`{"tokens":[1],"model":"a","model_name":"b"}`:                        "two models",
		`{"tokens":[1],"cache_salt":"a","extra_body":{"cache_salt":"b"}}`:    "two cache salts",
		`{"tokens":[1],"cache_salt":7}`:                                      "want a string",
		`{"tokens":[1],"world_size":0}`:                                      "want a positive integer",
		`{"tokens":[1],"tags":["lora"]}`:                                     "want an object",
		`{"tokens":[1],"lmcache.tag.a":true}`:                                "a string or an integer",
		`{"tokens":[1],"lmcache.tag.a":1e3}`:                                 "a string or an integer",
		`{"tokens":[1],"tags":{"lmcache.tag.a":"b"}}`:                        `write "a"`,
		`{"tokens":[1],"tags":{"lora":1.0}}`:                                 "a string or an integer",
		`{"prompt_token_ids":[1],"multi_modal_data":{"image":"a.png"}}`:      "multi_modal_data",
		`{"tokens":[1],"kv_transfer_params":"{\"lmcache.tag.user\":\"u\"}"}`: "want a JSON object",
		"prompt_token_ids: [1]\ntags:\n  lora: 5b\n":                         "cannot read the value of tags",
		"token_id,cache_salt\n1,alice\n2,bob\n":                              "two cache salts",
	} {
		if got, err := ParsePrompt(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %+v, %v; want an error with %q", text, got, err, want)
		}
	}
}

func TestParsePromptSpellsIntegerTagsAsThePluginDoes(t *testing.T) {
	for text, want := range map[string]string{
		`{"prompt":[1],"kv_transfer_params":{"lmcache.tag.user":4711}}`:    "4711",
		`{"tokens":[1],"tags":{"user":-7},"lmcache.tag.user":"-7"}`:        "-7",
		`{"tokens":[1],"lmcache.tag.user":-0}`:                             "0",
		`{"tokens":[1],"lmcache.tag.user":123456789012345678901234567890}`: "123456789012345678901234567890",
		`extra_args={'lmcache.tag.user': 0}, prompt_token_ids: [7, 8]`:     "0",
	} {
		if got, err := ParsePrompt(text); err != nil || got.Tags["user"] != want {
			t.Errorf("%s: got tags %q, %v; want the value %q", text, got.Tags, err, want)
		}
	}
}

func TestParsePromptReadsARenderedCompletion(t *testing.T) {
	const request = `{"request_id": "cmpl-1", "token_ids": [1, 2], "features": null, "cache_salt": "alice"}`
	want, _ := ParsePrompt(request)
	got, err := ParsePrompt("[" + request + "]\n")
	if err != nil || len(got.Tokens) != 2 || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v and the error %v, want %+v", got, err, want)
	}
	if got, err := ParsePrompt("[" + request + "," + request + "]"); err == nil {
		t.Errorf("got %+v for two requests, want an error", got)
	}
}
