package cli

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"
)

// This file selects the settings of kvctrld serve and kvctrld coordinator from settingsTable, and defines their flags.

// serverCommand describes a command that runs a replica.
type serverCommand struct {
	name          string
	servesEngines bool     // true if the replica listens for in-process engines
	commonFlags   []string // flags that --help describes; it only names the others
	// lmcacheFlags are the flags of the LMCache command that this command replaces. They can be abbreviated, as
	// Python's argparse allows.
	lmcacheFlags        []string
	variablePrefixes    []string // prefixes of environment variables, in order of increasing precedence
	configFileVariables []string // variables that name the config file, in order of decreasing precedence

	// The fields below are set by bind.
	groups    []optionGroup      // the groups that the command accepts
	options   []*option          // the options of all those groups
	finishers []func(*loadState) // optionGroup.finish of the whole table
}

var serveCommand = serverCommand{
	name:          "serve",
	servesEngines: true,
	commonFlags: []string{"config", "data-dir", "join", "bootstrap-expect", "peer-addr",
		"advertise-host", "coordinator-port", "auth-file", "tls-cert", "tls-key"},
	lmcacheFlags: []string{"config", "host", "port", "monitor-ports", "monitor-port",
		"health-check-interval", "lmcache-worker-timeout"},
	variablePrefixes:    []string{"LMCACHE_CONTROLLER_", "KVCTRL_"},
	configFileVariables: []string{"KVCTRL_CONFIG", "LMCACHE_CONTROLLER_CONFIG_FILE"},
}.bind(new(config))

var coordinatorCommand = serverCommand{
	name: "coordinator",
	commonFlags: []string{"config", "data-dir", "join", "bootstrap-expect", "peer-addr",
		"port", "api-key-file", "auth-file", "tls-cert", "tls-key"},
	lmcacheFlags:        optionNames(mpSettings(new(config)).options),
	variablePrefixes:    []string{"KVCTRL_"},
	configFileVariables: []string{"KVCTRL_CONFIG"},
}.bind(new(config))

// bind sets c to the defaults, and returns a copy of sc whose options store their values in c.
func (sc serverCommand) bind(c *config) serverCommand {
	c.Controller = sc.servesEngines
	sc.groups, sc.options, sc.finishers = nil, nil, nil
	for _, group := range settingsTable(c) {
		if group.finish != nil {
			sc.finishers = append(sc.finishers, group.finish)
		}
		if sc.servesEngines || !group.serveOnly {
			sc.groups = append(sc.groups, group)
			sc.options = append(sc.options, group.options...)
		}
	}
	return sc
}

// addFlags adds --config and one flag for each option. As in LMCache, a flag can also be spelled like its config key
// (--controller_port=9000), and LMCache's own flags can be shortened to a unique prefix.
func (sc serverCommand) addFlags(flags *pflag.FlagSet) {
	flags.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		if o := sc.findOption(name); o != nil {
			return pflag.NormalizedName(o.name)
		}
		if matches := sc.flagsWithPrefix(name); len(matches) == 1 && slices.Contains(sc.lmcacheFlags, matches[0]) {
			return pflag.NormalizedName(matches[0])
		}
		return pflag.NormalizedName(name)
	})
	flags.SortFlags = false // --help-all lists the flags in the order of the table.
	flags.String("config", "", "YAML configuration file, with flag names as keys")
	for _, o := range sc.options {
		flag := flags.VarPF(o, o.name, "", o.usage)
		if _, isBool := o.defaultValue.(bool); isBool {
			flag.NoOptDefVal = "true"
		}
	}
}

// flagsWithPrefix returns the names of the command's flags that start with prefix.
func (sc serverCommand) flagsWithPrefix(prefix string) []string {
	names := append(optionNames(sc.options), "config", "help")
	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, prefix) })
}

// findOption returns the option with the given name or LMCache key, or nil. It ignores case, and treats underscores
// as dashes.
func (sc serverCommand) findOption(key string) *option {
	key = dashed(key)
	for _, o := range sc.options {
		if key == o.name || o.lmcacheKey != "" && key == dashed(o.lmcacheKey) {
			return o
		}
	}
	return nil
}
