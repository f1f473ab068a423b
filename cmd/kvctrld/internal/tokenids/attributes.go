package tokenids

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/big"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
)

// Attributes are the parts of a prompt file, other than the token IDs, that determine which chunks the prompt
// refers to. The zero value means that the file has only token IDs.
type Attributes struct {
	Model     string            // "" if the file names no model
	WorldSize int               // 0 if the file names no world size
	Salt      *string           // nil if the file names no cache salt
	Tags      map[string]string // from "tags" and from "lmcache.tag.NAME" fields
	ExactTags bool              // the file has a "tags" field, which lists every tag of the chunks
	Adapter   string            // name or ID of a LoRA adapter, which is not the value of the lora tag
	MaxTokens int               // truncate_prompt_tokens; 0 if the prompt is not truncated

	// AdapterName and AdapterPath are lora_name and lora_path, which together determine the lora tag.
	AdapterName, AdapterPath string

	// A request without a salt refers to unsalted chunks, and a request without tags refers to the base model. A bare
	// list of token IDs implies neither.
	ImpliesNoSalt bool
	ImpliesNoTags bool

	// Unread are the fields of a JSON file that name a part of the scope in a spelling that no request has, such as
	// "tenant". They set no attribute, because the engine ignores them too.
	Unread []string

	// Options are the top-level fields of a JSON file, as JSON text by name. They include the options of a saved
	// operation, such as the tier of a delete.
	Options map[string]json.RawMessage
}

// attribute identifies a field of Attributes.
type attribute int

const (
	attrModel attribute = iota + 1
	attrWorldSize
	attrSalt
	attrTags
	attrAdapter
	attrMaxTokens
	attrNonText // input that the token IDs do not describe, such as an image
)

// attributeByName maps the normalized field names of kvctrl, LMCache, vLLM and SGLang to attributes.
var attributeByName = map[string]attribute{
	"model": attrModel, "modelname": attrModel,
	"worldsize": attrWorldSize, "ranks": attrWorldSize,
	"cachesalt": attrSalt, "salt": attrSalt,
	"tags":     attrTags,
	"loraname": attrAdapter, "lorarequest": attrAdapter, "lorapath": attrAdapter, "loraid": attrAdapter,
	"loraintid": attrAdapter, "lora": attrAdapter, "adapter": attrAdapter, "adapterid": attrAdapter,
	"truncateprompttokens": attrMaxTokens,
	"multimodaldata":       attrNonText, "promptembeds": attrNonText,
}

var nameSeparators = strings.NewReplacer("_", "", "-", "", " ", "")

// normalize makes cache_salt, cacheSalt and "Cache Salt" the same name.
func normalize(name string) string {
	return nameSeparators.Replace(strings.ToLower(strings.TrimSpace(name)))
}

// AttributesOfRequest returns the attributes in the fields of a JSON object.
func AttributesOfRequest(fields map[string]json.RawMessage) (Attributes, error) {
	a := Attributes{Options: fields}
	if err := a.addObject(fields, 0); err != nil {
		return Attributes{}, err
	}
	return a, nil
}

// addObject adds the attributes in a JSON object and in the containers below it, such as extra_body.
func (a *Attributes) addObject(fields map[string]json.RawMessage, depth int) error {
	const maxDepth = 4 // sampling_params.extra_args.kv_transfer_params inside extra_body
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		raw := fields[name]
		switch {
		case promptscope.IsContainer(name):
			var nested map[string]json.RawMessage
			if json.Unmarshal(raw, &nested) != nil || depth == maxDepth {
				return fmt.Errorf("%s is %.60s, want a JSON object", name, raw)
			}
			if err := a.addObject(nested, depth+1); err != nil {
				return err
			}
		case isAttribute(name):
			a.ImpliesNoSalt = true
			a.ImpliesNoTags = true
			if err := a.add(name, raw); err != nil {
				return err
			}
		case promptscope.PartNamedBy(name) != "" && !promptscope.IsEmpty(raw):
			a.Unread = append(a.Unread, name)
		}
	}
	return nil
}

