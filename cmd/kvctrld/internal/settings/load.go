package settings

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// This file merges the config file, the environment, flags and key=value arguments into a configuration.

// sourceFlag is the source of a setting that was given as a flag. See loadState.sources.
const sourceFlag = "--"

// loadState collects the origin of each setting, errors and warnings while a configuration is loaded.
type loadState struct {
	// sources maps the name of each explicitly set option to the source with the highest precedence. The value is
	// the prefix for error messages about the option, such as "environment KVCTRL_PORT: ".
	sources  map[string]string
	blanks   map[string]blankSetting // by option name
	environ  map[string]string       // the process's environment, by variable name
	errs     []error
	warnings []string

	// layer identifies the level of precedence that is being read. Values within one layer must not conflict.
	layer       string
	assignments map[string][]assignment // by option name, in order of increasing precedence

	blankConfig string // the empty flag or variable that should have named the config file, if no file was read
}

// isSet reports whether any source sets the named option.
func (s *loadState) isSet(name string) bool { return s.sources[name] != "" }

// errorf records an error. Loading continues, so that all errors are reported together.
func (s *loadState) errorf(format string, args ...any) {
	s.errs = append(s.errs, fmt.Errorf(format, args...))
}

// warnf records a warning, which the replica logs at startup.
func (s *loadState) warnf(format string, args ...any) {
	s.warnings = append(s.warnings, fmt.Sprintf(format, args...))
}

// invalid records that the value of an option is invalid, and names the source of the value.
func (s *loadState) invalid(o *Option, err error) {
	source := s.sources[o.Name]
	if o.strictOnlyAsFlag && source != sourceFlag {
		s.warnf("ignoring an invalid value: %s%v", source, err)
		return
	}
	s.errorf("%s%w", source, err)
}

// Parse returns the configuration that the command would run with, given its arguments and environment.
func (sc Command) Parse(args, environ []string) (Config, error) {
	var c Config
	sc = sc.Bind(&c)
	flags := pflag.NewFlagSet(sc.Name, pflag.ContinueOnError)
	sc.AddFlags(flags)
	if err := flags.Parse(args); err != nil {
		return c, err
	}
	err := sc.Load(&c, flags, environ)
	return c, err
}

// Load merges all sources into c, to which sc must be bound. In order of increasing precedence, the sources are the
// defaults, the config file, LMCache's environment variables, kvctrl's environment variables, flags, and key=value
// arguments.
func (sc Command) Load(c *Config, flags *pflag.FlagSet, environ []string) error {
	s := &loadState{sources: map[string]string{}, blanks: map[string]blankSetting{}, environ: Environment(environ),
		layer: "file", assignments: map[string][]assignment{}}
	if path, source := sc.configFile(s, flags); path != "" {
		sc.loadFile(s, path, source)
	}
	sc.loadEnvironment(s)
	s.layer = "flags"
	for _, o := range sc.Options {
		if o.flagValues != nil {
			sc.set(s, o.Name, o.flagValues, sourceFlag)
		}
	}
	sc.loadArguments(s, flags.Args())

	for _, o := range sc.Options {
		s.reportConflicts(o)
		if err := o.validate(); err != nil {
			s.invalid(o, err)
		}
	}
	for _, finish := range sc.finishers {
		finish(s)
	}
	c.setListenHost(s)
	if len(s.errs) == 0 { // An invalid setting could look like a missing one.
		sc.reportBlanks(s, c)
		c.checkAuthentication(s)
	}
	c.Warnings = append(s.warnings, environmentWarnings(s.environ)...)
	return errors.Join(s.errs...)
}

// set parses the value that one source specifies for a key. source is the prefix for error messages.
func (sc Command) set(s *loadState, key string, texts []string, source string) {
	o := sc.FindOption(key)
	if o == nil {
		s.errorf("%s%w", source, sc.UnknownKeyError(key))
		return
	}
	s.sources[o.Name] = source
	s.assignments[o.Name] = append(s.assignments[o.Name], assignment{layer: s.layer, source: source, texts: texts})
	delete(s.blanks, o.Name)
	if o.isBlank(texts) {
		s.blanks[o.Name] = blankSetting{source: source}
	}
	if err := o.parse(texts); err != nil {
		s.invalid(o, err)
	}
}

