package httpapi

import (
	"errors"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/routers"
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

// scopeOf returns the mask for a request's scopeFields, or an error if they do not identify one adapter.
func scopeOf(vs rest.Values) (promptscope.Mask, error) {
	name, path := vs["lora_name"].Str, vs["lora_path"].Str
	tags, err := promptscope.WithAdapter(vs["tags"].Texts, name, path)
	if err == nil && name != "" && tags[routers.TagLoRA] == "" {
		err = errors.New("lora_name needs lora_path, the adapter's path as in vLLM's --lora-modules")
	}
	if err != nil {
		return promptscope.Mask{}, rest.Faults{{Type: "value_error", Loc: []any{"body", "lora_path"},
			Msg: "Value error, " + err.Error(), Input: rest.AppendString(nil, path)}}
	}
	return promptscope.Of(vs["cache_salt"].Str, tags), nil
}

// maxScannedTags limits the tags on the fast path, which compares each name with all others.
const maxScannedTags = 8

// scanScope is scopeOf for the fast path. It takes the JSON text of each field, or nil, and returns false if the
// general parser has to decide.
func scanScope(rawSalt, rawTags, rawName, rawPath []byte) (promptscope.Mask, bool) {
	salt, saltOK := scanScopeText(rawSalt)
	name, nameOK := scanScopeText(rawName)
	path, pathOK := scanScopeText(rawPath)
	if !saltOK || !nameOK || !pathOK || (name == "") != (path == "") {
		return promptscope.Mask{}, false
	}
	tags := make([]promptscope.Tag, 0, maxScannedTags)
	if name != "" {
		tags = append(tags, promptscope.Tag{Name: routers.TagLoRA, Value: promptscope.AdapterTag(name, path)})
	}
	if isAbsent(rawTags) {
		return promptscope.OfList(salt, tags), true
	}
	if rawTags[0] != '{' || len(rawTags) > maxScopeBytes {
		return promptscope.Mask{}, false
	}
	for name, raw := range rest.RawFields(rawTags) {
		value, isText := rest.Text(raw)
		isRepeated := slices.ContainsFunc(tags, func(tag promptscope.Tag) bool { return tag.Name == name })
		if !isText || isRepeated || len(tags) == maxScannedTags {
			return promptscope.Mask{}, false
		}
		tags = append(tags, promptscope.Tag{Name: name, Value: value})
	}
	return promptscope.OfList(salt, tags), true
}

func scanScopeText(raw []byte) (text string, ok bool) {
	if isAbsent(raw) {
		return "", true
	}
	if len(raw) > maxScopeBytes {
		return "", false
	}
	return rest.Text(raw)
}

func isAbsent(raw []byte) bool { return raw == nil || string(raw) == "null" }
