package rest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/big"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// kind is the type of a field in a body. Values are converted as leniently as pydantic
// does.
type kind uint8

const (
	KindString kind = iota
	KindBool
	KindInt   // an integer, as the only one in ints
	KindInts  // a list of integers
	KindPair  // a list of two strings
	KindAny   // any value, checked by the handler
	KindTexts // an object of strings
	KindFloat // a number, which is finite if it has bounds
)

// Field is one field of a body: how it is read, what it may be, and what /openapi.json says of it.
type Field struct {
	Name     string
	Kind     kind
	Required bool
	Nullable bool
	Trim     bool           // a string without the white space around it, of which something is left if it is required
	MaxChars int            // of a string; 0 for no limit
	MaxBytes int            // of a string, of each in a pair, or of all texts, as UTF-8; 0 for no limit
	Words    []string       // all that a string may be; nil for any
	Pattern  *regexp.Regexp // of a string; nil for any
	Doc      string         // for /openapi.json, which leaves out a field without one
	Shape    map[string]any // for /openapi.json: JSON Schema keywords that do not follow from the others

	// Least and Most are the bounds of a number, or of each in a list. If both are 0, there are none.
	Least, Most int64
	// Check says what is wrong with a value that is as the others want it; nil for nothing.
	Check func(Value) error
}

// Closed in a Schema says that other fields are refused: where a misspelt one could destroy something.
var Closed = Field{Name: "*"}

// Misspelled returns a schema entry that rejects the unlisted fields whose names match a pattern, with a hint. It is
// for bodies that must ignore unknown fields, as LMCache does, but where ignoring a near miss would do harm.
func Misspelled(names *regexp.Regexp, hint string) Field {
	return Field{Name: misspelledEntry, Pattern: names, Check: func(Value) error { return errors.New(hint) }}
}

const misspelledEntry = "*misspelled"

// Schema lists the fields of a body, in the order in which their errors are reported. Other
// fields are ignored.
type Schema []Field

// Values are a body's fields after conversion, by name. Fields that are absent have the zero
// value.
type Values map[string]Value

// Value is one field. Present is false if the field is absent or null.
type Value struct {
	Present bool
	Null    bool
	Boolean bool
	Str     string
	Ints    []int64
	// Large has the integers that do not fit into an int64, by their index in ints. ints
	// contains them reduced as in Python's hash (see Reduce).
	Large map[int]*big.Int
	Pair  [2]string
	Texts map[string]string
	Float float64
	// Raw is the value as the body has it. Ownership: it is a part of the body.
	Raw []byte
}

func (v Value) Beyond() bool { return len(v.Large) > 0 }

// Int returns an integer, or 0 if there is none.
func (v Value) Int() int64 {
	if len(v.Ints) == 0 {
		return 0
	}
	return v.Ints[0]
}

// Fault is one error in the answer to an invalid request (422), in FastAPI's format.
type Fault struct {
	Type  string          `json:"type"`
	Loc   []any           `json:"loc"`
	Msg   string          `json:"msg"`
	Input json.RawMessage `json:"input"`
	Ctx   json.RawMessage `json:"ctx,omitempty"`
}

// Faults are the errors of an invalid body or query. They are returned with 422.
type Faults []Fault

func (f Faults) Error() string {
	parts := make([]string, len(f))
	for i, x := range f {
		parts[i] = fmt.Sprintf("%v: %s", x.Loc, x.Msg)
	}
	return strings.Join(parts, "; ")
}

// Add adds an error, unless there are enough.
func (f *Faults) Add(one Fault) {
	if len(*f) < MaxFaults {
		*f = append(*f, one)
	}
}

const (
	// MaxFaults is how many errors of one request are reported. LMCache reports all of
	// them, which makes a million for a list of a million words.
	MaxFaults = 64
	// MaxInput is the size in bytes up to which an invalid input is included in the answer.
	MaxInput = 2048
)

