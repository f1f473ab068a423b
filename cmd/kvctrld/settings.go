package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// option is one setting: a flag, a key of the YAML file, and an environment variable (KVCTRL_ and the name in
// capitals, with underscores). If LMCache has the same setting, its name is accepted in the same places.
//
// It is the value of its flag, too, and keeps what was typed: load reads that in the same way as the other sources, so
// that every form works everywhere and all errors are reported at once.
type option struct {
	name    string
	def     any
	kind    string // of the value, see kinds
	lmcache string // LMCache's config key, also LMCACHE_CONTROLLER_<KEY>
	usage   string
	typed   []string

	read  func(texts []string) error // puts what one source says where the value goes
	check func() error               // of the value that is left when all sources are read
}

// setting returns an option that knows where its value goes. The default is there from now on. Checks may also
// change the value to the form in which it is used. Their errors go on after "NAME is".
func setting[T any](to *T, name string, def T, lmcache, usage string, checks ...func(T) (T, error)) *option {
	*to = def
	kind := strings.NewReplacer("time.Duration", "duration", "int64", "size").Replace(fmt.Sprintf("%T", def))
	return &option{name: name, def: def, kind: kind, lmcache: lmcache, usage: usage,
		read: func(texts []string) error {
			if err := readInto(to, kind, texts); err != nil {
				return fmt.Errorf("%s is %w", name, err)
			}
			return nil
		},
		check: func() error {
			for _, check := range checks {
				if reflect.DeepEqual(*to, def) {
					return nil
				}
				v, err := check(*to)
				if err != nil {
					return fmt.Errorf("%s is %w", name, err)
				}
				*to = v
			}
			return nil
		}}
}

// comment is what stands behind some values in files with variables. systemd, Docker and Kubernetes hand it over
// together with the value.
var comment = regexp.MustCompile(`\s#|^#\s`)

// readInto reads a value of a kind into its place. If it was given several times, the items of a list add up, and the
// last one of anything else counts.
func readInto[T any](to *T, kind string, texts []string) error {
	raw := texts[len(texts)-1]
	switch to := any(to).(type) {
	case *[]string:
		*to = nil
		for _, text := range texts {
			*to = append(*to, listOf(comment.Split(text, 2)[0])...)
		}
		return nil
	case *string:
		if _, err := os.Stat(raw); err == nil { // quotes and the like are part of its name, and it may have data
			*to = raw
			return nil
		}
	}
	if i := slices.IndexFunc(texts, comment.MatchString); i >= 0 {
		return fmt.Errorf("%q, which ends with a comment: move the comment to its own line", texts[i])
	}
	v, ok := kinds[kind].read(unquoted(raw))
	if !ok {
		return fmt.Errorf("%q, want %s", unquoted(raw), kinds[kind].want)
	}
	*to = v.(T)
	return nil
}

// need returns a check that a value is one of those that are wanted.
func need[T any](want string, ok func(T) bool) func(T) (T, error) {
	return func(v T) (T, error) {
		if ok(v) {
			return v, nil
		}
		if text, isText := any(v).(string); isText {
			return v, fmt.Errorf("%q, want %s", text, want)
		}
		return v, fmt.Errorf("%v, want %s", v, want)
	}
}

func between[T cmp.Ordered](low, high T) func(T) (T, error) {
	return need(fmt.Sprintf("%v to %v", low, high), func(v T) bool { return v >= low && v <= high })
}

func atLeast[T cmp.Ordered](low T) func(T) (T, error) {
	return need(fmt.Sprintf("at least %v", low), func(v T) bool { return v >= low })
}

// choice takes one of some words, in capitals too.
func choice(words ...string) func(string) (string, error) {
	last := len(words) - 1
	check := need(strings.Join(words[:last], ", ")+" or "+words[last],
		func(v string) bool { return slices.Contains(words, v) })
	return func(text string) (string, error) { return check(strings.ToLower(text)) }
}

// each checks the items of a list.
func each(check func(string) (string, error)) func([]string) ([]string, error) {
	return func(items []string) (checked []string, err error) {
		for _, item := range items {
			v, wrong := check(item)
			checked, err = append(checked, v), errors.Join(err, wrong)
		}
		return checked, err
	}
}

// optionGroup are settings about the same thing.
type optionGroup struct {
	about   string
	options []*option
	// finish checks the settings together when each is in its place, and sets what follows from them; nil if there is
	// nothing to do.
	finish func(s *settings)
}

// settings are what the sources have said about settings, while they are read.
type settings struct {
	from     map[string]string // by name: which source has set it, as an error begins
	environ  map[string]string // some variables of engines and MP servers mean the same here
	faults   []error           // all of them are reported at once
	warnings []string          // about settings that do less than their names say
}

func (s *settings) given(name string) bool { return s.from[name] != "" }

func (s *settings) fault(format string, args ...any) {
	s.faults = append(s.faults, fmt.Errorf(format, args...))
}

