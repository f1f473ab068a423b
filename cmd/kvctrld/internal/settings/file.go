package settings

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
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
	root, byKey, err := readYAML(path)
	if err != nil {
		s.errorf("%s %q: %w", source, path, err)
		return
	}
	if byKey == nil { // A failed template or copy leaves such a file, and the defaults have no authentication.
		s.errorf("the config file %s has no settings: add them, or remove %s to run with the defaults", path, source)
		return
	}

	lineOfKey, isFolded := describeKeys(root)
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

// readYAML returns the root of a YAML file, and its values by key. Both are nil if the file has no document.
func readYAML(path string) (root *yaml.Node, byKey map[string]any, err error) {
	content, err := textfile.Read(path, textfile.ConfigMiB)
	if err != nil {
		return nil, nil, err
	}
	root, err = yamlfile.Parse(content)
	if root != nil {
		err = root.Decode(&byKey)
	}
	return root, byKey, err
}

// describeKeys returns the line of each key in a YAML mapping, and whether its value is a folded block, which starts
// with >.
func describeKeys(mapping *yaml.Node) (lineOfKey map[string]int, isFolded map[string]bool) {
	lineOfKey = map[string]int{}
	isFolded = map[string]bool{}
	for pair := range slices.Chunk(mapping.Content, 2) {
		key, value := pair[0], pair[1]
		lineOfKey[key.Value] = key.Line
		isFolded[key.Value] = value.Style&yaml.FoldedStyle != 0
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