// Parse reads a body. The error is either faults or a *SenselessError.
func (sc Schema) Parse(body []byte) (Values, error) {
	if len(body) == 0 && !sc.Required() {
		return nil, nil
	}
	whole, err := Document(body)
	if err != nil {
		return nil, err
	}
	found := sc.Find(whole)
	var faults Faults
	sc.Read(found, whole, inBody, &faults)
	if slices.ContainsFunc(sc, func(f Field) bool { return f.Name == Closed.Name }) {
		sc.unknown(whole, &faults)
	}
	for i := range sc {
		if sc[i].Name == misspelledEntry {
			sc.rejectMisspelled(&sc[i], whole, &faults)
		}
	}
	if len(faults) > 0 {
		return nil, faults
	}
	vs := make(Values, len(sc))
	for i, v := range found {
		if v.Present || v.Null {
			vs[sc[i].Name] = v
		}
	}
	return vs, nil
}

// unknown adds a fault for each field that the schema does not list.
func (sc Schema) unknown(object []byte, faults *Faults) {
	eachField(object, func(rawName, value []byte) {
		if sc.index(rawName) < 0 {
			faults.Add(Fault{Type: "extra_forbidden", Loc: []any{"body", text(rawName)},
				Msg: "Extra inputs are not permitted", Input: value})
		}
	})
}

// rejectMisspelled adds a fault for each unlisted field that matches an entry from Misspelled and is not null.
func (sc Schema) rejectMisspelled(entry *Field, object []byte, faults *Faults) {
	eachField(object, func(rawName, value []byte) {
		name := text(rawName)
		if sc.index(rawName) < 0 && value[0] != 'n' && entry.Pattern.MatchString(name) {
			faults.Add(Fault{Type: "extra_forbidden", Loc: []any{"body", name},
				Msg: "Extra inputs are not permitted: " + entry.Check(Value{}).Error(), Input: value})
		}
	})
}

var inBody = []any{"body"}

// NoBody are the faults of a request that lacks its body.
var NoBody = Faults{{Type: "missing", Loc: []any{"body"}, Msg: "Field required"}}

// Document checks that a body is valid JSON and an object, and returns that object. The error
// is either Faults or a *SenselessError.
func Document(body []byte) ([]byte, error) {
	if len(body) == 0 {
		return nil, NoBody
	}
	value, err := check(body)
	if syntax, ok := errors.AsType[*syntaxError](err); ok {
		return nil, Faults{{Type: "json_invalid", Loc: []any{"body", syntax.pos}, Msg: "JSON decode error",
			Input: json.RawMessage("{}"), Ctx: CtxOf("error", syntax.msg)}}
	}
	switch {
	case err != nil:
		return nil, err
	case value[0] == 'n':
		return nil, NoBody
	case value[0] != '{':
		return nil, Faults{notAnObject(value)}
	}
	return value, nil
}

// Required reports whether any field is required, and therefore the body.
func (sc Schema) Required() bool {
	return slices.ContainsFunc(sc, func(f Field) bool { return f.Required })
}

// CtxOf returns the ctx of a fault, from alternating names and values.
func CtxOf(pairs ...any) json.RawMessage {
	b := []byte{'{'}
	for i := 0; i < len(pairs); i += 2 {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(AppendString(b, pairs[i].(string)), ':')
		switch v := pairs[i+1].(type) {
		case int:
			b = strconv.AppendInt(b, int64(v), 10)
		case string:
			b = AppendString(b, v)
		}
	}
	return append(b, '}')
}

func notAnObject(input json.RawMessage) Fault {
	return Fault{Type: "model_attributes_type", Loc: []any{"body"},
		Msg: "Input should be a valid dictionary or object to extract fields from", Input: input}
}

// Names returns the names of the fields, as ScanObject and ScanFields want them.
func (sc Schema) Names() []string {
	names := make([]string, len(sc))
	for i := range sc {
		names[i] = sc[i].Name
	}
	return names
}

// Find finds the fields of an object that Document has checked. Only their Raw is set, or nothing if they are
// absent; if a name is repeated, the last one counts.
func (sc Schema) Find(object []byte) []Value {
	found := make([]Value, len(sc))
	eachField(object, func(rawName, value []byte) {
		if i := sc.index(rawName); i >= 0 {
			found[i].Raw = value
		}
	})
	return found
}