func (s *settings) warn(format string, args ...any) {
	s.warnings = append(s.warnings, fmt.Sprintf(format, args...))
}

// load merges all sources. In order of increasing priority: defaults, YAML file,
// environment (LMCache's names, then kvctrl's), flags, key=value arguments. An unknown key
// is an error that names the most similar known one.
func (l startLine) load(c *config, fs *pflag.FlagSet, environ []string) error {
	s := &settings{from: map[string]string{}, environ: environment(environ)}
	path, _ := fs.GetString("config")
	from := "--config"
	for _, name := range l.files {
		if path == "" {
			path, from = unquoted(s.environ[name]), name
		}
	}
	if path != "" {
		l.readFile(s, path, from)
	}
	l.readEnvironment(s)
	for _, o := range l.options {
		if o.typed != nil {
			l.set(s, o.name, o.typed, "--")
		}
	}
	l.readWords(s, fs.Args())
	for _, o := range l.options {
		if err := o.check(); err != nil {
			s.fault("%s%w", s.from[o.name], err)
		}
	}
	for _, g := range l.groups {
		if g.finish != nil {
			g.finish(s)
		}
	}
	c.Warnings = append(s.warnings, environmentWarnings(s.environ)...)
	return errors.Join(s.faults...)
}

// read returns the configuration of a command line.
func (l startLine) read(args, environ []string) (c config, err error) {
	l = l.of(&c)
	fs := pflag.NewFlagSet(l.command, pflag.ContinueOnError)
	l.addFlags(fs)
	if err = fs.Parse(args); err == nil {
		err = l.load(&c, fs, environ)
	}
	return c, err
}

// set puts what one source says about a setting where its value goes. Errors begin with from.
func (l startLine) set(s *settings, key string, texts []string, from string) {
	switch o := l.named(key); {
	case o != nil:
		s.from[o.name] = from
		if err := o.read(texts); err != nil {
			s.fault("%s%w", from, err)
		}
	case dashed(key) == "extra-config": // LMCache's controller takes it, and does not use it either
	default:
		s.fault("%s%w", from, l.unknownKey(key))
	}
}

func (l startLine) readFile(s *settings, path, from string) {
	var values map[string]any
	var whole yaml.Node
	b, err := os.ReadFile(path)
	if err == nil {
		err = cmp.Or(yaml.Unmarshal(b, &values), yaml.Unmarshal(b, &whole))
	}
	if err != nil {
		s.fault("%s %q: %w", from, path, err)
		return
	}
	lines := map[string]int{}
	for _, top := range whole.Content {
		for i := 0; i < len(top.Content); i += 2 {
			lines[top.Content[i].Value] = top.Content[i].Line
		}
	}
	for _, key := range sortedKeys(values) {
		if known := l.named(key) != nil; values[key] != nil || !known { // an empty value keeps the default
			l.set(s, key, []string{text(values[key])}, fmt.Sprintf("%s:%d: ", path, cmp.Or(lines[key], lines["<<"])))
		}
	}
}

// readWords reads the key=value arguments that LMCache accepts after the flags. Like a
// flag, a list may be given in several of them.
func (l startLine) readWords(s *settings, words []string) {
	typed := map[string][]string{}
	for _, word := range words {
		key, value, ok := strings.Cut(strings.TrimPrefix(word, "--"), "=")
		if !ok {
			s.fault("argument %q: want key=value%s", word, argumentHint(word))
			continue
		}
		name := dashed(key)
		typed[name] = append(typed[name], value)
		l.set(s, key, typed[name], "argument "+word+": ")
	}
}

// text converts a YAML value to the form that a flag would have.
func text(v any) string {
	switch v := v.(type) {
	case []any:
		var parts []string
		for _, p := range v {
			parts = append(parts, fmt.Sprint(p))
		}
		return strings.Join(parts, ",")
	case map[string]any:
		if b, err := json.Marshal(v); err == nil {
			return string(b)
		}
	}
	return fmt.Sprint(v)
}

func dashed(s string) string { return strings.ReplaceAll(strings.ToLower(s), "_", "-") }

func oneOf(s string, choices ...string) bool { return slices.Contains(choices, s) }

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }

func environment(environ []string) map[string]string {
	env := map[string]string{}
	for _, kv := range environ {
		if k, v, ok := strings.Cut(kv, "="); ok {
			env[k] = v
		}
	}
	return env
}

func (l startLine) readEnvironment(s *settings) {
	for _, prefix := range l.variables {
		for _, name := range sortedKeys(s.environ) {
			key, ours := strings.CutPrefix(name, prefix)
			value := s.environ[name]
			if !ours || clientVariable(name) || serviceLink(name, value) {
				continue
			}
			// An empty variable, such as ${PORT:-} in a compose file, sets only what is empty by default: there it
			// replaces what the file sets.
			if o := l.named(key); o != nil && unquoted(value) == "" && o.kind != "[]string" && o.def != "" {
				continue
			}
			l.set(s, strings.ToLower(key), []string{value}, "environment "+name+": ")
		}
	}
}

