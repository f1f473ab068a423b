package query

import (
	"math"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
)

// This file implements the JSON protocol of Dynamo's standalone indexer. The indexer's routing groups are ignored.

// jsonEncoding is the protocol for every request that is not MessagePack.
var jsonEncoding = encoding{
	contentType:    "application/json",
	decode:         decodeJSON,
	appendResponse: appendJSONResponse,
	handleError:    handleJSONError,
}

// The position of each request field in jsonFields.
const (
	jsonTokens = iota
	jsonModel
	jsonSalt
	jsonLoRA
	jsonLoRAPath
	jsonTags
	numJSONFields
)

var (
	// jsonFields holds the names of the request fields.
	jsonFields = []string{"token_ids", "model_name", "cache_salt", "lora_name", "lora_path", "tags"}
	// jsonSchema validates a request body, and describes it in the OpenAPI document.
	jsonSchema = rest.Schema{
		{Name: jsonFields[jsonTokens], Kind: rest.KindInts, Required: true, Max: math.MaxUint32,
			Doc: "Token IDs of the whole prompt, starting with its first token."},
		{Name: jsonFields[jsonModel], Kind: rest.KindString, Required: true,
			Doc: "Model name, as used in inference requests."},
		{Name: jsonFields[jsonSalt], Kind: rest.KindString, Nullable: true, Doc: "Tenant (cache salt). Default: none."},
		{Name: jsonFields[jsonLoRA], Kind: rest.KindString, Nullable: true,
			Doc: "LoRA adapter name, matched against the KV events of engines. Default: none."},
		{Name: jsonFields[jsonLoRAPath], Kind: rest.KindString, Nullable: true,
			Doc: "Path of that adapter, exactly as in vLLM's --lora-modules. The name and the path set the tag lora, " +
				"under which LMCache stores the adapter's chunks. Default: the path in the pod map."},
		{Name: jsonFields[jsonTags], Kind: rest.KindTexts, Nullable: true,
			Doc: "Tags of the prompt's chunks. On MP servers, revision and kv_dtype match any value unless they are " +
				"given. Default: no tags, which matches the base model."},
	}
)

// decodeJSON parses a JSON request body. It tries the single-pass scanner first, and falls back to the general parser.
// Both produce the same result, except that the scanner does not check the range of token IDs.
func decodeJSON(body []byte, into *request) error {
	if err := jsonSchema.CheckLengths(body); err != nil {
		return err
	}
	if !into.decodeJSONFast(body) {
		if err := into.decodeJSONWithSchema(body); err != nil {
			return err
		}
	}
	var invalidIndex int
	into.Tokens, invalidIndex = rest.TokenIDs(into.rawTokenIDs, into.Tokens[:0])
	if invalidIndex >= 0 {
		location := []any{"body", jsonFields[jsonTokens], invalidIndex}
		return rest.Faults{rest.OddTokenID(location, into.rawTokenIDs[invalidIndex])}
	}
	return nil
}

// decodeJSONFast parses a valid request in its common form in one pass. It returns false for any other body, which then
// needs decodeJSONWithSchema. It leaves the token IDs in q.rawTokenIDs.
func (q *request) decodeJSONFast(body []byte) (ok bool) {
	var rawValues [numJSONFields][]byte // nil for a missing field
	q.rawTokenIDs, ok = rest.ScanObject(body, jsonFields, jsonTokens, rawValues[:], q.rawTokenIDs[:0])
	if !ok || rawValues[jsonTokens] == nil || rawValues[jsonModel] == nil {
		return false
	}
	isNull := func(raw []byte) bool { return raw[0] == 'n' }
	var stringValues [numJSONFields]string
	for field := jsonModel; field <= jsonLoRAPath; field++ {
		raw := rawValues[field]
		if raw == nil || field != jsonModel && isNull(raw) {
			continue
		}
		stringValues[field], ok = rest.Text(raw)
		if !ok {
			return false
		}
	}
	q.Model = stringValues[jsonModel]
	q.Salt = stringValues[jsonSalt]
	q.LoRA = stringValues[jsonLoRA]
	q.Tags = nil
	if raw := rawValues[jsonTags]; raw != nil && !isNull(raw) {
		var validationErrs rest.Faults
		q.Tags, validationErrs = rest.Texts(raw)
		if len(validationErrs) > 0 {
			return false
		}
	}
	return q.addAdapterTag(stringValues[jsonLoRAPath]) == nil
}

