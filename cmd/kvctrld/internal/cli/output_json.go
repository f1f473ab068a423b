package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file has the --json output. It is the server's response, plus any fields that the table takes from other
// requests. The response is edited as JSON text, so that fields of newer replicas and the order of keys survive.

// jsonObject is a JSON object that keeps the order of its keys.
type jsonObject []jsonField

type jsonField struct {
	key   string
	value json.RawMessage
}

// UnmarshalJSON implements json.Unmarshaler.
func (o *jsonObject) UnmarshalJSON(data []byte) error {
	decoder := json.NewDecoder(bytes.NewReader(data))
	if token, err := decoder.Token(); err != nil || token != json.Delim('{') {
		return errors.New("not a JSON object")
	}
	for decoder.More() {
		key, keyErr := decoder.Token()
		field := jsonField{key: fmt.Sprint(key)}
		if err := errors.Join(keyErr, decoder.Decode(&field.value)); err != nil {
			return err
		}
		*o = append(*o, field)
	}
	return nil
}

// MarshalJSON implements json.Marshaler.
func (o jsonObject) MarshalJSON() ([]byte, error) { return o.encode(), nil }

func (o jsonObject) encode() []byte {
	b := []byte{'{'}
	for i, field := range o {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(append(append(b, encodeJSON(field.key)...), ':'), field.value...)
	}
	return append(b, '}')
}

// index returns the position of a key, or -1.
func (o jsonObject) index(key string) int {
	return slices.IndexFunc(o, func(f jsonField) bool { return f.key == key })
}

// set replaces the value of a key, or appends the key.
func (o *jsonObject) set(key string, value any) {
	if i := o.index(key); i >= 0 {
		(*o)[i].value = encodeJSON(value)
	} else {
		*o = append(*o, jsonField{key: key, value: encodeJSON(value)})
	}
}

// fieldOf returns the value of a key as a T, or the zero T if the key is missing or has another type.
func fieldOf[T any](o jsonObject, key string) (value T) {
	if i := o.index(key); i >= 0 {
		_ = json.Unmarshal(o[i].value, &value)
	}
	return value
}

// encodeJSON encodes a value on one line. Like the replicas, it does not escape HTML.
func encodeJSON(value any) []byte {
	var b bytes.Buffer
	encoder := json.NewEncoder(&b)
	encoder.SetEscapeHTML(false)
	must(encoder.Encode(value))
	return bytes.TrimSuffix(b.Bytes(), []byte("\n"))
}

// withField returns a response body with one field added or replaced. A body that is not an object is unchanged.
func withField(response []byte, key string, value any) []byte {
	var object jsonObject
	if json.Unmarshal(response, &object) != nil {
		return response
	}
	object.set(key, value)
	return object.encode()
}

// printJSONResponse prints the --json output of a command, unless captureJSON is collecting it.
func (c *clientCommand) printJSONResponse(response []byte) error {
	if c.capturedJSON != nil {
		*c.capturedJSON = response
		return nil
	}
	return printLines(c.OutOrStdout(), string(response))
}

// captureJSON calls run, and returns the --json output that it would have printed.
func (c *clientCommand) captureJSON(run func() error) (response []byte, err error) {
	c.capturedJSON = &response
	defer func() { c.capturedJSON = nil }()
	err = run()
	return response, err
}

// addOutputFlag adds -o and --output, kubectl's spelling of --json, to a command that has --json.
func addOutputFlag(cmd *cobra.Command) {
	flags := cmd.Flags()
	if flags.Lookup("json") != nil && flags.Lookup("output") == nil && flags.ShorthandLookup("o") == nil {
		flags.VarP(outputFormat{flags}, "output", "o", "output format: table, or json (the same as --json)")
	}
}

// outputFormat implements pflag.Value for --output, by reading and setting --json.
type outputFormat struct{ flags *pflag.FlagSet }

func (outputFormat) Type() string { return "format" }

func (f outputFormat) String() string {
	if f.flags != nil && f.flags.Lookup("json").Value.String() == "true" {
		return "json"
	}
	return "table"
}

func (f outputFormat) Set(text string) error {
	format := strings.ToLower(values.Unquote(text))
	if !oneOf(format, "json", "table", "text") {
		return errors.New("want table or json")
	}
	return f.flags.Set("json", strconv.FormatBool(format == "json"))
}
