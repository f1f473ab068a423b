package tokenids

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// vLLM 0.8 logs a request as receivedWithPrompt. Newer releases log it as detailsWithPrompt and receivedWithParams.
const (
	receivedWithPrompt = "INFO 05-16 04:49:00 [logger.py:39] Received request " +
		"cmpl-bddb7a85-316a-491d-9c6a-cf4c8f2115cf-0: prompt: 'brand new test prompt 15', params: " +
		"SamplingParams(n=1, presence_penalty=0.0, frequency_penalty=0.0, repetition_penalty=1.0, temperature=0.6, " +
		"top_p=0.9, top_k=0, min_p=0.0, seed=None, stop=[], stop_token_ids=[], bad_words=[], " +
		"include_stop_str_in_output=False, ignore_eos=False, max_tokens=300, min_tokens=0, logprobs=None, " +
		"prompt_logprobs=None, skip_special_tokens=True, spaces_between_special_tokens=True, " +
		"truncate_prompt_tokens=None, guided_decoding=None, extra_args=None), prompt_token_ids: [128000, 13781, 502, " +
		"1296, 10137, 220, 868], lora_request: None, prompt_adapter_request: None."
	detailsWithPrompt = "(APIServer pid=1) DEBUG 12-18 09:15:02 [logger.py:37] Request " +
		"cmpl-bddb7a85-316a-491d-9c6a-cf4c8f2115cf-0 details: prompt: 'brand new test prompt 15', prompt_token_ids: " +
		"[128000, 13781, 502, 1296, 10137, 220, 868], prompt_embeds shape: None."
	receivedWithParams = "(APIServer pid=1) INFO 12-18 09:15:02 [logger.py:47] Received request " +
		"cmpl-bddb7a85-316a-491d-9c6a-cf4c8f2115cf-0: params: SamplingParams(n=1, presence_penalty=0.0, " +
		"frequency_penalty=0.0, repetition_penalty=1.0, temperature=0.6, top_p=0.9, top_k=0, min_p=0.0, seed=None, " +
		"stop=[], stop_token_ids=[], bad_words=[], include_stop_str_in_output=False, ignore_eos=False, " +
		"max_tokens=300, min_tokens=0, logprobs=None, prompt_logprobs=None, skip_special_tokens=True, " +
		"spaces_between_special_tokens=True, structured_outputs=None, extra_args=None), lora_request: None."
)

// wantTokens checks the result of Parse. A nil want means that it must fail.
func wantTokens(t *testing.T, name, text string, want []int64) {
	t.Helper()
	got, err := Parse(text)
	if diff := cmp.Diff(want, got); (err != nil) != (want == nil) || diff != "" {
		t.Errorf("%q: got error %v and tokens (-want +got):\n%s", name, err, diff)
	}
}

// wantError checks that Parse fails with an error that contains want.
func wantError(t *testing.T, text, want string) {
	t.Helper()
	if got, err := Parse(text); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("Parse(%q) = %v, %v, want an error with %q", text, got, err, want)
	}
}

// TestParse tests that the same tokens can be written in any of the common formats.
func TestParse(t *testing.T) {
	for name, text := range map[string]string{
		"a list":                       "[1, -2, 3]",
		"a list of floats":             "[1.0, -2.0, 3e0]",
		"a list of strings":            `["1", "-2", "3"]`,
		"a list with a trailing comma": "[1, -2, 3],\n",
		"a batch of one":               "[[1, -2, 3]]",
		"CRLF line endings":            "1\r\n-2\r\n3\r\n",
		"one per line":                 "1\n-2\n3\n",
		"one per line, quoted":         "\"1\"\n\"-2\"\n\"3\"\n",
		"semicolons":                   "1;-2;3",
		"tabs":                         "1\t-2\t3",
		"non-breaking spaces":          "1\u00a0-2\u00a03",
		"one float per line":           "1.0\n-2.0\n3.0\n",
		"a response of /tokenize":      `{"count": 3, "max_model_len": 4096, "tokens": [1, -2, 3], "token_strs": null}`,
		"the body of a lookup":         `{"tokens": [1, -2, 3]}`,
		"the body of a completion":     `{"model": "m", "prompt": [1, -2, 3]}`,
		"a response of vLLM":           `{"prompt": "a text", "prompt_token_ids": [1, -2, 3], "token_ids": null}`,
		"Hugging Face's tokenizers":    `{"input_ids": [[1, -2, 3]], "attention_mask": [[1, 1, 1]]}`,
		"a column":                     "token_id\n1\n-2\n3\n",
		"a table":                      "position,token_id,text\n0,1,\"a,b\"\n1,-2,c\n2,3,d\n",
		"a table with CR line endings": "token_id,\r1,\r-2\r3,\r",
	} {
		wantTokens(t, name, text, []int64{1, -2, 3})
	}
}

