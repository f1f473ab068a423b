package rest

import (
	"bytes"
	"encoding/json"
	"errors"
	"math/big"
	"regexp"
	"slices"
	"strings"
)

// kind is the type of a field. Values are converted as leniently as pydantic does, so "1" and 1.0 are valid integers.
type kind uint8

const (
	KindString kind = iota
	KindBool
	// KindInt is an integer, which Value.Int returns.
	KindInt
	// KindInts is an array of integers, stored in Value.Ints.
	KindInts
	// KindPair is an array of two strings, stored in Value.Pair.
	KindPair
	// KindAny is any JSON value. The handler validates Value.Raw.
	KindAny
	// KindTexts is an object with string values, stored in Value.Texts.
	KindTexts
	// KindFloat is a number, stored in Value.Float. If the field has bounds, the number must be finite.
	KindFloat
)

// Field describes one field of a JSON body: its type, its constraints and its OpenAPI documentation.
type Field struct {
	Name     string
	Kind     kind
	Required bool
	Nullable bool           // accept null as if the field were absent
	Trim     bool           // strip whitespace around a string; a required string must then be non-empty
	MaxChars int            // maximum characters of a string; 0 for no limit
	MaxBytes int            // maximum bytes of a string, or of all names and values of KindTexts; 0 for no limit
	Words    []string       // allowed values of a string; nil allows any
	Pattern  *regexp.Regexp // pattern that a string must match; nil allows any
	Doc      string         // OpenAPI description; a field without one is omitted from the document
	Shape    map[string]any // additional JSON Schema keywords for the OpenAPI document

	// Min and Max are the minimum and maximum of a number, or of each number in an array. If both are 0, the
	// number is unbounded.
	Min, Max int64
	// MaxItems limits the elements of an array, or the 32-bit token IDs in a base64 string; see Schema.CheckLengths.
	// The default is 2,097,152 for KindInts, and no limit otherwise.
	MaxItems int
	// RequiredWithout names a field in whose absence this one is required.
	RequiredWithout string
	// Check is an optional validator that runs if the value satisfies all other constraints.
	Check func(Value) error
}

// hasBounds reports whether the field has a minimum and a maximum.
func (f *Field) hasBounds() bool { return f.Min != 0 || f.Max != 0 }

// Closed is a Schema entry that rejects all unlisted fields. Use it where an ignored typo could destroy data.
var Closed = Field{Name: "*"}

// Misspelled returns a schema entry that rejects the unlisted fields whose names match a pattern, with a hint. It is
// for bodies that must ignore unknown fields, as LMCache does, but where ignoring a near miss would do harm.
func Misspelled(names *regexp.Regexp, hint string) Field {
	return Field{Name: misspelledEntry, Pattern: names, Check: func(Value) error { return errors.New(hint) }}
}

// misspelledEntry is the Field.Name of the schema entries that Misspelled returns.
const misspelledEntry = "*misspelled"

// Schema lists the fields of a JSON object, in the order in which their errors are reported. Unlisted fields are
// ignored, unless the schema contains Closed or a Misspelled entry.
type Schema []Field

// Values holds the converted fields of a body by name. Indexing an absent field yields the zero Value.
type Values map[string]Value

// Value is the converted value of one field. The field's Kind determines which member is set.
type Value struct {
	Present bool // false if the field is absent, or is Nullable and null
	Null    bool // true if the field is Nullable and null
	Boolean bool
	Str     string
	Ints    []int64
	// Large holds the exact values of the integers that overflow int64, by index in Ints. At those indexes, Ints
	// has the result of Reduce.
	Large map[int]*big.Int
	Pair  [2]string
	Texts map[string]string
	Float float64
	// Raw is the value's JSON text. Ownership: Raw is a slice of the request body.
	Raw []byte
}

// OverflowsInt64 reports whether any of the value's integers is too large for an int64.
func (v Value) OverflowsInt64() bool { return len(v.Large) > 0 }

// Int returns the value of a KindInt field, or 0 if the field is absent.
func (v Value) Int() int64 {
	if len(v.Ints) == 0 {
		return 0
	}
	return v.Ints[0]
}

// Parse validates a body and returns its fields. An empty body is valid if no field is required. The error is
// Faults, an *UnparsableBodyError, or that of CheckLengths.
func (sc Schema) Parse(body []byte) (Values, error) {
	if len(body) == 0 && !sc.Required() {
		return nil, nil
	}
	if err := sc.CheckLengths(body); err != nil {
		return nil, err
	}
	if found, ok := sc.scanPrompt(body); ok {
		return sc.validate(found, bytes.Trim(body, jsonWhitespace))
	}
	return sc.parseDocument(body)
}

