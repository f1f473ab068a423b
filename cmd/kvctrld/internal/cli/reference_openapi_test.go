package cli

import (
	"bytes"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// This file writes the repository's copies of the OpenAPI documents.

type documentNode = map[string]any

// formatDocument returns an equivalent OpenAPI document that is short enough to read. A replica repeats the same
// headers, errors and parameters in every operation, whereas the copy lists them once, as components. It also does not
// change with the version number.
func formatDocument(served []byte) string {
	var document documentNode
	decoder := json.NewDecoder(bytes.NewReader(served))
	decoder.UseNumber()
	must(decoder.Decode(&document))
	document["info"].(documentNode)["version"] = "main"

	components, paths := document["components"].(documentNode), document["paths"].(documentNode)
	// The first parameter with a name becomes the component, so an ordinary read goes first.
	for _, parameter := range paths["/events"].(documentNode)["get"].(documentNode)["parameters"].([]any) {
		if name := parameter.(documentNode)["name"].(string); slices.Contains(commonReadParameters, name) {
			componentFor(components, "parameters", name, parameter)
		}
	}
	for _, path := range slices.Sorted(maps.Keys(paths)) {
		operations := paths[path].(documentNode)
		for _, method := range slices.Sorted(maps.Keys(operations)) {
			shareComponents(components, operations[method].(documentNode))
		}
	}
	return indentObjects(encodeJSON(document), "") + "\n"
}

// shareComponents replaces an operation's parameters, headers and error responses by references.
func shareComponents(components, operation documentNode) {
	parameters, _ := operation["parameters"].([]any)
	for i, parameter := range parameters {
		parameters[i] = componentFor(components, "parameters", parameter.(documentNode)["name"].(string), parameter)
	}
	responses := operation["responses"].(documentNode)
	for _, status := range slices.Sorted(maps.Keys(responses)) {
		headers, _ := responses[status].(documentNode)["headers"].(documentNode)
		for name, header := range headers {
			headers[name] = componentFor(components, "headers", name, header)
		}
		if status >= "400" {
			responses[status] = componentFor(components, "responses", status, responses[status])
		}
	}
}

// componentFor adds a value to the components, and returns a reference to it. If its name is taken by a different
// value, it returns the value itself.
func componentFor(components documentNode, kind, name string, value any) any {
	if components[kind] == nil {
		components[kind] = documentNode{}
	}
	named := components[kind].(documentNode)
	if other, isTaken := named[name]; isTaken && !reflect.DeepEqual(other, value) {
		return value
	}
	named[name] = value
	return documentNode{"$ref": "#/components/" + kind + "/" + name}
}

// indentObjects puts each field of an object on its own line, unless the object is short.
func indentObjects(value json.RawMessage, indent string) string {
	const maxLine = 400
	value = bytes.TrimSpace(value)
	if value[0] != '{' || len(value) <= maxLine {
		return string(value)
	}
	var lines []string
	for _, field := range mustDecode[jsonObject](value) {
		lines = append(lines, indent+"  "+string(encodeJSON(field.key))+": "+indentObjects(field.value, indent+"  "))
	}
	return "{\n" + strings.Join(lines, ",\n") + "\n" + indent + "}"
}