// isAttribute reports whether a field with this name sets an attribute or a tag.
func isAttribute(name string) bool {
	return attributeByName[normalize(name)] != 0 || strings.HasPrefix(name, promptscope.TagPrefix)
}

// add records the attribute or tag that one field of a prompt file sets. raw is the field's value as JSON text. A null
// value or an unknown field is ignored. add returns an error for an invalid value, for non-text input such as images,
// and for a value that contradicts an earlier field. Of the different fields that can name a LoRA adapter, the first
// one sets Adapter, unless a lora_name field overrides it.
func (a *Attributes) add(name string, raw json.RawMessage) error {
	var value any
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.UseNumber()
	if err := decoder.Decode(&value); err != nil || !json.Valid(raw) {
		return fmt.Errorf("cannot read the value of %s, %#.60q: save the request as JSON", name, raw)
	}
	if value == nil {
		return nil
	}
	if tag, ok := strings.CutPrefix(name, promptscope.TagPrefix); ok {
		return a.addTag(tag, value)
	}
	text, isText := value.(string)
	switch kind := attributeByName[normalize(name)]; kind {
	case attrModel, attrSalt:
		if !isText {
			return fmt.Errorf("%s is %.60s, want a string", name, raw)
		}
		if kind == attrModel {
			return setOnce(&a.Model, text, "models")
		}
		if a.Salt != nil && *a.Salt != text {
			return fmt.Errorf("the input names two cache salts, %q and %q", *a.Salt, text)
		}
		a.Salt = &text
	case attrWorldSize, attrMaxTokens:
		n, ok := parseInteger(fmt.Sprint(value))
		if kind == attrMaxTokens && ok {
			return setOnce(&a.MaxTokens, int(max(n, 0)), "truncation limits") // -1 is the model's context length
		}
		if !ok || n < 1 {
			return fmt.Errorf("%s is %.60s, want a positive integer", name, raw)
		}
		return setOnce(&a.WorldSize, int(n), "world sizes")
	case attrTags:
		return a.addTags(value, raw)
	case attrAdapter:
		// vLLM uses the adapter ID 0, and SGLang an empty path, for the base model.
		isAdapter := !isEmpty(value) && value != json.Number("0") && value != false
		if isAdapter && (a.Adapter == "" || normalize(name) == "loraname") {
			a.Adapter = strings.Trim(string(raw), `"`)
		}
		switch normalize(name) {
		case "loraname":
			return setOnce(&a.AdapterName, text, "LoRA adapters")
		case "lorapath":
			return setOnce(&a.AdapterPath, text, "LoRA adapters")
		}
	case attrNonText:
		if !isEmpty(value) {
			return fmt.Errorf("the prompt has %s, so its token IDs alone do not identify its chunks", name)
		}
	}
	return nil
}

// addTags adds the entries of a prompt file's "tags" field to a.Tags, and sets ExactTags, which means that the chunks
// have no other tags. value is the decoded field, and raw is its JSON text for the error message. An empty value adds
// no tags but still sets ExactTags. addTags returns an error if a non-empty value is not a JSON object, or if a tag has
// an invalid name or value, or contradicts an earlier value.
func (a *Attributes) addTags(value any, raw json.RawMessage) error {
	tags, isObject := value.(map[string]any)
	if !isObject && !isEmpty(value) {
		return fmt.Errorf(`tags is %.60s, want an object such as {"lora": "5b0c"}`, raw)
	}
	a.ExactTags = true
	for _, name := range slices.Sorted(maps.Keys(tags)) {
		if bare, ok := strings.CutPrefix(name, promptscope.TagPrefix); ok {
			return fmt.Errorf("the names in tags have no prefix: write %q instead of %q", bare, name)
		}
		if err := a.addTag(name, tags[name]); err != nil {
			return err
		}
	}
	return nil
}

