// Package yamlfile reads handwritten YAML files, with errors that name the line and the cause, and that suggest a
// correction for an unknown key. Files may be in UTF-16 or start with a byte-order mark, as on Windows.
//
// Callers: packages with a file of their own. The settings of kvctrld and cluster.yaml are read in cmd, which uses this
// package only to explain errors.
package yamlfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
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

// Read parses a file and calls read with its root value. It returns all errors that read has reported.
func Read(b []byte, read func(Value)) error {
	rest, err := first(b, read)
	if err != nil {
		return err
	}
	for { // an empty document may follow
		var next yaml.Node
		err := rest.Decode(&next)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return syntax(b, err)
		}
		if len(next.Content) > 0 && next.Content[0].Tag != "!!null" {
			return fmt.Errorf("line %d: found a second YAML document, want only one", next.Line)
		}
	}
}

// ReadFirst is Read for files of which released versions ignored all documents but the first.
func ReadFirst(b []byte, read func(Value)) error {
	_, err := first(b, read)
	return err
}

// CheckSyntax explains why the YAML library cannot parse the first document, such as a tab or another encoding. It
// returns nil if the library can.
func CheckSyntax(b []byte) error { return ReadFirst(b, func(Value) {}) }

// first reads the first document, and returns what has the others.
func first(b []byte, read func(Value)) (rest *yaml.Decoder, err error) {
	b, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), b)
	if err != nil {
		return nil, err
	}
	if i := notText(b); i >= 0 {
		return nil, fmt.Errorf("line %d: not UTF-8: save the file with that encoding", lineAt(b, i))
	}
	var root yaml.Node
	rest = yaml.NewDecoder(bytes.NewReader(b))
	switch err := rest.Decode(&root); {
	case errors.Is(err, io.EOF):
		return nil, errors.New("the file is empty")
	case err != nil:
		return nil, syntax(b, err)
	}
	f := &file{}
	all := f.value("the file", root.Content[0])
	if all.Empty() {
		return nil, errors.New("the file is empty")
	}
	if visits := maxValues; !bounded(all.node, maxDepth, &visits) {
		return nil, errors.New("too many aliases or nested values")
	}
	read(all)
	if f.more > 0 {
		f.faults = append(f.faults, fmt.Errorf("and %d more errors", f.more))
	}
	return rest, WithLookalikeSpace(b, errors.Join(f.faults...))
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

// notText returns where b stops to be UTF-8, or -1. UTF-16 without a mark has zeros.
func notText(b []byte) int {
	for i := 0; i < len(b); {
		r, size := utf8.DecodeRune(b[i:])
		if r == 0 || r == utf8.RuneError && size == 1 {
			return i
		}
		i += size
	}
	return -1
}

// lineAt returns the number of the line that contains a byte offset.
func lineAt(b []byte, offset int) int { return 1 + bytes.Count(b[:offset], []byte("\n")) }

// tabbed matches a line that is indented with a tab.
var tabbed = regexp.MustCompile(`(?m)^ *\t+[ \t]*[^\s#]`)

// syntax shortens the YAML library's syntax error for users.
func syntax(b []byte, err error) error {
	if at := tabbed.FindIndex(b); at != nil {
		return fmt.Errorf("line %d: indented with a tab, want spaces", lineAt(b, at[0]))
	}
	if line, character := firstLookalikeSpace(b); line > 0 {
		return fmt.Errorf("line %d: %s, want an ordinary space", line, spaceName(character))
	}
	text := strings.TrimPrefix(err.Error(), "yaml: ")
	// The library leaves out the first line's number.
	if strings.HasPrefix(text, "found ") || strings.HasPrefix(text, "did not find ") {
		text = "line 1: " + text
	}
	return errors.New(text)
}
