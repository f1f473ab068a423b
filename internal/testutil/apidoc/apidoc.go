// Package apidoc checks a server against its OpenAPI document, for tests.
package apidoc

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
)

// Document is an OpenAPI document.
type Document struct {
	Tags       []struct{ Name, Description string }
	Paths      map[string]map[string]*Operation
	Components struct{ Schemas map[string]any }
}

// Operation is one method of a path.
type Operation struct {
	ID          string `json:"operationId"`
	Description string
	Tags        []string
	Parameters  []struct {
		Name, In string
		Schema   map[string]any
	}
	RequestBody struct{ Content map[string]Content }
	Responses   map[string]struct{ Content map[string]Content }
	Security    []map[string]any
}

// Content is a body of one type.
type Content struct{ Schema any }

// Read reads a document, and checks that nothing in it is missing or superfluous.
func Read(t testing.TB, text []byte) *Document {
	t.Helper()
	d := &Document{}
	if err := json.Unmarshal(text, d); err != nil || len(d.Paths) == 0 {
		t.Fatalf("no document: %v: %.200s", err, text)
	}
	const ref = `"#/components/schemas/`
	for _, part := range strings.Split(string(text), ref)[1:] {
		if name, _, _ := strings.Cut(part, `"`); d.Components.Schemas[name] == nil {
			t.Errorf("no schema %q", name)
		}
	}
	for name := range d.Components.Schemas {
		if !strings.Contains(string(text), ref+name+`"`) {
			t.Errorf("schema %q is not used", name)
		}
	}
	ids, declared := map[string]bool{}, map[string]bool{}
	for _, tag := range d.Tags {
		declared[tag.Name] = tag.Description != ""
	}
	for path, ops := range d.Paths {
		for method, op := range ops {
			if ids[op.ID] {
				t.Errorf("%s %s: operationId %q exists twice", method, path, op.ID)
			}
			ids[op.ID] = true
			if len(op.Tags) != 1 || !declared[op.Tags[0]] {
				t.Errorf("%s %s: got tags %q, want one tag that the document describes", method, path, op.Tags)
			}
			for _, p := range op.Parameters {
				if p.Schema == nil {
					t.Errorf("%s %s: parameter %q is not described", method, path, p.Name)
				}
			}
		}
	}
	return d
}

// Operations returns what is documented, as "GET /path".
func (d *Document) Operations() []string {
	var all []string
	for path, ops := range d.Paths {
		for method := range ops {
			all = append(all, strings.ToUpper(method)+" "+path)
		}
	}
	slices.Sort(all)
	return all
}

// Operation returns one of Operations, or nil for any other.
func (d *Document) Operation(each string) *Operation {
	method, path, _ := strings.Cut(each, " ")
	return d.Paths[path][strings.ToLower(method)]
}

// Answer checks an answer to a documented operation, and says what is wrong with it.
func (d *Document) Answer(method, path string, status int, contentType string, body []byte) error {
	op := d.Paths[path][strings.ToLower(method)]
	if op == nil {
		return fmt.Errorf("%s %s is not documented", method, path)
	}
	described, ok := op.Responses[fmt.Sprint(status)]
	if !ok {
		return fmt.Errorf("status %d is not documented", status)
	}
	typ, _, _ := strings.Cut(contentType, ";")
	if len(described.Content) == 0 && len(body) == 0 {
		return nil
	}
	content, ok := described.Content[typ]
	if !ok {
		return fmt.Errorf("status %d: content type %q is not documented", status, contentType)
	}
	if typ != "application/json" {
		return nil
	}
	var v any
	if err := json.Unmarshal(body, &v); err != nil {
		return err
	}
	return d.valid(content.Schema, v)
}

// valid knows the keywords that the schemas of answers have.
func (d *Document) valid(schema, v any) error {
	s, ok := schema.(map[string]any)
	if !ok { // true
		return nil
	}
	if ref, ok := s["$ref"].(string); ok {
		return d.valid(d.Components.Schemas[ref[strings.LastIndex(ref, "/")+1:]], v)
	}
	if some, ok := s["oneOf"].([]any); ok {
		var err error
		for _, one := range some {
			if err = d.valid(one, v); err == nil {
				return nil
			}
		}
		return err
	}
	if !hasType(s["type"], v) {
		return fmt.Errorf("%.100v is not of type %v", v, s["type"])
	}
	if enum, ok := s["enum"].([]any); ok && !slices.Contains(enum, v) {
		return fmt.Errorf("%v is none of %v", v, enum)
	}
	switch v := v.(type) {
	case []any:
		for i, item := range v {
			if err := d.valid(s["items"], item); err != nil {
				return fmt.Errorf("%d: %w", i, err)
			}
		}
	case map[string]any:
		required, _ := s["required"].([]any)
		for _, name := range required {
			if _, ok := v[name.(string)]; !ok {
				return fmt.Errorf("no %s in %v", name, slices.Sorted(maps.Keys(v)))
			}
		}
		known, _ := s["properties"].(map[string]any)
		for name, field := range v {
			schema, ok := known[name]
			if !ok {
				schema = s["additionalProperties"]
			}
			if known != nil && schema == nil {
				return fmt.Errorf("%s is not documented", name)
			}
			if err := d.valid(schema, field); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
	}
	return nil
}

func hasType(want, v any) bool {
	if many, ok := want.([]any); ok {
		return slices.ContainsFunc(many, func(one any) bool { return hasType(one, v) })
	}
	var is bool
	switch want {
	case nil:
		return true
	case "null":
		return v == nil
	case "string":
		_, is = v.(string)
	case "boolean":
		_, is = v.(bool)
	case "number":
		_, is = v.(float64)
	case "integer":
		f, number := v.(float64)
		is = number && f == float64(int64(f))
	case "array":
		_, is = v.([]any)
	case "object":
		_, is = v.(map[string]any)
	}
	return is
}
