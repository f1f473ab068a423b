package apidoc

import (
	"encoding/json"
	"strings"
	"testing"
)

const testDocument = `{
	"tags": [{"name": "Items", "description": "Items."}],
	"paths": {"/items/{id}": {"get": {"operationId": "get_item", "tags": ["Items"], "responses": {"200": {
		"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Item"}}}}}}}},
	"components": {"schemas": {"Item": {"type": "object", "required": ["count"], "properties": {
		"count": {"type": "integer", "minimum": 0},
		"hash": {"type": "string", "pattern": "^[0-9a-f]+$"},
		"owner": {"oneOf": [{"properties": {"server": {}}}, {"properties": {"pool": {}}, "required": ["pool"]}]},
		"tags": {"type": "object", "additionalProperties": {"type": "string"}}}}}}
}`

func TestAnswer_EnforcesSchemaAndRejectsUndocumentedFields(t *testing.T) {
	doc := Read(t, []byte(testDocument))
	for _, c := range []struct {
		name, body string
		valid      bool
	}{
		{name: "valid", body: `{"count":1,"hash":"0a","owner":{"server":"a"},"tags":{"lora":"x"}}`, valid: true},
		{name: "missing field", body: `{}`},
		{name: "wrong type", body: `{"count":1.5}`},
		{name: "below minimum", body: `{"count":-1}`},
		{name: "pattern mismatch", body: `{"count":1,"hash":"xy"}`},
		{name: "ambiguous oneOf", body: `{"count":1,"owner":{"pool":"p"}}`},
		{name: "undocumented field", body: `{"count":1,"extra":1}`},
		{name: "undocumented nested field", body: `{"count":1,"owner":{"server":"a","extra":1}}`},
	} {
		err := doc.Response("GET", "/items/{id}", 200, "application/json", []byte(c.body))
		if (err == nil) != c.valid {
			t.Errorf("%s: got error %v, want valid=%t", c.name, err, c.valid)
		}
	}
}

func TestLoadSchemas_RejectsInvalidSchema(t *testing.T) {
	text := []byte(strings.Replace(testDocument, `"minimum": 0`, `"minimum": "zero"`, 1))
	var doc Document
	if err := json.Unmarshal(text, &doc); err != nil {
		t.Fatal(err)
	}
	if err := doc.loadSchemas(); err == nil {
		t.Error("got no error, want one for a minimum that is not a number")
	}
}
