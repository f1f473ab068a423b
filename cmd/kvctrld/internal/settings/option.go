package settings

import (
	"cmp"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file defines the type of one server setting, and the validators that settings share.

// Option is one setting of a server command. Its name is also the flag and the key in the config file. Its environment
// variable is KVCTRL_ followed by the name in upper case, with underscores.
//
// Option implements pflag.Value but only records the flag's text. Command.Load parses that text like the text of
// any other source, so all sources accept the same syntax and all errors are reported together.
type Option struct {
	Name         string
	defaultValue any
	kind         string   // type of the value: a key of values.Types, or "[]string"
	LMCacheKey   string   // LMCache's name for the setting, accepted as an alias; empty if there is none
	Usage        string   // help text
	flagValues   []string // text of each occurrence of the flag

	// strictOnlyAsFlag turns an invalid value into a warning, unless the value comes from the flag.
	strictOnlyAsFlag bool
	// ignoresEmptyVariable keeps an empty environment variable from resetting a setting whose default is empty.
	ignoresEmptyVariable bool

	parse    func(texts []string) error // stores the value that one source specifies
	validate func() error               // checks the final value, after all sources have been parsed
}

// kindNames translates Go types to the names that the help shows.
var kindNames = strings.NewReplacer("time.Duration", "duration", "int64", "size")

// setting returns an option that stores its value in *target, and sets *target to the default. A validator may also
// normalize the value. Validators do not run on the default, and their errors complete the sentence "NAME is ...".
func setting[T any](target *T, name string, defaultValue T, lmcacheKey, usage string,
	validators ...func(T) (T, error)) *Option {
	*target = defaultValue
	kind := kindNames.Replace(fmt.Sprintf("%T", defaultValue))
	return &Option{
		Name:         name,
		defaultValue: defaultValue,
		kind:         kind,
		LMCacheKey:   lmcacheKey,
		Usage:        usage,
		parse: func(texts []string) error {
			if err := parseInto(target, kind, texts); err != nil {
				return fmt.Errorf("%s is %w", name, err)
			}
			return nil
		},
		validate: func() error {
			for _, validate := range validators {
				if reflect.DeepEqual(*target, defaultValue) {
					return nil
				}
				normalized, err := validate(*target)
				if err != nil {
					return fmt.Errorf("%s is %w", name, err)
				}
				*target = normalized
			}
			return nil
		},
	}
}

// Set implements pflag.Value. It records the flag's text without parsing it.
func (o *Option) Set(text string) error {
	o.flagValues = append(o.flagValues, text)
	return nil
}

// String implements pflag.Value. It returns the default for the help text.
func (o *Option) String() string {
	switch value := o.defaultValue.(type) {
	case nil, []string: // pflag also calls String on a zero option.
		return ""
	default:
		return fmt.Sprint(value)
	}
}

// Type implements pflag.Value. It returns the name of the value's type for the help text.
func (o *Option) Type() string {
	return strings.Replace(o.kind, "[]string", "strings", 1)
}

// Group is a set of related settings with a heading in the help text.
type Group struct {
	Title   string
	Options []*Option
	// serveOnly marks settings that kvctrld coordinator does not accept. Their defaults still apply to it, because any
	// replica can become the leader of a cluster that also serves in-process engines.
	serveOnly bool
	// finish runs after all settings have been parsed and validated. It checks combinations of settings and sets the
	// derived fields of the configuration. It may be nil.
	finish func(s *loadState)
}

// optionNames returns the name of each option.
func optionNames(options []*Option) []string {
	var names []string
	for _, o := range options {
		names = append(names, o.Name)
	}
	return names
}

// trailingComment matches the start of a comment after a value in an environment file. systemd, Docker and Kubernetes
// pass such a comment on as part of the value.
var trailingComment = regexp.MustCompile(`[\s\p{Zs}]#|^#\s`)

// typographicQuote matches a value that was quoted in a word processor. The quotes would become part of a path or name.
var typographicQuote = regexp.MustCompile(`^\s*[“„‘]`)

// listComment matches a comment in a list. It ends at the line break.
var listComment = regexp.MustCompile(`(?m)(?:[\s\p{Zs}]#|^#[\t ]|^#\r?$)[^\r\n]*`)

// parseCommentedList returns the items of several lists, without their comments.
func parseCommentedList(texts []string) []string {
	var items []string
	for _, text := range texts {
		items = append(items, values.ParseList(listComment.ReplaceAllString(text, ""))...)
	}
	return items
}

// parseInto parses texts as a value of the given kind and stores the value in *target. If a setting is repeated, lists
// are concatenated. For all other kinds, the last text wins.
func parseInto[T any](target *T, kind string, texts []string) error {
	last := texts[len(texts)-1]
	if i := slices.IndexFunc(texts, typographicQuote.MatchString); i >= 0 {
		return fmt.Errorf("%q, which begins with a typographic quote: remove the quotes", texts[i])
	}
	switch target := any(target).(type) {
	case *[]string:
		*target = parseCommentedList(texts)
		return nil
	case *string:
		// The path of an existing file is used literally, even if it contains quotes or a comment. It may be a data
		// directory that is in use.
		if _, err := os.Stat(last); err == nil {
			*target = last
			return nil
		}
	}
	if i := slices.IndexFunc(texts, trailingComment.MatchString); i >= 0 {
		return fmt.Errorf("%q, which ends with a comment: move the comment to its own line", texts[i])
	}
	value, ok := values.Types[kind].Parse(values.Unquote(last))
	if !ok {
		return fmt.Errorf("%q, want %s", values.Unquote(last), values.Types[kind].Expected)
	}
	*target = value.(T)
	return nil
}

// satisfies returns a validator that rejects values for which valid is false. want describes the valid values.
func satisfies[T any](want string, valid func(T) bool) func(T) (T, error) {
	return func(value T) (T, error) {
		if valid(value) {
			return value, nil
		}
		if text, isText := any(value).(string); isText {
			return value, fmt.Errorf("%q, want %s", text, want)
		}
		return value, fmt.Errorf("%v, want %s", value, want)
	}
}

// between returns a validator for the inclusive range from low to high.
func between[T cmp.Ordered](low, high T) func(T) (T, error) {
	return satisfies(fmt.Sprintf("%v to %v", low, high), func(v T) bool { return v >= low && v <= high })
}

// atLeast returns a validator that rejects values below low.
func atLeast[T cmp.Ordered](low T) func(T) (T, error) {
	return satisfies(fmt.Sprintf("at least %v", low), func(v T) bool { return v >= low })
}

// Choice returns a validator that accepts one of the lowercase words, in any case, and returns it in lowercase.
func Choice(words ...string) func(string) (string, error) {
	last := len(words) - 1
	want := strings.Join(words[:last], ", ") + " or " + words[last]
	validate := satisfies(want, func(v string) bool { return slices.Contains(words, v) })
	return func(text string) (string, error) { return validate(strings.ToLower(text)) }
}

// portNumber validates a TCP port. 0 is valid.
var portNumber = between(0, 65535)
