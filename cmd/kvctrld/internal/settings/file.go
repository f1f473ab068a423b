package settings

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/smallfile"
)

// This file reads the config file of a server command.

// configFlag is the pflag.Value of --config. It records every occurrence, and the last one counts.
type configFlag []string

func (f *configFlag) Set(path string) error {
	*f = append(*f, path)
	return nil
}

func (f *configFlag) String() string {
	if len(*f) == 0 {
		return ""
	}
	return (*f)[len(*f)-1]
}

func (f *configFlag) Type() string { return "string" }

// configFile returns the path of the config file, and the flag or variable that names it. The path is empty if there
// is no config file.
func (sc Command) configFile(s *loadState, flags *pflag.FlagSet) (path, source string) {
	blank := ""
	if path, _ := flags.GetString("config"); path != "" {
		for _, earlier := range *sc.configPaths {
			if earlier != "" && values.Unquote(earlier) != values.Unquote(path) {
				s.warnf("--config is given more than once: only %s is read, and %s is ignored", path, earlier)
			}
		}
		return path, "--config"
	} else if flags.Changed("config") {
		s.warnf("--config is empty and names no config file")
		blank = "--config"
	}
	for _, name := range sc.configFileVariables {
		value, isSet := s.environ[name]
		if path := values.Unquote(value); path != "" {
			return path, name
		}
		if isSet {
			s.warnf("environment %s is empty and names no config file", name)
			blank = "environment " + name
		}
	}
	s.blankConfig = blank
	return "", ""
}

// loadFile loads the settings in a YAML file. source is the flag or variable that names the file.
func (sc Command) loadFile(s *loadState, path, source string) {
	content, err := smallfile.Read(path, smallfile.ConfigMiB)
	if err != nil {
		s.errorf("%s %q: %w", source, path, err)
		return
	}
	errorsBefore := len(s.errs)
	sc.loadYAML(s, content, path, source)

	report := s.warnf
	if len(s.errs) > errorsBefore {
		report = s.errorf
	}
	if line, message := yamlfile.FindLookalikeSpace(content); line > 0 {
		report("%s:%d: %s", path, line, message)
	}
}

// loadYAML loads the settings in content, which must be one YAML document.
func (sc Command) loadYAML(s *loadState, content []byte, path, source string) {
	var byKey map[string]any
	var document yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	switch err := decoder.Decode(&document); {
	case err == io.EOF: // The file has no document.
	case err != nil: // yamlfile recognizes the usual causes, such as a tab or another encoding.
		s.errorf("%s %q: %w", source, path, cmp.Or(yamlfile.CheckSyntax(content), err))
		return
	default:
		if err := document.Decode(&byKey); err != nil {
			s.errorf("%s %q: %w", source, path, err)
			return
		}
	}
	if byKey == nil { // A failed template or copy leaves such a file, and the defaults have no authentication.
		s.errorf("the config file %s has no settings: add them, or remove %s to run with the defaults", path, source)
	}
	for next := new(yaml.Node); decoder.Decode(next) == nil; {
		if next.Content[0].Tag != "!!null" {
			s.errorf("%s:%d: the file has a second YAML document, which would be ignored; remove the ---",
				path, next.Line)
			break
		}
	}

	lineOfKey, isFolded := describeKeys(&document)
	for _, key := range sortedKeys(byKey) {
		line := cmp.Or(lineOfKey[key], lineOfKey["<<"]) // A merged key is reported at the merge.
		source := fmt.Sprintf("%s:%d: ", path, line)
		o := sc.FindOption(key)
		if o != nil && byKey[key] == nil {
			s.blanks[o.Name] = blankSetting{source: source, ignored: true}
			continue
		}
		if o == nil || o.kind != "[]string" {
			sc.set(s, key, []string{yamlToFlagText(byKey[key], ",")}, source)
			continue
		}
		text := yamlToFlagText(byKey[key], "\n") // A comment in one item must not extend to the next.
		if isFolded[key] && listComment.MatchString(text) {
			s.warnf("%s%s has a comment in a block that starts with >, which joins the following lines to the "+
				"comment; start the block with | instead", source, key)
		}
		sc.set(s, key, []string{text}, source)
	}
}

// describeKeys returns the line of each top-level key in a YAML document, and whether its value is a folded block,
// which starts with >.
func describeKeys(document *yaml.Node) (lineOfKey map[string]int, isFolded map[string]bool) {
	lineOfKey = map[string]int{}
	isFolded = map[string]bool{}
	for _, mapping := range document.Content {
		nodes := mapping.Content // Keys and values alternate.
		for i := 0; i < len(nodes); i += 2 {
			key := nodes[i]
			lineOfKey[key.Value] = key.Line
			if i+1 < len(nodes) {
				isFolded[key.Value] = nodes[i+1].Style&yaml.FoldedStyle != 0
			}
		}
	}
	return lineOfKey, isFolded
}

// yamlToFlagText converts a YAML value to the text that the flag would have. separator joins the items of a list.
func yamlToFlagText(value any, separator string) string {
	switch value := value.(type) {
	case []any:
		var items []string
		for _, item := range value {
			if item != nil {
				items = append(items, fmt.Sprint(item))
			}
		}
		return strings.Join(items, separator)
	case map[string]any:
		if encoded, err := json.Marshal(value); err == nil {
			return string(encoded)
		}
	}
	return fmt.Sprint(value)
}
