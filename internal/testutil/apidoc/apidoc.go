// Package apidoc checks a server against its OpenAPI document, for tests.
package apidoc

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/santhosh-tekuri/jsonschema/v6"
)

// Document is a parsed OpenAPI document. Create one with Read.
//
// Concurrency: only one goroutine may call Answer at a time.
type Document struct {
	Tags       []struct{ Name, Description string }
	Paths      map[string]map[string]*Operation
	Components struct{ Schemas map[string]any }

	schemas *jsonschema.Compiler // compiles and caches the schemas at publishedURL and closedURL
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

// Read parses a document, and fails the test if a schema is invalid, missing or unused, or if an operation lacks a
// unique ID, a tag or the schema of a parameter.
func Read(t testing.TB, text []byte) *Document {
	t.Helper()
	d := &Document{}
	if err := json.Unmarshal(text, d); err != nil || len(d.Paths) == 0 {
		t.Fatalf("no document: %v: %.200s", err, text)
	}
	if err := d.loadSchemas(); err != nil {
		t.Fatalf("invalid schema in the OpenAPI document: %v", err)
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
	ids := map[string]bool{}
	declared := map[string]bool{}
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

// Operations returns all documented operations in the form "GET /path", sorted.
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

// Operation returns the operation with a name from Operations, or nil if there is none.
func (d *Document) Operation(each string) *Operation {
	method, path, _ := strings.Cut(each, " ")
	return d.Paths[path][strings.ToLower(method)]
}

// Response validates a response to a documented operation. The status and the content type must be documented, a JSON
// body must satisfy its schema, and every field of the body must be documented.
func (d *Document) Response(method, path string, status int, contentType string, body []byte) error {
	op := d.Paths[path][strings.ToLower(method)]
	if op == nil {
		return fmt.Errorf("%s %s is not documented", method, path)
	}
	response, ok := op.Responses[strconv.Itoa(status)]
	if !ok {
		return fmt.Errorf("status %d is not documented", status)
	}
	if len(response.Content) == 0 && len(body) == 0 {
		return nil
	}
	mediaType, _, _ := strings.Cut(contentType, ";")
	content, ok := response.Content[mediaType]
	if !ok {
		return fmt.Errorf("status %d: content type %q is not documented", status, contentType)
	}
	if mediaType != "application/json" {
		return nil
	}
	return d.validate(body, content.Schema)
}