// Read converts the fields that were found in an object. loc is where that is in the body.
func (sc Schema) Read(found []Value, object []byte, loc []any, faults *Faults) {
	for i := range sc {
		switch f, v := &sc[i], &found[i]; {
		case v.Raw == nil && f.Required:
			faults.Add(Fault{Type: "missing", Loc: append(loc[:len(loc):len(loc)], f.Name),
				Msg: "Field required", Input: object})
		case v.Raw == nil:
		case v.Raw[0] == 'n' && f.Nullable:
			*v = Value{Null: true}
		default:
			*v = f.Read(v.Raw, loc, faults)
		}
	}
}

// eachField calls f for each field of an object.
func eachField(object []byte, f func(rawName, value []byte)) {
	s := scanner{buf: object, pos: 1}
	for {
		s.space()
		switch s.peek() {
		case '}':
			return
		case ',':
			s.pos++
			continue
		}
		start := s.pos
		s.str()
		name := s.buf[start:s.pos]
		s.space()
		s.pos++ // the colon
		s.space()
		start = s.pos
		s.value(0)
		f(name, s.buf[start:s.pos])
	}
}

// index returns which field a name in a body is, or -1.
func (sc Schema) index(rawName []byte) int {
	name := rawName[1 : len(rawName)-1]
	if bytes.IndexByte(name, '\\') >= 0 {
		name = []byte(text(rawName))
	}
	for i := range sc {
		if sc[i].Name == string(name) {
			return i
		}
	}
	return -1
}

// Shapes of integers that have to fit into 64 bits, and of token ids, which have 32.
var (
	Int64  = map[string]any{"minimum": math.MinInt64, "maximum": math.MaxInt64}
	Int64s = map[string]any{"items": map[string]any{"type": "integer", "minimum": math.MinInt64,
		"maximum": math.MaxInt64}}
	Uint32s = map[string]any{"items": map[string]any{"type": "integer", "minimum": 0, "maximum": math.MaxUint32}}
)

// JSONSchema returns the documented form of the body. coerce.go also accepts other forms
// (numbers as strings, floats without a fraction) for old clients.
func (sc Schema) JSONSchema() map[string]any {
	props := map[string]any{}
	required := []string{}
	schema := map[string]any{"type": "object", "properties": props}
	for _, f := range sc {
		if f.Name == Closed.Name {
			schema["additionalProperties"] = false
		}
		if f.Doc == "" {
			continue
		}
		p := map[string]any{"description": f.Doc}
		switch f.Kind {
		case KindString:
			p["type"] = "string"
			if most := max(f.MaxChars, f.MaxBytes); most > 0 {
				p["maxLength"] = most // a limit in bytes: the number of characters cannot be larger
			}
			switch {
			case f.Pattern != nil:
				p["pattern"] = f.Pattern.String()
			case f.Trim && f.Required:
				p["pattern"] = `\S`
			case f.Words != nil:
				p["enum"] = f.Words
			}
		case KindBool:
			p["type"] = "boolean"
		case KindInt:
			p["type"] = "integer"
			f.bounds(p)
		case KindFloat:
			p["type"] = "number"
			f.bounds(p)
		case KindInts:
			item := map[string]any{"type": "integer"}
			f.bounds(item)
			p["type"], p["items"] = "array", item
		case KindTexts:
			p["type"] = "object"
			p["additionalProperties"] = map[string]any{"type": "string"}
		case KindPair:
			p["type"] = "array"
			item := map[string]any{"type": "string"}
			if f.MaxBytes > 0 {
				item["maxLength"] = f.MaxBytes
			}
			p["prefixItems"] = []any{item, item}
			p["minItems"], p["maxItems"] = 2, 2
		}
		maps.Copy(p, f.Shape)
		if typ, typed := p["type"].(string); typed && f.Nullable {
			p["type"] = []string{typ, "null"}
		}
		if f.Required {
			required = append(required, f.Name)
		}
		props[f.Name] = p
	}
	schema["required"] = required
	return schema
}

