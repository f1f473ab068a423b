package httpapi

import (
	"errors"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/routers"
)

// maxScopeBytes limits each field of a scope.
const maxScopeBytes = 64 << 10

// scopeFields are kvctrl's own fields in every body that has a prompt.
var scopeFields = rest.Schema{
	{Name: "cache_salt", Kind: rest.KindString, Nullable: true, MaxBytes: maxScopeBytes,
		Doc: "Tenant (cache salt) of the prompt. Default: none."},
	{Name: "tags", Kind: rest.KindTexts, Nullable: true, MaxBytes: maxScopeBytes,
		Doc: "Tags of the prompt, without the prefix lmcache.tag. that they have in a request. Default: none."},
	{Name: "lora_name", Kind: rest.KindString, Nullable: true, MaxBytes: maxScopeBytes,
		Doc: "Name of the prompt's LoRA adapter, which also needs lora_path. Default: the base model."},
	{Name: "lora_path", Kind: rest.KindString, Nullable: true, MaxBytes: maxScopeBytes,
		Doc: "Path of that adapter, exactly as in vLLM's --lora-modules. The name and the path set the tag lora."},
}

// scope is the tenant, the tags and the adapter of a prompt, as a request gives them.
type scope struct {
	salt               string
	tags               map[string]string
	loraName, loraPath string
}

func scopeOf(vs rest.Values) scope {
	return scope{vs["cache_salt"].Str, vs["tags"].Texts, vs["lora_name"].Str, vs["lora_path"].Str}
}

// scanScope is scopeOf for the raw values of scopeFields, which are nil if absent. It returns false if the general
// parser has to decide.
func scanScope(raw [][]byte) (s scope, ok bool) {
	texts := [...]*string{&s.salt, nil, &s.loraName, &s.loraPath}
	for i, value := range raw {
		switch {
		case value == nil || value[0] == 'n':
			continue
		case len(value) > maxScopeBytes:
			ok = false
		case texts[i] != nil:
			*texts[i], ok = rest.Text(value)
		default:
			var faults rest.Faults
			s.tags, faults = rest.Texts(value)
			ok = len(faults) == 0
		}
		if !ok {
			return s, false
		}
	}
	return s, true
}

// mask returns the scope's mask, or an error if the request does not identify its adapter. It may change s.tags.
func (s scope) mask() (promptscope.Mask, error) {
	if s.loraName == "" && s.loraPath == "" {
		return promptscope.Of(s.salt, s.tags), nil
	}
	tags, err := promptscope.WithAdapter(s.tags, s.loraName, s.loraPath)
	if err == nil && tags[routers.TagLoRA] == "" {
		err = errors.New("lora_name needs lora_path, the adapter's path as in vLLM's --lora-modules")
	}
	if err != nil {
		return promptscope.Mask{}, rest.Faults{{Type: "value_error", Loc: []any{"body", "lora_path"},
			Msg: "Value error, " + err.Error(), Input: rest.AppendString(nil, s.loraPath)}}
	}
	return promptscope.Of(s.salt, tags), nil
}
