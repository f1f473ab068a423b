// Package strict rejects a request if ignoring a part of it would do harm.
//
// LMCache ignores unknown query parameters and body fields, and keeps the last value of a repeated one. kvctrl does the
// same on most routes, but a delete that ignores a misspelled "tier" destroys more than was asked for, and no write may
// ignore a scope, a dry run or a TTL.
package strict

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// CheckQuery returns rest.Faults if a query is malformed, has a parameter other than params, or gives one parameter
// different values. body is the route's schema, which helps to explain a misplaced field.
func CheckQuery(rawQuery string, params []string, body rest.Schema) error {
	query, err := url.ParseQuery(rawQuery)
	if err != nil {
		return rest.Faults{{Type: "value_error", Loc: []any{"query"}, Msg: "Value error, " + err.Error(),
			Input: rest.AppendString(nil, rawQuery)}}
	}
	var faults rest.Faults
	for _, name := range slices.Sorted(maps.Keys(query)) {
		values := query[name]
		loc := []any{"query", name}
		input := rest.AppendString(nil, values[len(values)-1])
		switch {
		case slices.Contains(params, name):
			if len(slices.Compact(values)) > 1 {
				faults.Add(repeated(loc, input))
			}
		case slices.Contains(body.Names(), name):
			faults.Add(unknown(loc, input, "this field belongs in the JSON body"))
		default:
			faults.Add(unknown(loc, input, hint(name, params)))
		}
	}
	return asError(faults)
}

// CheckBody returns rest.Faults if a JSON object gives one name different values, or has an unknown field that was
// probably meant to restrict the request. Other unknown fields are accepted, because clients that were written for
// LMCache may send them; a new route should use rest.Closed instead. A body that is not an object is left to the
// route's schema.
func CheckBody(body []byte, schema rest.Schema) error {
	fields := fieldsOf(body)
	var faults rest.Faults
	checkRepeats(fields, []any{"body"}, &faults)

	var absent []string
	for _, known := range schema {
		isGiven := slices.ContainsFunc(fields, func(f field) bool { return f.name == known.Name })
		if known.Doc != "" && !isGiven {
			absent = append(absent, known.Name)
		}
	}
	names := schema.Names()
	for _, f := range fields {
		loc := []any{"body", f.name}
		switch {
		case slices.Contains(names, f.name):
			checkRepeats(fieldsOf(f.value), loc, &faults)
		case string(f.value) == "null":
		case isRestriction(f.name) || closest(f.name, absent) != "":
			faults.Add(unknown(loc, f.value, hint(f.name, absent)))
		}
	}
	return quotingBody(faults, body)
}

// quotingBody returns the error for faults that quote a body. If the body is not valid JSON, it reports that instead.
func quotingBody(faults rest.Faults, body []byte) error {
	if len(faults) > 0 {
		if _, err := rest.Document(body); err != nil {
			return err
		}
	}
	return asError(faults)
}

// field is one name and value of a JSON object.
type field struct {
	name  string
	value json.RawMessage
}

// fieldsOf returns the fields of a JSON object in order, including repeated ones. It returns nil for other values.
func fieldsOf(object []byte) (fields []field) {
	for name, value := range rest.RawFields(object) {
		fields = append(fields, field{name, value})
	}
	return fields
}

// checkRepeats adds a fault for each field that has another value than an earlier field of the same name.
func checkRepeats(fields []field, loc []any, faults *rest.Faults) {
	first := map[string]json.RawMessage{}
	for _, f := range fields {
		if earlier, seen := first[f.name]; !seen {
			first[f.name] = f.value
		} else if !bytes.Equal(earlier, f.value) {
			faults.Add(repeated(append(slices.Clone(loc), f.name), f.value))
		}
	}
}

// restrictions are the words with which APIs hold a delete back, or select what it applies to.
var restrictions = strings.Fields(`
	dry dryrun preview simulate noop check validate confirm force keep copy retain preserve skip
	only except exclude include filter selector match pattern prefix older age before after since until max limit
	tenant salt model lora adapter tag token key hash chunk pin lease quota
	instance server node worker rank tier location backend pool storage disk source target l1 l2`)

// wordPattern matches one word of a name in snake case or camel case.
var wordPattern = regexp.MustCompile(`[A-Z]?[a-z]+[0-9]*|[A-Z]+[0-9]*`)

// isRestriction reports whether a field name contains one of the restrictions, in the singular or the plural.
func isRestriction(name string) bool {
	return slices.ContainsFunc(wordPattern.FindAllString(name, -1), func(word string) bool {
		return slices.Contains(restrictions, strings.TrimSuffix(strings.ToLower(word), "s"))
	})
}

// maxTypoBytes bounds the names that are compared with the known ones, since the cost grows with their length.
const maxTypoBytes = 64

// closest returns the known name of which name may be a misspelling, or "".
func closest(name string, known []string) string {
	if len(name) > maxTypoBytes {
		return ""
	}
	name = strings.ToLower(name)
	best, ok := suggest.Name(name, known)
	// suggest.Name allows long names more than two edits, and would take client_id for event_id.
	isCloseEnough := len(name) <= 8 || suggest.IsTypo(name, best)
	if ok && isCloseEnough {
		return best
	}
	return ""
}

// hint explains why an unknown name is rejected.
func hint(name string, known []string) string {
	if best := closest(name, known); best != "" {
		return fmt.Sprintf("did you mean %q?", best)
	}
	return "ignoring it could delete more than was intended"
}

func unknown(loc []any, input json.RawMessage, hint string) rest.Fault {
	return rest.Fault{Type: "extra_forbidden", Loc: loc, Msg: "Extra inputs are not permitted: " + hint, Input: input}
}

func repeated(loc []any, input json.RawMessage) rest.Fault {
	return rest.Fault{Type: "value_error", Loc: loc, Msg: "Value error, given more than once with different values",
		Input: input}
}

func asError(faults rest.Faults) error {
	if len(faults) == 0 {
		return nil
	}
	return faults
}