// addTag records one tag. The value must equal any earlier value of the same tag.
func (a *Attributes) addTag(name string, value any) error {
	text, ok := tagText(value)
	if !ok || name == "" {
		return fmt.Errorf("tag %q is %.60v, want a tag name and a string or an integer", name, fmt.Sprint(value))
	}
	if old, ok := a.Tags[name]; ok && old != text {
		return fmt.Errorf("the input has two values for tag %q, %q and %q", name, old, text)
	}
	if a.Tags == nil {
		a.Tags = map[string]string{}
	}
	a.Tags[name] = text
	return nil
}

// tagText returns the text under which the engine plugin caches a tag's value. Only strings and integers have one.
func tagText(value any) (text string, ok bool) {
	if number, isNumber := value.(json.Number); isNumber {
		integer, ok := new(big.Int).SetString(number.String(), 10)
		return integer.String(), ok
	}
	text, ok = value.(string)
	return text, ok
}

// setOnce stores a value, unless the field already has a different one. The zero value means "not set".
// plural names the field in the error message.
func setOnce[T string | int](field *T, value T, plural string) error {
	var unset T
	switch {
	case value == unset:
	case *field != unset && *field != value:
		return fmt.Errorf("the input names two %s, %#v and %#v", plural, *field, value)
	default:
		*field = value
	}
	return nil
}

// isEmpty reports whether a decoded JSON value is an empty string, list or object.
func isEmpty(value any) bool {
	switch v := value.(type) {
	case string:
		return v == ""
	case []any:
		return len(v) == 0
	case map[string]any:
		return len(v) == 0
	}
	return false
}

// stringLiteral matches a string in Python or JSON syntax.
const stringLiteral = `'(?:[^'\\\n]|\\.)*'|"(?:[^"\\\n]|\\.)*"`

var (
	// userText matches the text of a prompt or of a completion. End users write that text, so it must never select
	// a tenant.
	userText = regexp.MustCompile(`\b(?:prompt|text|content|output)['"]?\s*[:=]\s*(?:` + stringLiteral + `)`)
	// fieldStart matches a field name up to the start of its value: name=, name: or "name":.
	fieldStart = regexp.MustCompile(`([A-Za-z][\w.-]*)['"]?[ \t]*[:=][ \t]*`)
	// fieldValue matches a string, a flat object or list, or a bare word.
	fieldValue  = regexp.MustCompile(`^\s{0,64}(?:` + stringLiteral + `|\{[^{}]*\}|\[[^\[\]]*\])|^[^\s,;(){}\[\]]+`)
	quotedValue = regexp.MustCompile(stringLiteral)
)

// attributesOfText finds the attributes in vLLM's log, response or printed output.
func attributesOfText(text string) (Attributes, error) {
	var a Attributes
	text = userText.ReplaceAllString(unwrapLogRecord(text), "")
	for _, m := range fieldStart.FindAllStringSubmatchIndex(text, -1) {
		name, valueStart := text[m[2]:m[3]], m[1]
		if !isAttribute(name) {
			continue
		}
		value := strings.TrimSpace(fieldValue.FindString(text[valueStart:]))
		switch kind := attributeByName[normalize(name)]; {
		case kind == attrAdapter:
			a.ImpliesNoTags = true // even "lora_request: None" shows that the request used no adapter
		case normalize(name) == "modelname": // a request to kvctrl or LMCache
			a.ImpliesNoSalt = true
			a.ImpliesNoTags = true
		}
		if err := a.add(name, literalToJSON(value)); err != nil {
			return Attributes{}, err
		}
	}
	return a, nil
}