// decodeJSONWithSchema parses any request body with jsonSchema, and returns the validation errors of an invalid one. It
// leaves the token IDs in q.rawTokenIDs.
func (q *request) decodeJSONWithSchema(body []byte) error {
	values, err := jsonSchema.Parse(body)
	if err != nil {
		return err
	}
	q.Model = values[jsonFields[jsonModel]].Str
	q.Salt = values[jsonFields[jsonSalt]].Str
	q.LoRA = values[jsonFields[jsonLoRA]].Str
	q.Tags = values[jsonFields[jsonTags]].Texts
	q.rawTokenIDs = append(q.rawTokenIDs[:0], values[jsonFields[jsonTokens]].Ints...)
	return q.addAdapterTag(values[jsonFields[jsonLoRAPath]].Str)
}

// addAdapterTag sets the tag of the adapter q.LoRA, if the request has its path.
func (q *request) addAdapterTag(path string) (err error) {
	q.Tags, err = promptscope.WithAdapter(q.Tags, q.LoRA, path)
	if err != nil {
		return rest.Faults{{Type: "value_error", Loc: []any{"body", jsonFields[jsonLoRAPath]},
			Msg: "Value error, " + err.Error(), Input: rest.AppendString(nil, path)}}
	}
	return nil
}

// appendJSONResponse appends the JSON response for q.results. The scores field repeats the GPU prefixes, for clients
// that predate the other tiers.
func appendJSONResponse(b []byte, q *request) []byte {
	b = append(b, `{"scores":{`...)
	comma := ""
	for i := range q.results {
		if p := &q.results[i]; p.GPU > 0 {
			b = rest.AppendString(append(b, comma...), holderName(p))
			b = appendGPUByRank(append(b, ':'), q.ranksOf(p))
			comma = ","
		}
	}
	b = append(b, `},"frequencies":[],"instances":{`...)
	for i := range q.results {
		p := &q.results[i]
		if i > 0 {
			b = append(b, ',')
		}
		b = rest.AppendString(b, holderName(p))
		b = strconv.AppendInt(append(b, `:{"longest_matched":`...), int64(p.Disk), 10)
		b = strconv.AppendInt(append(b, `,"gpu":`...), int64(p.GPU), 10)
		b = appendGPUByRank(append(b, `,"dp":`...), q.ranksOf(p))
		b = strconv.AppendInt(append(b, `,"cpu":`...), int64(p.CPU), 10)
		b = strconv.AppendInt(append(b, `,"disk":`...), int64(p.Disk), 10)
		b = append(b, '}')
	}
	if len(q.unavailable) == 0 {
		return append(b, "}}"...)
	}
	separator := `},"unavailable":[`
	for _, name := range q.unavailable {
		b = rest.AppendString(append(b, separator...), name)
		separator = ","
	}
	return append(b, "]}"...)
}

// appendGPUByRank appends an object that maps each rank to its GPU prefix.
func appendGPUByRank(b []byte, ranks []rankPrefix) []byte {
	separator := byte('{')
	for i := range ranks {
		b = strconv.AppendInt(append(b, separator, '"'), int64(ranks[i].rank), 10)
		b = strconv.AppendInt(append(b, '"', ':'), int64(ranks[i].GPU), 10)
		separator = ','
	}
	return append(b, '}')
}

// handleJSONError adds the error field that Dynamo's clients read to a problem, and returns the problem for the server
// to write.
func handleJSONError(_ *replica.Server, _ http.ResponseWriter, _ *http.Request, p rest.Problem) error {
	p.More = errorField(p.Detail)
	return &p
}

// errorField is an error message that marshals as the JSON object {"error": message}.
type errorField string

// MarshalJSON implements json.Marshaler.
func (e errorField) MarshalJSON() ([]byte, error) {
	return append(rest.AppendString([]byte(`{"error":`), string(e)), '}'), nil
}
