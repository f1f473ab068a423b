package apidoc

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"

	"github.com/santhosh-tekuri/jsonschema/v6"
)

// The URLs under which the compiler knows two variants of the document's schemas. Nothing is fetched from them.
const (
	// publishedURL holds the schemas as clients see them.
	publishedURL = "urn:openapi:published"
	// closedURL holds the schemas after closeObjects, which detects undocumented fields.
	closedURL = "urn:openapi:closed"
)

// loadSchemas prepares the validation of bodies. It returns an error if the schema of a component, a parameter, a
// request body or a response is not valid JSON Schema.
func (d *Document) loadSchemas() error {
	// All schemas go into the $defs of one JSON Schema document. Compiling them one by one takes seconds.
	definitions := map[string]any{}
	maps.Copy(definitions, d.Components.Schemas)
	for _, schema := range d.inlineSchemas() {
		if schema != nil {
			definitions[definitionName(schema)] = schema
		}
	}
	text, err := json.Marshal(map[string]any{"$defs": definitions})
	if err != nil {
		return err
	}
	text = bytes.ReplaceAll(text, []byte(`"#/components/schemas/`), []byte(`"#/$defs/`))

	d.schemas = jsonschema.NewCompiler()
	d.schemas.DefaultDraft(jsonschema.Draft2020) // the dialect of OpenAPI 3.1
	d.schemas.AssertFormat()
	for _, variant := range []string{publishedURL, closedURL} {
		root, err := jsonschema.UnmarshalJSON(bytes.NewReader(text))
		if err != nil {
			return err
		}
		if variant == closedURL {
			closeObjects(root)
		}
		if err := d.schemas.AddResource(variant, root); err != nil {
			return err
		}
	}
	_, err = d.schemas.Compile(publishedURL)
	return err
}

// inlineSchemas returns the schemas of all parameters, request bodies and responses. A body without a schema yields
// nil.
func (d *Document) inlineSchemas() (schemas []any) {
	for _, name := range d.Operations() {
		op := d.Operation(name)
		for _, parameter := range op.Parameters {
			if parameter.Schema != nil {
				schemas = append(schemas, parameter.Schema)
			}
		}
		for _, content := range op.RequestBody.Content {
			schemas = append(schemas, content.Schema)
		}
		for _, response := range op.Responses {
			for _, content := range response.Content {
				schemas = append(schemas, content.Schema)
			}
		}
	}
	return schemas
}

// definitionName returns the key of an inline schema in $defs. Equal schemas have the same key.
func definitionName(schema any) string {
	text, _ := json.Marshal(schema) // The schema was decoded from JSON, so encoding cannot fail.
	return fmt.Sprintf("inline-%x", sha256.Sum256(text))
}

// validate checks a JSON body against both variants of one of the document's inline schemas.
func (d *Document) validate(body []byte, schema any) error {
	value, err := jsonschema.UnmarshalJSON(bytes.NewReader(body))
	if err != nil || schema == nil {
		return err
	}
	for _, variant := range []string{publishedURL, closedURL} {
		compiled, err := d.schemas.Compile(variant + "#/$defs/" + definitionName(schema))
		if err != nil {
			return err
		}
		if err := compiled.Validate(value); err != nil {
			return err
		}
	}
	return nil
}

// closeObjects forbids additional properties in every schema below node that lists its properties and has no rule
// for others. The published schemas stay open, so that a later release can add fields.
func closeObjects(node any) {
	switch node := node.(type) {
	case []any:
		for _, child := range node {
			closeObjects(child)
		}
	case map[string]any:
		for _, child := range node {
			closeObjects(child)
		}
		if node["properties"] != nil && node["additionalProperties"] == nil {
			node["additionalProperties"] = false
		}
	}
}