// scanPrompt does the work of Document and Find in one pass, in which it also parses the schema's first array of
// integers. ok is false if the schema has none, or ScanObject does not accept the body.
func (sc Schema) scanPrompt(body []byte) (found []Value, ok bool) {
	prompt := slices.IndexFunc(sc, func(f Field) bool { return f.Kind == KindInts })
	if prompt < 0 {
		return nil, false
	}
	raw := make([][]byte, len(sc))
	ints, ok := ScanObject(body, sc.Names(), prompt, raw, make([]int64, 0, maxInts(body)))
	if !ok {
		return nil, false
	}
	found = make([]Value, len(sc))
	for i := range found {
		found[i].Raw = bytes.TrimRight(raw[i], jsonWhitespace)
	}
	found[prompt].Ints = ints
	return found, true
}

// parseDocument is the general path of Parse, which explains any syntax error.
func (sc Schema) parseDocument(body []byte) (Values, error) {
	object, err := Document(body)
	if err != nil {
		return nil, err
	}
	return sc.validate(sc.Find(object), object)
}

// validate converts and checks the fields that were found in a body's object.
func (sc Schema) validate(found []Value, object []byte) (Values, error) {
	var faults Faults
	sc.Read(found, object, bodyLoc, &faults)
	if slices.ContainsFunc(sc, func(f Field) bool { return f.Name == Closed.Name }) {
		sc.rejectUnknown(object, &faults)
	}
	for i := range sc {
		if sc[i].Name == misspelledEntry {
			sc.rejectMisspelled(&sc[i], object, &faults)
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

// rejectUnknown adds a fault for each field of object that the schema does not list.
func (sc Schema) rejectUnknown(object []byte, faults *Faults) {
	message := ""
	eachField(object, func(rawName, value []byte) {
		if sc.fieldIndex(rawName) >= 0 {
			return
		}
		if message == "" {
			documented := slices.DeleteFunc(slices.Clone(sc), func(f Field) bool { return f.Doc == "" })
			message = "Extra inputs are not permitted: remove this field, or use one of " +
				strings.Join(documented.Names(), ", ")
		}
		faults.Add(Fault{Type: "extra_forbidden", Loc: []any{"body", decodeString(rawName)}, Msg: message,
			Input: value})
	})
}

// rejectMisspelled adds a fault for each unlisted field that matches an entry from Misspelled and is not null.
func (sc Schema) rejectMisspelled(entry *Field, object []byte, faults *Faults) {
	eachField(object, func(rawName, value []byte) {
		name := decodeString(rawName)
		if sc.fieldIndex(rawName) < 0 && value[0] != 'n' && entry.Pattern.MatchString(name) {
			faults.Add(Fault{Type: "extra_forbidden", Loc: []any{"body", name},
				Msg: "Extra inputs are not permitted: " + entry.Check(Value{}).Error(), Input: value})
		}
	})
}

// Document checks that body is a valid JSON object, and returns the object without surrounding whitespace. The
// error is Faults or an *UnparsableBodyError.
func Document(body []byte) ([]byte, error) {
	if len(body) == 0 {
		return nil, NoBody
	}
	value, err := validateJSON(body)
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
	return slices.ContainsFunc(sc, func(f Field) bool { return f.Required || f.RequiredWithout != "" })
}

// Names returns the field names in schema order, for ScanObject and ScanFields.
func (sc Schema) Names() []string {
	names := make([]string, len(sc))
	for i := range sc {
		names[i] = sc[i].Name
	}
	return names
}

// Find locates the schema's fields in a valid JSON object. The result has one Value per field, with only Raw set;
// Raw is nil for an absent field. If a name is repeated, the last value wins.
//
// To validate nested objects, split the body with Document and EachElement, and call Find and Read for each object.
func (sc Schema) Find(object []byte) []Value {
	found := make([]Value, len(sc))
	eachField(object, func(rawName, value []byte) {
		if i := sc.fieldIndex(rawName); i >= 0 {
			found[i].Raw = value
		}
	})
	return found
}

// Read converts the values that Find returned for object, in place, and adds any errors to faults. loc is the error
// location of the object.
func (sc Schema) Read(found []Value, object []byte, loc []any, faults *Faults) {
	has := func(i int) bool { return found[i].Raw != nil }
	for i := range sc {
		f := &sc[i]
		v := &found[i]
		isAlternative := func(other Field) bool { return other.Name == f.RequiredWithout }
		switch {
		case v.Raw == nil && (f.Required || f.RequiredWithout != "" && !has(slices.IndexFunc(sc, isAlternative))):
			faults.Add(Fault{Type: "missing", Loc: append(loc[:len(loc):len(loc)], f.Name),
				Msg: "Field required", Input: object})
		case v.Raw == nil:
		case v.Raw[0] == 'n' && f.Nullable:
			*v = Value{Null: true}
		default:
			*v = f.read(v.Raw, v.Ints, loc, faults)
		}
	}
}

// fieldIndex returns the index of the field with the given quoted JSON name, or -1.
func (sc Schema) fieldIndex(rawName []byte) int {
	name := rawName[1 : len(rawName)-1]
	if bytes.IndexByte(name, '\\') >= 0 {
		name = []byte(decodeString(rawName))
	}
	for i := range sc {
		if sc[i].Name == string(name) {
			return i
		}
	}
	return -1
}
