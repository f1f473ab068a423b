package cli

import (
	"strings"

	"github.com/spf13/cobra"
)

// engineAlternatives says, for the commands that act on MP servers, what to do for in-process engines instead.
var engineAlternatives = map[string]string{
	"pin":        "to pin on an engine, run kvctrld pin INSTANCE --tokens ...",
	"unpin":      "to unpin on an engine, run kvctrld unpin INSTANCE --tokens ...",
	"pins":       "kvctrld events lists the pins that were sent to engines",
	"purge":      clearAlternative,
	"delete":     clearAlternative,
	"prefetch":   copyAlternative,
	"drain":      copyAlternative,
	"warm":       copyAlternative,
	"quota":      "limit an engine with LMCache's max_local_cpu_size and max_local_disk_size",
	"storage":    "kvctrld instances shows what each engine stores",
	"chunk-size": "set the engines' chunk size with kvctrld serve --chunk-size",
}

const (
	clearAlternative = "to empty an engine's CPU cache, run kvctrld clear INSTANCE"
	copyAlternative  = "to copy a prompt between engines, run kvctrld move SOURCE DESTINATION --copy --tokens ..."
)

// addEngineWarning makes a command for MP servers warn, whether it succeeds or not, that it does not cover the
// registered in-process engines. It leaves other commands unchanged.
func (c *clientCommand) addEngineWarning() {
	alternative, isForServers := engineAlternatives[c.Name()]
	if !isForServers {
		return
	}
	run := c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error {
		err := run(cmd, args)
		isExplained := err != nil && strings.Contains(err.Error(), alternative)
		if !isExplained && c.seemsToCoverEngines(args) {
			warnf(cmd, "this command covers only MP servers, not the cluster's in-process engines; %s", alternative)
		}
		return err
	}
}

// seemsToCoverEngines reports whether a user could expect this command to act on registered engines: it changes the
// whole fleet, or the fleet has nothing but engines.
func (c *clientCommand) seemsToCoverEngines(args []string) bool {
	if len(c.replicas) == 0 || c.preferredReplica().Workers == 0 {
		return false
	}
	hasOnlyEngines := c.preferredReplica().Servers == 0
	switch c.Name() {
	case "pin", "unpin":
		return len(args) == 0 // With an argument, it does act on an engine.
	case "purge":
		return true
	case "quota", "chunk-size":
		return len(args) > 0 || hasOnlyEngines
	}
	return hasOnlyEngines
}