// UnknownKeyError returns the error for an unknown setting, with a suggestion if there is one.
func (sc Command) UnknownKeyError(key string) error {
	if name := sc.nameInCoordinator(key); name != "" {
		return fmt.Errorf("%q is a setting of kvctrld serve; in kvctrld coordinator, its name is %q", key, name)
	}
	if !sc.servesEngines && Serve.FindOption(key) != nil {
		return fmt.Errorf("%q is a setting for in-process engines: remove it, or run kvctrld serve "+
			"--coordinator-port 9300", key)
	}
	if similar, ok := suggest.Name(dashed(key), optionNames(sc.Options)); ok {
		return fmt.Errorf("unknown setting %q (did you mean %q?)", key, similar)
	}
	return fmt.Errorf("unknown setting %q; kvctrld %s --help-all lists all settings", key, sc.Name)
}

// nameInCoordinator returns the name that kvctrld coordinator uses for a setting that has another name in kvctrld
// serve. It returns "" for all other keys, and if sc is serve.
func (sc Command) nameInCoordinator(key string) string {
	for coordinatorName, serveName := range mpNamesInServe {
		if !sc.servesEngines && serveName == dashed(key) {
			return coordinatorName
		}
	}
	return ""
}

// loadArguments loads the key=value arguments that lmcache_controller accepts after its flags. A repeated key is
// treated like a repeated flag.
func (sc Command) loadArguments(s *loadState, args []string) {
	s.layer = "arguments"
	var keys []string
	valuesByName := map[string][]string{}
	sourceByName := map[string]string{}
	for _, arg := range args {
		key, value, ok := strings.Cut(strings.TrimPrefix(arg, "--"), "=")
		if !ok {
			s.errorf("argument %q: want key=value%s", arg, values.ArgumentHint(arg))
			continue
		}
		name := dashed(key)
		if valuesByName[name] == nil {
			keys = append(keys, key)
		}
		valuesByName[name] = append(valuesByName[name], value)
		sourceByName[name] = "argument " + arg + ": "
	}
	for _, key := range keys {
		sc.set(s, key, valuesByName[dashed(key)], sourceByName[dashed(key)])
	}
}

// loadEnvironment loads the settings in the variables that have one of the command's prefixes.
func (sc Command) loadEnvironment(s *loadState) {
	for _, prefix := range sc.variablePrefixes {
		s.layer = prefix
		for _, name := range sortedKeys(s.environ) {
			key, hasPrefix := strings.CutPrefix(name, prefix)
			value := s.environ[name]
			if !hasPrefix || isReservedVariable(name) || isServiceLink(name, value) {
				continue
			}
			source := "environment " + name + ": "
			o := sc.FindOption(key)
			switch {
			case o == nil && slices.Contains(agentVariables, name):
				s.warnf("%s has no effect, because it is a variable of kvctrld agent", name)
			case o == nil || values.Unquote(value) != "":
				sc.set(s, strings.ToLower(key), []string{value}, source)
			case (o.kind == "[]string" || o.defaultValue == "") && !o.ignoresEmptyVariable:
				// An empty variable, such as ${JOIN:-} in a Compose file, resets a setting whose default is empty.
				// It is ignored for all other settings.
				sc.set(s, o.Name, []string{value}, source)
				delete(s.sources, o.Name)
			default:
				s.blanks[o.Name] = blankSetting{source: source, ignored: true}
			}
		}
	}
}

