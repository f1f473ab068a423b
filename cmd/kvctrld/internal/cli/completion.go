package cli

import (
	"context"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// This file completes arguments and flag values in the shell. Completions are selected by the name of the flag, or by
// the argument's placeholder in the usage line, so a new command gets them by using the same names.

// completionTimeout limits the requests for one completion, during which the shell is blocked. Tests raise it.
var completionTimeout = 2 * time.Second

// flagChoices are the values of the flags that take one of a few words.
var flagChoices = map[string][]string{
	"consistency":     {"stale", "bounded", "linearizable"},
	"event-transport": {"http", "kafka"},
	"hash-algorithm":  {"blake3", "builtin", "sha256", "sha256_cbor", "xxhash", "xxhash_cbor"},
	"kind":            strings.Fields(strings.Trim(fmt.Sprint(registry.CommandKinds), "[]")),
	"log-format":      {"text", "json"},
	"log-level":       {"trace", "debug", "info", "warn", "error"},
	"log-store":       {"bolt", "wal"},
	"method":          {"cachegen"},
	"output":          {"table", "json"},
	"status":          {"pending", "running", "done", "partial", "failed", "timed_out", "interrupted"},
	"tier":            {"l1", "l2", "all"},
	"time-unit":       {"auto", "s", "ms", "us", "ns"},
}

// installCompletions registers the completions when the shell asks for one. cobra keeps them in a global table, which
// would otherwise retain every command tree that the process builds.
func installCompletions(root *cobra.Command, clients []*clientCommand) {
	root.PersistentPreRun = func(running *cobra.Command, _ []string) {
		if running.Name() != cobra.ShellCompRequestCmd {
			return
		}
		for _, c := range clients {
			c.addNameCompletions()
		}
		for _, cmd := range allSubcommands(root) {
			addChoiceCompletions(cmd)
		}
	}
}

// addChoiceCompletions makes the shell offer flagChoices for the flags of cmd.
func addChoiceCompletions(cmd *cobra.Command) {
	for name, choices := range flagChoices {
		if f := cmd.Flags().Lookup(name); f != nil && f.Name == name {
			// The only possible error is that the command has registered a completion of its own.
			_ = cmd.RegisterFlagCompletionFunc(name,
				cobra.FixedCompletions(choices, cobra.ShellCompDirectiveNoFileComp))
		}
	}
}

// addNameCompletions makes the shell offer the names that the cluster knows, such as those of servers and tenants.
func (c *clientCommand) addNameCompletions() {
	models := c.lister(replica.Servers, "/directory/models", "models", "model_name")
	salts := c.lister(replica.Servers, "/directory/models", "models", "cache_salt")
	servers := c.lister(replica.Servers, "/instances", "instances", "instance_id")
	engines := c.lister(replica.Engines, "/instances", "instances", "instance_id")
	instances := func() []string { return append(servers(), engines()...) }
	switch c.Name() {
	case "drain", "prefetch", "scan", "undrain", "warm":
		instances = servers
	case "clear", "compress", "decompress", "health", "pin", "pins", "unpin", "workers":
		instances = engines
	}

	byFlag := map[string]func() []string{
		"instance": instances, "prefetch-to": servers, "model": models, "salt": salts, "tenant": salts,
	}
	if c.Name() == "unpin" {
		byFlag["id"] = c.lister(replica.Servers, "/cache/pin-objects", "pins", "pin_id")
	}
	for name, list := range byFlag {
		if c.Flags().Lookup(name) != nil {
			_ = c.RegisterFlagCompletionFunc(name,
				func(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
					return c.complete(list, prefix), cobra.ShellCompDirectiveNoFileComp
				})
		}
	}

	tenants := c.lister(replica.Servers, "/quota", "by_cache_salt", "cache_salt")
	byPlaceholder := map[string]func() []string{
		"INSTANCE": instances, "FROM": instances, "TO": instances, "PATTERN": instances,
		"NODE":   c.lister(anyPlane, "/admin/status", "nodes", "node_id"),
		"ID":     c.lister(anyPlane, "/events", "events", "event_id"),
		"TENANT": func() []string { return append(tenants(), unsaltedTenant, otherTenants) },
	}
	placeholders, _ := argumentNames(c.Use)
	c.ValidArgsFunction = func(_ *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) >= len(placeholders) {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		placeholder, _, _ := strings.Cut(strings.Trim(placeholders[len(args)], "[]"), "[")
		switch list := byPlaceholder[placeholder]; {
		case list != nil:
			return c.complete(list, prefix), cobra.ShellCompDirectiveNoFileComp
		case oneOf(placeholder, "FILE", "DIR", "PATH"):
			return nil, cobra.ShellCompDirectiveDefault
		}
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
}

// lister returns a function that requests a route, and returns one field of each object in an array of the response.
// The function returns nothing if the request fails.
func (c *clientCommand) lister(plane replica.Plane, path, array, field string) func() []string {
	return func() (names []string) {
		response, _ := decodeResponse[jsonObject](c.get(plane, path))
		for _, item := range fieldOf[[]jsonObject](response, array) {
			names = append(names, fieldOf[string](item, field))
		}
		return names
	}
}

// plainName matches the names that mean nothing to a shell. Servers and tenants choose their own names, and
// completion scripts may expand them.
var plainName = regexp.MustCompile(`^[\pL\pN_][\pL\pN_.:/@+=,-]*$`)

// complete returns the sorted names from list that start with prefix.
func (c *clientCommand) complete(list func() []string, prefix string) []string {
	ctx, cancel := context.WithTimeout(c.Context(), completionTimeout)
	defer cancel()
	c.SetContext(ctx)
	c.SetErr(io.Discard)
	names := slices.DeleteFunc(list(), func(name string) bool {
		return !strings.HasPrefix(name, prefix) || !plainName.MatchString(name)
	})
	slices.Sort(names)
	return slices.Compact(names)
}
