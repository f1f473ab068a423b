// Package yamlfile reads handwritten YAML files, with errors that name the line and the cause, and that suggest a
// correction for an unknown key.
package yamlfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"

	"go.yaml.in/yaml/v3"
)

const (
	maxFaults = 10      // limit of reported errors; more suggest the wrong kind of file
	maxValues = 5 << 20 // limit of values in a file, with aliases expanded
	maxDepth  = 50
)

// file collects the errors found in a file.
type file struct {
	faults []error
	more   int
}

func (f *file) fault(line int, text string) {
	if len(f.faults) == maxFaults {
		f.more++
		return
	}
	f.faults = append(f.faults, fmt.Errorf("line %d: %s", line, text))
}

func (f *file) value(name string, n *yaml.Node) Value {
	line := n.Line
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	return Value{Name: name, Line: line, node: n, file: f}
}

// Parse returns the root of a file's only document. For a file without a document, it returns nil.
func Parse(b []byte) (root *yaml.Node, err error) {
	decoder := yaml.NewDecoder(bytes.NewReader(b))
	for {
		var document yaml.Node
		switch err := decoder.Decode(&document); {
		case errors.Is(err, io.EOF):
			return root, nil
		case err != nil:
			return nil, syntaxError(err)
		case root == nil:
			root = document.Content[0]
		case document.Content[0].Tag != "!!null": // An empty document may follow.
			return nil, fmt.Errorf("line %d: found a second YAML document, want only one", document.Line)
		}
	}
}

// Read parses a file and calls read with its root value. It returns all errors that read has reported.
func Read(b []byte, read func(Value)) error {
	root, err := Parse(b)
	if err != nil {
		return err
	}
	f := &file{}
	if root == nil || f.value("", root).Empty() {
		return errors.New("the file is empty")
	}
	if visits := maxValues; !bounded(root, maxDepth, &visits) {
		return errors.New("too many aliases or nested values")
	}
	read(f.value("the file", root))
	if f.more > 0 {
		f.faults = append(f.faults, fmt.Errorf("and %d more errors", f.more))
	}
	return errors.Join(f.faults...)
}

// bounded reports whether a value has a limited size once its aliases are expanded.
func bounded(n *yaml.Node, depth int, visits *int) bool {
	*visits--
	if depth == 0 || *visits < 0 {
		return false
	}
	if n.Kind == yaml.AliasNode {
		return bounded(n.Alias, depth-1, visits)
	}
	for _, inner := range n.Content {
		if !bounded(inner, depth-1, visits) {
			return false
		}
	}
	return true
}

// syntaxError adds the usual causes to an error of the YAML library, since an editor shows none of them.
func syntaxError(err error) error {
	text := strings.TrimPrefix(err.Error(), "yaml: ")
	// The library leaves out the first line's number.
	if strings.HasPrefix(text, "found ") || strings.HasPrefix(text, "did not find ") {
		text = "line 1: " + text
	}
	return fmt.Errorf("%s; want YAML in UTF-8, without tabs or no-break spaces", text)
}
