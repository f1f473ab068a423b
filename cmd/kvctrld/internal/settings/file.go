package settings

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"regexp"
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
	if path, _ := flags.GetString("config"); path != "" {
		for _, earlier := range *sc.configPaths {
			if earlier != "" && values.Unquote(earlier) != values.Unquote(path) {
				s.warnf("--config is given more than once: only %s is read, and %s is ignored", path, earlier)
			}
		}
		return path, "--config"
	} else if flags.Changed("config") {
		s.warnf("--config is empty and names no config file")
	}
	for _, name := range sc.configFileVariables {
		value, isSet := s.environ[name]
		if path := values.Unquote(value); path != "" {
			return path, name
		}
		if isSet {
			s.warnf("environment %s is empty and names no config file", name)
		}
	}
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

	// A lookalike space usually causes an error that does not explain it. Otherwise, it has become part of a value.
	report := s.warnf
	if len(s.errs) > errorsBefore {
		report = s.errorf
	}
	if line, name := findLookalikeSpace(content); line > 0 {
		report("%s:%d: the line has %s; replace it with an ordinary space", path, line, name)
	}
}

// loadYAML loads the settings in the first YAML document of content.
func (sc Command) loadYAML(s *loadState, content []byte, path, source string) {
	var byKey map[string]any
	var document yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	switch err := decoder.Decode(&document); {
	case err == io.EOF:
	case err != nil: // yamlfile recognizes the usual causes, such as a tab or another encoding.
		s.errorf("%s %q: %w", source, path, cmp.Or(yamlfile.ReadFirst(content, func(yamlfile.Value) {}), err))
		return
	default:
		if err := document.Decode(&byKey); err != nil {
			s.errorf("%s %q: %w", source, path, err)
			return
		}
	}
	if len(byKey) == 0 {
		s.warnf("the config file %s has no settings", path)
	}
	for next := new(yaml.Node); decoder.Decode(next) == nil; {
		if next.Content[0].Tag != "!!null" {
			s.warnf("%s:%d: only the first YAML document is read; remove the ---", path, next.Line)
			break
		}
	}

	lineOfKey, isFolded := map[string]int{}, map[string]bool{}
	for _, mapping := range document.Content {
		for i := 0; i < len(mapping.Content); i += 2 {
			lineOfKey[mapping.Content[i].Value] = mapping.Content[i].Line
			if i+1 < len(mapping.Content) {
				isFolded[mapping.Content[i].Value] = mapping.Content[i+1].Style&yaml.FoldedStyle != 0
			}
		}
	}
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

// lookalikeSpace matches a line up to a character that looks like a space, or like nothing, but that YAML treats as
// text. Such characters come from web pages and word processors. They are harmless in comments.
var lookalikeSpace = regexp.MustCompile(
	`(?m)^[^#\n]*?([\x{a0}\x{2000}-\x{200b}\x{202f}\x{205f}\x{2060}\x{3000}])`)

// findLookalikeSpace returns the line number and the name of the first lookalike space in a file, or 0.
func findLookalikeSpace(content []byte) (line int, name string) {
	text, _ := io.ReadAll(values.NewUTF8Reader(bytes.NewReader(content)))
	match := lookalikeSpace.FindSubmatchIndex(text)
	if match == nil {
		return 0, ""
	}
	character := bytes.Runes(text[match[2]:match[3]])[0]
	switch character {
	case '\u00a0', '\u2007', '\u202f':
		name = "a no-break space"
	case '\u200b', '\u2060':
		name = "a zero-width space"
	default:
		name = "a typographic space"
	}
	return 1 + bytes.Count(text[:match[0]], []byte("\n")), fmt.Sprintf("%s (%U)", name, character)
}
