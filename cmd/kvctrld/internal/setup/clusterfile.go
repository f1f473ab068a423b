package setup

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

// This file reads and updates cluster.yaml, which users also edit by hand.

const (
	clusterFile   = "cluster.yaml"
	clusterHeader = "# The cluster's machines, clients and settings. After an edit, run kvctrld init again.\n"
)

// readCluster reads cluster.yaml. In an empty directory, it returns a new cluster, whose only client is the operator.
func readCluster(t *tree) (c *cluster, isNew bool, err error) {
	text, err := textfile.Read(t.path(clusterFile), textfile.ConfigMiB)
	if errors.Is(err, fs.ErrNotExist) {
		entries, err := os.ReadDir(t.dir)
		if err == nil && len(entries) > 0 {
			err = inputErrorf("%s is not empty and has no %s; name a new directory", t.dir, clusterFile)
		}
		return &cluster{Clients: map[string]string{"operator": "admin"}}, true, err
	}
	if err != nil {
		return nil, false, err
	}
	if c, err = decodeCluster(bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n"))); err != nil {
		oneLine := strings.Join(strings.Fields(err.Error()), " ")
		return nil, false, inputErrorf("%s: %s", t.path(clusterFile), oneLine)
	}
	return c, false, nil
}

func decodeCluster(text []byte) (c *cluster, err error) {
	if _, err := yamlfile.Parse(text); err != nil {
		return nil, err
	}
	c = &cluster{source: text}
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	if err := decoder.Decode(c); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	c.loaded, err = encodeYAML(c)
	return c, err
}

// UnmarshalYAML accepts the forms of a replica's config file, and converts each value to the text of its flag.
func (s *settingMap) UnmarshalYAML(node *yaml.Node) (err error) {
	if node.Kind != yaml.MappingNode {
		return fmt.Errorf("line %d: want one \"SETTING: VALUE\" on each line below \"settings:\"", node.Line)
	}
	var nodes map[string]yaml.Node
	if err := node.Decode(&nodes); err != nil {
		return err
	}
	texts := map[string]string{}
	for key, value := range nodes {
		if texts[key], err = flagText(&value); err != nil {
			return fmt.Errorf("line %d: want a value or a list of values for %s", value.Line, key)
		}
	}
	*s, err = mergeSettings(texts)
	return err
}

// flagText returns a scalar as it is written, a list with commas, and a mapping as JSON.
func flagText(node *yaml.Node) (text string, err error) {
	switch node.Kind {
	case yaml.AliasNode:
		return flagText(node.Alias)
	case yaml.SequenceNode:
		var items []string
		err = node.Decode(&items)
		return strings.Join(items, ","), err
	case yaml.MappingNode:
		var object map[string]any
		if err := node.Decode(&object); err != nil {
			return "", err
		}
		encoded, err := json.Marshal(object)
		return string(encoded), err
	}
	err = node.Decode(&text)
	return strings.TrimSpace(text), err
}

// write schedules cluster.yaml if the run has changed the cluster. It edits only the entries that have changed, which
// preserves the user's comments, order and spelling.
func (c *cluster) write(t *tree) error {
	encoded, err := encodeYAML(c)
	if err != nil || bytes.Equal(encoded, c.loaded) {
		return err
	}
	text, ok := c.editedSource(encoded)
	if !ok {
		text = append([]byte(clusterHeader), encoded...)
	}
	t.put(clusterFile, text)
	return nil
}

// editedSource returns the file's text after the edits that make it equivalent to encoded. It fails for a new file,
// and if an edit would also change other entries through a YAML anchor.
func (c *cluster) editedSource(encoded []byte) (text []byte, ok bool) {
	var document, after yaml.Node
	var before map[string]any
	err := errors.Join(yaml.Unmarshal(c.source, &document), yaml.Unmarshal(c.loaded, &before),
		yaml.Unmarshal(encoded, &after))
	if err != nil || len(document.Content) == 0 {
		return nil, false
	}
	editMapping(document.Content[0], before, after.Content[0], "")
	if text, err = encodeYAML(&document); err != nil {
		return nil, false
	}
	edited, err := decodeCluster(text)
	return text, err == nil && bytes.Equal(edited.loaded, encoded)
}

// editMapping applies the difference between before and after to a mapping of the file. section is the mapping's key,
// which is empty at the top level.
func editMapping(mapping *yaml.Node, before map[string]any, after *yaml.Node, section string) {
	// The content of a mapping node alternates between keys and values, so an entry is a slice of two nodes.
	added := slices.Collect(slices.Chunk(after.Content, 2)) // The loop removes the entries that the file has.
	var content []*yaml.Node
	for entry := range slices.Chunk(mapping.Content, 2) {
		key, value := entry[0], entry[1]
		name := key.Value
		if section == "settings" {
			name = settingName(name)
		}
		want := new(yaml.Node) // Stays zero if the entry has been removed.
		if i := slices.IndexFunc(added, func(e []*yaml.Node) bool { return e[0].Value == name }); i >= 0 {
			want = added[i][1]
			added = slices.Delete(added, i, i+1)
		}
		var wantValue any
		isUnchanged := want.Decode(&wantValue) == nil && reflect.DeepEqual(before[name], wantValue)
		if !isUnchanged {
			editValue(key, value, before[name], want)
		}
		isRemoved := !isUnchanged && want.IsZero()
		if isRemoved && !hasComments(key, value) {
			continue
		}
		if isRemoved && section != "" {
			// Comments on lines of their own may be about something else, so they move to the section's end.
			mapping.FootComment = joinComments(mapping.FootComment, key.HeadComment, key.FootComment)
			continue
		}
		content = append(content, key, value)
	}
	mapping.Content = append(content, slices.Concat(added...)...)
}

// editValue gives an entry of the file the value want, which is zero for no value.
func editValue(key, value *yaml.Node, before any, want *yaml.Node) {
	if entries, isSection := before.(map[string]any); isSection {
		editMapping(value, entries, want, key.Value)
		key.FootComment = joinComments(value.FootComment, key.FootComment)
		value.FootComment = ""
		if len(value.Content) > 0 {
			return
		}
	}
	if want.IsZero() {
		want = &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!null"}
	}
	if want.Kind == yaml.SequenceNode { // The items that stay in a list keep their comments.
		for i, item := range want.Content {
			isSameItem := func(old *yaml.Node) bool { return old.Value == item.Value }
			if j := slices.IndexFunc(value.Content, isSameItem); j >= 0 {
				want.Content[i] = value.Content[j]
			}
		}
	}
	// The comment at the end of the line belongs to a scalar value, and otherwise to the key.
	comment := cmp.Or(value.LineComment, key.LineComment)
	*value = *want
	key.LineComment = ""
	if value.Kind == yaml.ScalarNode {
		value.LineComment = comment
	} else {
		key.LineComment = comment
	}
}

func hasComments(key, value *yaml.Node) bool {
	return key.HeadComment+key.FootComment+value.LineComment != ""
}

func joinComments(comments ...string) string {
	return strings.Join(slices.DeleteFunc(comments, func(comment string) bool { return comment == "" }), "\n")
}

// encodeYAML encodes each value as one document.
func encodeYAML(documents ...any) ([]byte, error) {
	var b bytes.Buffer
	encoder := yaml.NewEncoder(&b)
	encoder.SetIndent(2)
	for _, document := range documents {
		if err := encoder.Encode(document); err != nil {
			return nil, err
		}
	}
	err := encoder.Close()
	return b.Bytes(), err
}