func TestParse_ExtractsThePromptFromLogsResponsesAndTables(t *testing.T) {
	prompt := []int64{128000, 13781, 502, 1296, 10137, 220, 868}
	for name, text := range map[string]string{
		"the log of vLLM 0.8":       receivedWithPrompt,
		"one line of a newer log":   detailsWithPrompt,
		"both lines of a newer log": detailsWithPrompt + "\n" + receivedWithParams,
		"a line in Docker's log": `{"log":"` + detailsWithPrompt +
			`\n","stream":"stderr","time":"2026-12-18T09:15:02.114086613Z"}`,
		"vLLM's RequestOutput": "RequestOutput(request_id=0, prompt='brand new test prompt 15', " +
			"prompt_token_ids=[128000, 13781, 502, 1296, 10137, 220, 868], encoder_prompt=None, " +
			"encoder_prompt_token_ids=None, prompt_logprobs=None, outputs=[CompletionOutput(index=0, text=' of', " +
			"token_ids=[315], cumulative_logprob=None, logprobs=None, finish_reason=length, stop_reason=None)], " +
			"finished=True, metrics=None, lora_request=None, num_cached_tokens=0, multi_modal_placeholders={})",
		"a response with return_token_ids": `{"id":"cmpl-bddb7a85","object":"text_completion","created":1766049302,` +
			`"model":"meta-llama/Llama-3.2-3B-Instruct","choices":[{"index":0,"text":" of","logprobs":null,` +
			`"finish_reason":"length","stop_reason":null,"token_ids":[315],"prompt_logprobs":null,` +
			`"prompt_token_ids":[128000,13781,502,1296,10137,220,868]}],"usage":{"prompt_tokens":7,"total_tokens":8,` +
			`"completion_tokens":1}}`,
		"a pandas Series":          ",0\n0,128000\n1,13781\n2,502\n3,1296\n4,10137\n5,220\n6,868\n",
		"a part of a Series":       ",0\n10,128000\n11,13781\n12,502\n13,1296\n14,10137\n15,220\n16,868\n",
		"a Series with empty rows": ", 0\n0, 128000\n,\n1, 13781\n2, 502\n3, 1296\n \n4, 10137\n5, 220\n6, 868\n,\n",
		"a Series with tabs":       "\t0\n0\t128000\n1\t13781\n2\t502\n3\t1296\n4\t10137\n5\t220\n6\t868\n",
		"a DataFrame with one row": ",0,1,2,3,4,5,6\n0,128000,13781,502,1296,10137,220,868\n",
		"a numbered spreadsheet":   "1;128000\r\n2;13781\r\n3;502\r\n4;1296\r\n5;10137\r\n6;220\r\n7;868\r\n",
		"wrapped lines":            "128000, 13781, 502,\n1296, 10137, 220,\n868",
		"a DataFrame with tabs": "\ttoken_id\n" +
			"0\t128000\n1\t13781\n2\t502\n3\t1296\n4\t10137\n5\t220\n6\t868\n",
	} {
		wantTokens(t, name, text, prompt)
	}
}

// Rows of numbers are joined into one prompt, unless a column may hold row numbers.
func TestParse_JoinsRows(t *testing.T) {
	for text, want := range map[string][]int64{
		"1 15043\n2 1":                       nil, // may be a table
		"0 1 2 3\n4 5 6 7\n":                 {0, 1, 2, 3, 4, 5, 6, 7},
		"0 1\n2 3\n4 5\n":                    {0, 1, 2, 3, 4, 5},
		"1 15043 29892\n2 1 15043\n":         {1, 15043, 29892, 2, 1, 15043},
		"0\n1\n2\n":                          {0, 1, 2},
		",1,2,3\n4,5,6\n":                    {1, 2, 3, 4, 5, 6},
		"1,306\n4966,304\n5193,278\n29871,2": {1, 306, 4966, 304, 5193, 278, 29871, 2},
	} {
		wantTokens(t, text, text, want)
	}
}

