package settings

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"
)

// This file selects the settings of kvctrld serve and kvctrld coordinator from settingsTable, and defines their flags.

// Command describes a command that runs a replica.
type Command struct {
	Name          string
	servesEngines bool     // true if the replica listens for in-process engines
	CommonFlags   []string // flags that --help describes; it only names the others
	// lmcacheFlags are the flags of the LMCache command that this command replaces. They can be abbreviated, as
	// Python's argparse allows.
	lmcacheFlags        []string
	variablePrefixes    []string // prefixes of environment variables, in order of increasing precedence
	configFileVariables []string // variables that name the config file, in order of decreasing precedence

	// The fields below are set by Bind.
	Groups      []Group            // the groups that the command accepts
	Options     []*Option          // the options of all those groups
	finishers   []func(*loadState) // Group.finish of the whole table
	configPaths *configFlag
}

var Serve = Command{
	Name:          "serve",
	servesEngines: true,
	CommonFlags: []string{"config", "data-dir", "join", "peer-addr",
		"advertise-host", "coordinator-port", "auth-file", "tls-cert", "tls-key"},
	lmcacheFlags: []string{"config", "host", "port", "monitor-ports", "monitor-port",
		"health-check-interval", "lmcache-worker-timeout"},
	variablePrefixes:    []string{"LMCACHE_CONTROLLER_", "KVCTRL_"},
	configFileVariables: []string{"KVCTRL_CONFIG", "LMCACHE_CONTROLLER_CONFIG_FILE"},
}.Bind(new(Config))

var Coordinator = Command{
	Name: "coordinator",
	CommonFlags: []string{"config", "data-dir", "join", "bootstrap-expect", "peer-addr",
		"port", "api-key-file", "auth-file", "tls-cert", "tls-key"},
	lmcacheFlags:        optionNames(mpSettings(new(Config)).Options),
	variablePrefixes:    []string{"KVCTRL_"},
	configFileVariables: []string{"KVCTRL_CONFIG"},
}.Bind(new(Config))

// Bind sets c to the defaults, and returns a copy of sc whose options store their values in c.
func (sc Command) Bind(c *Config) Command {
	c.Controller = sc.servesEngines
	sc.Groups = nil
	sc.Options = nil
	sc.finishers = nil
	sc.configPaths = new(configFlag)
	for _, group := range settingsTable(c) {
		if group.finish != nil {
			sc.finishers = append(sc.finishers, group.finish)
		}
		if sc.servesEngines || !group.serveOnly {
			sc.Groups = append(sc.Groups, group)
			sc.Options = append(sc.Options, group.Options...)
		}
	}
	return sc
}

// AddFlags adds --config and one flag for each option. As in LMCache, a flag can also be spelled like its config key
// (--controller_port=9000), and LMCache's own flags can be shortened to a unique prefix.
func (sc Command) AddFlags(flags *pflag.FlagSet) {
	flags.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		if o := sc.FindOption(name); o != nil {
			return pflag.NormalizedName(o.Name)
		}
		if matches := sc.flagsWithPrefix(name); len(matches) == 1 && slices.Contains(sc.lmcacheFlags, matches[0]) {
			return pflag.NormalizedName(matches[0])
		}
		return pflag.NormalizedName(name)
	})
	flags.SortFlags = false // --help-all lists the flags in the order of the table.
	flags.Var(sc.configPaths, "config", "YAML configuration file, with flag names as keys")
	for _, o := range sc.Options {
		flag := flags.VarPF(o, o.Name, "", o.Usage)
		if _, isBool := o.defaultValue.(bool); isBool {
			flag.NoOptDefVal = "true"
		}
	}
}

// flagsWithPrefix returns the names of the command's flags that start with prefix.
func (sc Command) flagsWithPrefix(prefix string) []string {
	names := append(optionNames(sc.Options), "config", "help")
	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, prefix) })
}

// FindOption returns the option with the given name or LMCache key, or nil. It ignores case, and treats underscores
// as dashes.
func (sc Command) FindOption(key string) *Option {
	key = dashed(key)
	for _, o := range sc.Options {
		// Comparing the lengths first avoids most calls of dashed.
		isLMCacheKey := key != "" && len(key) == len(o.LMCacheKey) && key == dashed(o.LMCacheKey)
		if key == o.Name || isLMCacheKey {
			return o
		}
	}
	return nil
}