func (f *Field) bounds(schema map[string]any) {
	if f.Least|f.Most != 0 {
		schema["minimum"], schema["maximum"] = f.Least, f.Most
	}
}

// Whoever reads bodies whose objects contain other objects finds the parts with Document and EachElement, and reads
// each object with a Schema (Find, Read), as leniently as pydantic does.

// Fields finds the named fields of an object that Document has checked, and puts them into
// values at the place of their name. Those that are absent become nil; if a name is repeated,
// the last one counts.
//
// Deprecated: use Schema.Find.
func Fields(object []byte, names []string, values [][]byte) {
	fields := make(Schema, len(names))
	for i, name := range names {
		fields[i].Name = name
	}
	for i, found := range fields.Find(object) {
		values[i] = found.Raw
	}
}

// Skip returns the end of the JSON value at b[i:], or false if there is none that Document would
// accept. depth is how many lists and objects are around it. Text may be invalid UTF-8.
func Skip(b []byte, i, depth int) (next int, ok bool) {
	s := scanner{buf: b, pos: i}
	s.value(depth)
	return s.pos, s.err == nil
}

// Text returns a string, or false for any other value.
func Text(raw []byte) (string, bool) {
	if raw[0] != '"' {
		return "", false
	}
	return text(raw), true
}

// Texts returns an object of strings. The Loc of a fault is where in the object it is.
func Texts(raw []byte) (all map[string]string, faults Faults) {
	if raw[0] != '{' {
		return nil, Faults{{Type: "dict_type", Msg: "Input should be a valid dictionary", Input: raw}}
	}
	all = map[string]string{}
	eachField(raw, func(rawName, value []byte) {
		s, ok := Text(value)
		if !ok && len(faults) < MaxFaults {
			faults = append(faults,
				Fault{Type: "string_type", Loc: []any{text(rawName)}, Msg: "Input should be a valid string",
					Input: value})
		}
		all[text(rawName)] = s
	})
	return all, faults
}

// IntOf returns an integer. One that does not fit into 64 bits is beyond: -1 or 1 says on which
// side.
//
// Deprecated: use Field.Read.
func IntOf(raw []byte) (v int64, beyond int, bad *Fault) {
	v, large, bad := integer(raw)
	if large != nil {
		return 0, large.Sign(), nil
	}
	return v, 0, bad
}

// BoolOf returns a boolean.
//
// Deprecated: use Field.Read.
func BoolOf(raw []byte) (bool, *Fault) {
	var faults Faults
	b := faults.boolean(raw)
	if len(faults) > 0 {
		return false, &faults[0]
	}
	return b, nil
}

// FloatOf returns a floating-point number, which may be infinite or none.
func FloatOf(raw []byte) (float64, *Fault) {
	switch raw[0] {
	case 't':
		return 1, nil
	case 'f':
		return 0, nil
	case '"':
		if v, ok := floatOfText(text(raw)); ok {
			return v, nil
		}
		return 0, &Fault{Type: "float_parsing",
			Msg: "Input should be a valid number, unable to parse string as a number"}
	case 'n', '[', '{':
		return 0, &Fault{Type: "float_type", Msg: "Input should be a valid number"}
	}
	v, _ := strconv.ParseFloat(string(raw), 64) // the scanner refuses what is out of range
	return v, nil
}

// floatOfText parses a number as Python does, which allows white space around it and
// underscores between digits.
func floatOfText(s string) (float64, bool) {
	s = strings.TrimSpace(s)
	if strings.ContainsAny(s, "xXpP") { // Go's hexadecimal numbers
		return 0, false
	}
	for i, c := range []byte(s) {
		if c == '_' && (i == 0 || i+1 == len(s) || !IsDigit(s[i-1]) || !IsDigit(s[i+1])) {
			return 0, false
		}
	}
	v, err := strconv.ParseFloat(strings.ReplaceAll(s, "_", ""), 64)
	return v, err == nil || math.IsInf(v, 0)
}