func TestParse_RejectsLogsWithoutExactlyOnePrompt(t *testing.T) {
	const (
		tokens   = "[128000, 13781, 502, 1296, 10137, 220, 868]"
		response = "INFO 12-18 09:15:03 [logger.py:76] Generated response cmpl-1: output: ' of', " +
			"output_token_ids: [315], finish_reason: length"
	)
	withStopToken := strings.Replace(receivedWithParams, "stop_token_ids=[]", "stop_token_ids=[128009]", 1)
	withNone := strings.Replace(receivedWithPrompt, tokens, "None", 1)
	withEmptyList := strings.Replace(receivedWithPrompt, tokens, "[]", 1)
	twoPrompts := receivedWithPrompt + "\n" + detailsWithPrompt
	for text, want := range map[string]string{
		receivedWithParams: "no prompt token IDs found",
		withStopToken:      "VLLM_LOGGING_LEVEL=DEBUG",
		withNone:           "no prompt token IDs found",
		withEmptyList:      "no prompt token IDs found",
		twoPrompts:         "several lists of token IDs",
		response:           "no prompt token IDs found",
	} {
		wantError(t, text, want)
	}
}

func TestParse_RejectsTextPromptsAndAmbiguousTables(t *testing.T) {
	for text, want := range map[string]string{
		`{"model":"m","prompt":"Hello","stop_token_ids":[128009]}`:         "diagnose --text",
		`{"messages":[{"role":"user","content":"Add up tokens: [1, 2]"}]}`: "diagnose --text",
		"0,128000,1\n1,13781,1\n2,502,1\n":                                 "a table without a header row",
		",0,1\n0,128000,1\n1,13781,1\n":                                    "a table without a header row",
		"\"x\"\n\"1\",128000\n\"2\",13781\n":                               "names a token_id column",
		"128000 0\n13781 1\n502 2\n":                                       "a table without a header row",
		",0,1,2\n0,5,6,7\n1,8,9,\n":                                        "a table without a header row",
	} {
		wantError(t, text, want)
	}
}

func TestParse_RejectsMalformedLists(t *testing.T) {
	for text, want := range map[string]string{
		"[1.5]":                            `token "1.5" is not an integer`,
		"[1, null]":                        `token "null" is not an integer`,
		"\"1,2,3\"\n\"4,5,6\"":             `token "\"1" is not an integer`,
		`"1,2","3,4"`:                      `token "\"1" is not an integer`,
		"1\n12a\n3":                        `token "12a" is not an integer`,
		"12a\n3":                           `token "12a" is not an integer`,
		"[[1], [2]]":                       "no token IDs found in the JSON",
		`[{"role":"user","content":"hi"}]`: "kvctrld diagnose --text",
		`{"prompt":"hi"}`:                  "diagnose --text",
		`{"tokens":[1]} {"tokens":[2]}`:    "want one list or object",
		"a,b\n1,2":                         `token "a" is not an integer`,
		"“1”, “2”":                         `token "“1”" is not an integer`,
		"[99999999999999999999]":           "is not an integer",
	} {
		wantError(t, text, want)
	}
}

func TestParse_NeverSplitsANumberAtItsThousandsSeparator(t *testing.T) {
	for _, text := range []string{
		"token_id\n\"13,781\"\n849\n",
		"token_id\n13,781\n849\n",
		"token_id\n\"128,000\"\n",
		"position,token_id\n0,\"13,781\"\n1,849\n",
		"position;token_id\r\n0;13,781\r\n1;849\r\n",
		"position\ttoken_id\n0\t13 781\n1\t849\n",
		"token_id\n13\u00a0781\n849\n",
		"token_id\n13\u202f781\n849\n",
		"token_id\n13'781\n849\n",
		"token_id\n128.000\n13.781\n",
		"\"13,781\"\n849\n",
		"13,781\n849\n128,000\n",
		"1\t128,000\n2\t849\n",
		"13,781 849 21,035",
	} {
		if got, err := Parse(text); err == nil || !strings.Contains(err.Error(), "thousands separator") {
			t.Errorf("%q: got %v, %v, want %v", text, got, err, errGroupedNumber)
		}
	}
	for text, want := range map[string][]int64{
		"token_ids,model\n\"13,781,849\",m\n": {13, 781, 849},
		"token_id\n 13 \n\n781..782\n":        {13, 781, 782},
		"13,781,849":                          {13, 781, 849},
		"000013 000781":                       {13, 781},
		"token_ids\n\"1,2\"\n\"3,4\"\n":       nil, // two prompts
	} {
		wantTokens(t, text, text, want)
	}
}

func TestParse_IndentedListThatStartsWithZeroIsNoTable(t *testing.T) {
	const text = "\t0, 5, 6,\n\t7, 8, 9"
	if got, err := stripIndexColumn(text); got != text || err != nil {
		t.Errorf("got %q and %v, want the text unchanged", got, err)
	}
}