// unwrapLogRecord returns the log message inside a structured log record, such as Docker's, without its JSON
// escapes. Any other text is returned unchanged.
func unwrapLogRecord(text string) string {
	var record map[string]any
	if json.Unmarshal([]byte(text), &record) != nil {
		return text
	}
	for _, name := range []string{"log", "message", "msg"} {
		if message, ok := record[name].(string); ok && promptIDsPattern.MatchString(message) {
			return message
		}
	}
	return text
}

// literalToJSON converts a value that Python has printed to JSON text. The result is invalid JSON if it cannot be
// converted, as for a string without quotes, whose end is unknown.
func literalToJSON(value string) json.RawMessage {
	switch value {
	case "None", "None.": // vLLM ends its log lines with a period
		value = "null"
	case "LoRARequest": // Its fields follow.
		value = strconv.Quote(value)
	}
	return json.RawMessage(quotedValue.ReplaceAllStringFunc(value, func(s string) string {
		if s[0] == '"' {
			return s
		}
		return `"` + strings.NewReplacer(`\'`, `'`, `\\`, `\\`, `"`, `\"`).Replace(s[1:len(s)-1]) + `"`
	}))
}

// attributesOfTable returns the attributes in the columns of a table whose first row has the column names. Each such
// column must have a single value.
func attributesOfTable(rows [][]string) (Attributes, error) {
	var a Attributes
	for column, name := range rows[0] {
		name = strings.TrimSpace(name)
		if !isAttribute(name) {
			continue
		}
		previous := ""
		for _, row := range rows[1:] {
			if column >= len(row) {
				continue
			}
			cell := strings.TrimSpace(row[column])
			if cell == "" || cell == previous {
				continue
			}
			previous = cell
			value, _ := json.Marshal(cell) // a string always encodes
			isBaseModelID := cell == "0" && attributeByName[normalize(name)] == attrAdapter
			if cell[0] == '{' || cell == "None" || isBaseModelID {
				value = literalToJSON(cell)
			}
			if err := a.add(name, value); err != nil {
				return Attributes{}, err
			}
		}
	}
	return a, nil
}

// Prompt is the content of a prompt file.
type Prompt struct {
	Tokens []int64
	// JoinedRows is the number of rows that Tokens joins, if they look like separate prompts. Otherwise, it is 0.
	JoinedRows int
	Attributes
}

// ParsePrompt returns the token IDs in a text, and the attributes that come with them.
func ParsePrompt(text string) (p Prompt, err error) {
	if fields := RequestFields(text); fields != nil {
		if p.Tokens, err = tokensOfObject(fields); err == nil {
			p.Attributes, err = AttributesOfRequest(fields)
			return p, err
		} else if !errors.Is(err, errNoTokens) {
			return Prompt{}, err
		}
	}
	if p.Tokens, err = Parse(text); err != nil {
		return Prompt{}, err
	}
	if p.JoinedRows, err = checkRows(text); err != nil {
		return Prompt{}, err
	}
	if rows, column := readTable(text); column >= 0 && len(rows[0]) > 1 {
		p.Attributes, err = attributesOfTable(rows)
	} else if strings.ContainsAny(text, ":=") {
		p.Attributes, err = attributesOfText(text)
	}
	return p, err
}

// RequestFields returns the fields of a text that is one JSON object, or nil for any other text. The object may be the
// only element of a list, as vLLM renders a completion. For a line of an OpenAI batch file, it returns the fields of
// the request in that line.
func RequestFields(text string) map[string]json.RawMessage {
	var fields, body map[string]json.RawMessage
	var list []map[string]json.RawMessage
	data := []byte(strings.TrimSuffix(strings.TrimSpace(text), ","))
	if json.Unmarshal(data, &list) == nil && len(list) == 1 {
		fields = list[0]
	} else if json.Unmarshal(data, &fields) != nil {
		return nil
	}
	isBatchLine := fields["custom_id"] != nil || fields["url"] != nil
	if isBatchLine && json.Unmarshal(fields["body"], &body) == nil && body != nil {
		return body
	}
	return fields
}
