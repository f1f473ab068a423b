package query

import (
	"math"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var inJSON = encoding{"application/json", readJSON, appendJSON, failJSON}

// This file speaks as Dynamo's standalone indexer does. That one also has routing groups, which
// are ignored here.

const (
	jsonTokens = iota
	jsonModel
	jsonSalt
	jsonLoRA
	jsonTags
)

var (
	jsonFields = []string{"token_ids", "model_name", "cache_salt", "lora_name", "tags"}
	jsonSchema = rest.Schema{
		{Name: jsonFields[jsonTokens], Kind: rest.KindInts, Required: true, Most: math.MaxUint32,
			Doc: "Token IDs of the whole prompt, starting with its first token."},
		{Name: jsonFields[jsonModel], Kind: rest.KindString, Required: true,
			Doc: "Model name, as used in inference requests."},
		{Name: jsonFields[jsonSalt], Kind: rest.KindString, Nullable: true, Doc: "Tenant (cache salt). Default: none."},
		{Name: jsonFields[jsonLoRA], Kind: rest.KindString, Nullable: true,
			Doc: "LoRA adapter name, matched against the KV events of engines. Default: none."},
		{Name: jsonFields[jsonTags], Kind: rest.KindTexts, Nullable: true,
			Doc: "Tags of the prompt's chunks on MP servers. revision and kv_dtype match any value unless they are " +
				"given. Default: no tags, which matches the base model."},
	}
)

// readJSON reads the usual form in one pass, and anything else with the general parser. Both read
// whatever the first one accepts in the same way.
func readJSON(body []byte, into *request) error {
	if !into.scan(body) {
		if err := into.parse(body); err != nil {
			return err
		}
	}
	var odd int
	if into.Tokens, odd = rest.TokenIDs(into.ids, into.Tokens[:0]); odd >= 0 {
		return rest.Faults{rest.OddTokenID([]any{"body", jsonFields[jsonTokens], odd}, into.ids[odd])}
	}
	return nil
}

// scan returns false for anything unusual.
func (q *request) scan(body []byte) (usual bool) {
	var values [5][]byte
	q.ids, usual = rest.ScanObject(body, jsonFields, jsonTokens, values[:], q.ids[:0])
	if !usual || values[jsonTokens] == nil || values[jsonModel] == nil {
		return false
	}
	var texts [4]string
	for field := jsonModel; field <= jsonLoRA; field++ {
		if raw := values[field]; raw != nil && (field == jsonModel || raw[0] != 'n') {
			if texts[field], usual = rest.Text(raw); !usual {
				return false
			}
		}
	}
	q.Model, q.Salt, q.LoRA, q.Tags = texts[jsonModel], texts[jsonSalt], texts[jsonLoRA], nil
	if raw := values[jsonTags]; raw != nil && raw[0] != 'n' {
		var faults rest.Faults
		q.Tags, faults = rest.Texts(raw)
		return len(faults) == 0
	}
	return true
}

func (q *request) parse(body []byte) error {
	vs, err := jsonSchema.Parse(body)
	if err != nil {
		return err
	}
	text := func(field int) string { return vs[jsonFields[field]].Str }
	q.Model, q.Salt, q.LoRA, q.Tags = text(jsonModel), text(jsonSalt), text(jsonLoRA), vs[jsonFields[jsonTags]].Texts
	q.ids = append(q.ids[:0], vs[jsonFields[jsonTokens]].Ints...)
	return nil
}

// appendJSON appends the response. scores repeats the GPU prefixes for clients that predate the other tiers.
func appendJSON(b []byte, q *request) []byte {
	b = append(b, `{"scores":{`...)
	comma := ""
	for i := range q.pods {
		if p := &q.pods[i]; p.GPU > 0 {
			b = rest.AppendString(append(b, comma...), nameOf(p))
			b = appendGPUByRank(append(b, ':'), q.ranksOf(p))
			comma = ","
		}
	}
	b = append(b, `},"frequencies":[],"instances":{`...)
	for i := range q.pods {
		p := &q.pods[i]
		if i > 0 {
			b = append(b, ',')
		}
		b = rest.AppendString(b, nameOf(p))
		b = strconv.AppendInt(append(b, `:{"longest_matched":`...), int64(p.Disk), 10)
		b = strconv.AppendInt(append(b, `,"gpu":`...), int64(p.GPU), 10)
		b = appendGPUByRank(append(b, `,"dp":`...), q.ranksOf(p))
		b = strconv.AppendInt(append(b, `,"cpu":`...), int64(p.CPU), 10)
		b = strconv.AppendInt(append(b, `,"disk":`...), int64(p.Disk), 10)
		b = append(b, '}')
	}
	return append(b, "}}"...)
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

// failJSON has the error in the field of Dynamo's clients, too.
func failJSON(_ *replica.Server, _ http.ResponseWriter, _ *http.Request, p rest.Problem) error {
	p.More = errorField(p.Detail)
	return &p
}

type errorField string

func (e errorField) MarshalJSON() ([]byte, error) {
	return append(rest.AppendString([]byte(`{"error":`), string(e)), '}'), nil
}
