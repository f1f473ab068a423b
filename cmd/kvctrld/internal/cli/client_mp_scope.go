package cli

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// engineAlternatives says, for the commands that act on MP servers, what to do for in-process engines instead.
var engineAlternatives = map[string]string{
	"pin":        "to pin on an engine, run kvctrld pin INSTANCE --tokens ...",
	"unpin":      "to unpin on an engine, run kvctrld unpin INSTANCE --tokens ...",
	"purge":      "to empty an engine's CPU cache or disk, run kvctrld clear INSTANCE[/LOCATION]",
	"prefetch":   copyAlternative,
	"drain":      copyAlternative,
	"warm":       copyAlternative,
	"quota":      "limit an engine with LMCache's max_local_cpu_size and max_local_disk_size",
	"storage":    "kvctrld instances shows what each engine stores",
	"chunk-size": "set the engines' chunk size with kvctrld serve --chunk-size",
}

const copyAlternative = "to copy a prompt between engines, run kvctrld move SOURCE DESTINATION --copy --tokens ..."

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
		err = c.explainMissingServers(err, alternative)
		isExplained := err != nil && strings.Contains(err.Error(), alternative)
		if !isExplained && c.seemsToCoverEngines(args) {
			warnf(cmd, "this command covers only MP servers, not the cluster's in-process engines; %s", alternative)
		}
		return err
	}
}

// explainMissingServers replaces an error that is due to the absence of MP servers with the alternative for engines.
// It returns any other err, including nil, unchanged.
func (c *clientCommand) explainMissingServers(err error, alternative string) error {
	if err == nil || len(c.replicas) == 0 {
		return err
	}
	takesEngine := oneOf(c.Name(), "pin", "unpin")
	switch {
	case takesEngine && errors.Is(err, errNoCoordinator) && c.servesOnlyEngines():
		return fmt.Errorf("no engine is named; %s", alternative)
	case takesEngine && errors.Is(err, errNoStoredModel) && c.hasOnlyEngines():
		return usageErrorf("no engine is named; %s", alternative)
	case errors.Is(err, errNoCoordinator) && c.servesOnlyEngines() && c.hasOnlyEngines():
		return fmt.Errorf("%s does not apply to in-process engines; %s", c.Name(), alternative)
	}
	return err
}

// servesOnlyEngines reports whether no replica in --addr has a port for MP servers.
func (c *clientCommand) servesOnlyEngines() bool {
	for _, probe := range c.replicas {
		if probe.Plane != replica.Engines || probe.Ports.Servers != 0 {
			return false
		}
	}
	return true
}

// hasOnlyEngines reports whether engines are registered, and no MP servers.
func (c *clientCommand) hasOnlyEngines() bool {
	return c.preferredReplica().Workers > 0 && c.preferredReplica().Servers == 0
}

// seemsToCoverEngines reports whether a user could expect this command to act on registered engines: it changes the
// whole fleet, or the fleet has nothing but engines.
func (c *clientCommand) seemsToCoverEngines(args []string) bool {
	if len(c.replicas) == 0 || c.preferredReplica().Workers == 0 {
		return false
	}
	switch c.Name() {
	case "pin", "unpin":
		return len(args) == 0 // With an argument, it does act on an engine.
	case "purge":
		return true
	case "quota", "chunk-size":
		return len(args) > 0 || c.hasOnlyEngines()
	}
	return c.hasOnlyEngines()
}