// clientVariable reports whether a variable has one of our prefixes, but is not a setting
// of a replica.
func clientVariable(name string) bool {
	switch name {
	case "KVCTRL_CONFIG", "KVCTRL_ADDR", "KVCTRL_TOKEN", "KVCTRL_CACERT", "KVCTRL_CERT", "KVCTRL_KEY",
		"LMCACHE_CONTROLLER_CONFIG_FILE", "LMCACHE_CONTROLLER_EXTRA_CONFIG":
		return true
	case "LMCACHE_CONTROLLER_URL", "LMCACHE_CONTROLLER_PULL_URL", "LMCACHE_CONTROLLER_REPLY_URL":
		return true // engines find their controller with these, and may share the environment
	}
	return strings.HasPrefix(name, "KVCTRL_INTEROP_") || strings.HasPrefix(name, "KVCTRL_TEST_")
}

var serviceLinkName = regexp.MustCompile(
	`_(SERVICE_(HOST|PORT(_.*)?)|PORT_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$`)

// serviceLink reports whether Kubernetes has set a variable. It sets some in every pod for
// each Service of the namespace, and the names begin with that of the Service, such as
// lmcache-controller or kvctrl-peers. NAME_PORT is such a variable if its value is an
// address.
func serviceLink(name, value string) bool {
	return serviceLinkName.MatchString(name) || strings.HasSuffix(name, "_PORT") && strings.Contains(value, "://")
}

// environmentWarnings returns warnings about misspelled variables and about secrets that include a comment.
func environmentWarnings(env map[string]string) (warnings []string) {
	for _, name := range sortedKeys(env) {
		if rest, ok := strings.CutPrefix(name, "KVCTRLD_"); ok && !serviceLink(name, env[name]) {
			warnings = append(warnings, fmt.Sprintf("%s has no effect (did you mean KVCTRL_%s?)", name, rest))
		}
		secret := strings.HasPrefix(name, "LMCACHE_") && strings.HasSuffix(name, "API_KEY")
		if (secret || name == "KVCTRL_TOKEN" || name == "PYTHONHASHSEED") && comment.MatchString(env[name]) {
			warnings = append(warnings,
				name+" ends with a comment, which becomes part of its value: move the comment to its own line")
		}
	}
	return warnings
}

// unknownKey returns the error for an unknown setting. It names the nearest known one.
func (l startLine) unknownKey(key string) error {
	if near, ok := suggest.Name(dashed(key), namesOf(l.options)); ok {
		return fmt.Errorf("unknown setting %q (did you mean %q?)", key, near)
	}
	return fmt.Errorf("unknown setting %q; kvctrld %s --help-all lists all settings", key, l.command)
}

// complete makes cmd run a replica with these settings.
func (l startLine) complete(cmd *cobra.Command) *cobra.Command {
	c := new(config)
	l = l.of(c)
	l.addFlags(cmd.Flags())
	helpAll := l.setHelp(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *helpAll {
			return cmd.Help()
		}
		if err := l.load(c, cmd.Flags(), os.Environ()); err != nil {
			return configError(err)
		}
		stopOnHangup()
		return exitOf(run(cmd.Context(), *c, cmd.ErrOrStderr()))
	}
	return cmd
}

// addFlags adds a flag for every option, with its default. Flags can also be written with
// any of the option's keys (--controller_port=9000), which LMCache accepts as an
// alternative to key=value, and LMCache's own ones with the beginning of their names.
func (l startLine) addFlags(fs *pflag.FlagSet) {
	fs.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		if o := l.named(name); o != nil {
			name = o.name
		} else if longer := l.beginningWith(name); len(longer) == 1 && slices.Contains(l.upstream, longer[0]) {
			name = longer[0]
		}
		return pflag.NormalizedName(name)
	})
	fs.SortFlags = false // those that most people need come first
	fs.String("config", "", "YAML configuration file, with flag names as keys")
	for _, o := range l.options {
		f := fs.VarPF(o, o.name, "", o.usage)
		if _, ok := o.def.(bool); ok {
			f.NoOptDefVal = "true"
		}
	}
}

// beginningWith returns the flags that begin with a text.
func (l startLine) beginningWith(text string) []string {
	return slices.DeleteFunc(append(namesOf(l.options), "config", "help"),
		func(name string) bool { return !strings.HasPrefix(name, text) })
}

// Set is part of pflag.Value.
func (o *option) Set(text string) error {
	o.typed = append(o.typed, text)
	return nil
}

// String returns the default for the help text.
func (o *option) String() string {
	switch d := o.def.(type) {
	case nil, []string: // pflag also asks a zero option
		return ""
	default:
		return fmt.Sprint(d)
	}
}

// Type returns the word for the value in the help text.
func (o *option) Type() string {
	return strings.Replace(o.kind, "[]string", "strings", 1)
}