// UnknownVariables returns the KVCTRL_ variables in environ that are not in known, and have no other purpose.
func UnknownVariables(environ map[string]string, known []string) []string {
	return slices.DeleteFunc(sortedKeys(environ), func(name string) bool {
		return !strings.HasPrefix(name, "KVCTRL_") || slices.Contains(known, name) || isReservedVariable(name) ||
			isServiceLink(name, environ[name])
	})
}

// isReservedVariable reports whether a variable has the prefix of a setting but another purpose.
func isReservedVariable(name string) bool {
	switch name {
	case "KVCTRL_CONFIG", "KVCTRL_ADDR", "KVCTRL_TOKEN", "KVCTRL_CACERT", "KVCTRL_CERT", "KVCTRL_KEY",
		"LMCACHE_CONTROLLER_CONFIG_FILE", "LMCACHE_CONTROLLER_EXTRA_CONFIG":
		return true
	case "LMCACHE_CONTROLLER_URL", "LMCACHE_CONTROLLER_PULL_URL", "LMCACHE_CONTROLLER_REPLY_URL",
		"KVCTRL_ENGINE_HOST", "KVCTRL_KEEP_DISK", "KVCTRL_SELF_TEST", "KVCTRL_DEADLINE",
		"KVCTRL_INSTANCE_ID", "KVCTRL_DRAIN_TIMEOUT", "KVCTRL_DRAIN_RESTART", "KVCTRL_DRAIN_LOG":
		return true // These configure engines, routers and the drain hook, which may share the replica's environment.
	}
	return strings.HasPrefix(name, "KVCTRL_INTEROP_") || strings.HasPrefix(name, "KVCTRL_TEST_") ||
		name == "KVCTRL_ROUTERS_VENV"
}

// agentVariables configure only kvctrld agent. A replica warns about them, because their names look like its own.
var agentVariables = []string{
	"KVCTRL_COORDINATOR", "KVCTRL_LISTEN", "KVCTRL_MAX_BYTES", "KVCTRL_METRICS_LISTEN", "KVCTRL_SCAN_EVERY",
}

var serviceLinkSuffix = regexp.MustCompile(
	`_(SERVICE_(HOST|PORT(_.*)?)|PORT_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$`)

// isServiceLink reports whether a variable is one that Kubernetes injects into pods for each Service in the namespace.
// The names start with the name of the Service, such as lmcache-controller or kvctrl-peers. NAME_PORT is a service
// link only if its value is a URL.
func isServiceLink(name, value string) bool {
	if serviceLinkSuffix.MatchString(name) {
		return true
	}
	return strings.HasSuffix(name, "_PORT") && strings.Contains(value, "://")
}

// environmentWarnings returns warnings about misspelled variables and about secrets that include a comment.
func environmentWarnings(environ map[string]string) []string {
	var warnings []string
	for _, name := range sortedKeys(environ) {
		if key, ok := strings.CutPrefix(name, "KVCTRLD_"); ok && !isServiceLink(name, environ[name]) {
			warnings = append(warnings, fmt.Sprintf("%s has no effect (did you mean KVCTRL_%s?)", name, key))
		}
		isAPIKey := strings.HasPrefix(name, "LMCACHE_") && strings.HasSuffix(name, "API_KEY")
		usedLiterally := isAPIKey || name == "KVCTRL_TOKEN" || name == "PYTHONHASHSEED"
		if usedLiterally && trailingComment.MatchString(environ[name]) {
			warnings = append(warnings,
				name+" ends with a comment, which becomes part of its value: move the comment to its own line")
		}
	}
	return warnings
}

// Environment converts the result of os.Environ to a map from name to value.
func Environment(environ []string) map[string]string {
	values := map[string]string{}
	for _, entry := range environ {
		if name, value, ok := strings.Cut(entry, "="); ok {
			values[name] = value
		}
	}
	return values
}

// dashed converts a key or variable name to the spelling of a flag: lowercase, with dashes.
func dashed(s string) string { return strings.ReplaceAll(strings.ToLower(s), "_", "-") }

func oneOf(s string, choices ...string) bool { return slices.Contains(choices, s) }

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }
