package executor

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

const pluginName = "the engine plugin kvctrl-lmcache"

// Caveats returns the warnings that apply whenever the command has an effect on unmodified engines.
func (c Command) Caveats() []string { return c.caveats(false, false) }

// CaveatsIn is like Caveats, but omits the costs that the command's engines avoid with the plugin.
func (c Command) CaveatsIn(reg *registry.Registry) []string {
	tasks, err := plan(reg, &c)
	if err != nil {
		return c.Caveats()
	}
	return c.caveats(pluginsOf(&c, tasks))
}

func (c *Command) caveats(sourcePlugin, destPlugin bool) []string {
	var cost string
	switch {
	case c.Kind == registry.CommandPin:
		return []string{"from LMCache 0.5.7, a pin lasts until the engine restarts, and no command releases it"}
	case c.Kind == registry.CommandCompress && !sourcePlugin:
		cost = fmt.Sprintf("LMCache cannot load compressed chunks: until you decompress this prompt, a request that "+
			"shares its first chunk crashes instance %q", c.Source.Instance)
	case c.Kind == registry.CommandDecompress && !sourcePlugin:
		cost = fmt.Sprintf("LMCache can neither evict nor move decompressed chunks, so they take memory beyond "+
			"max_local_cpu_size until instance %q restarts", c.Source.Instance)
	case c.Kind == registry.CommandMove && !(sourcePlugin && destPlugin):
		engines := fmt.Sprintf("both %q and %q", c.Source.Instance, c.Dest.Instance)
		if sourcePlugin {
			engines = fmt.Sprintf("%q", c.Dest.Instance)
		} else if destPlugin || c.Source.Instance == c.Dest.Instance {
			engines = fmt.Sprintf("%q", c.Source.Instance)
		}
		cost = fmt.Sprintf("LMCache never evicts or frees moved chunks, so %s can lose that CPU memory until a "+
			"restart. An engine that runs out stops caching, or hangs if it has a disk", engines)
	default:
		return nil
	}
	warnings := []string{cost + ". Install " + pluginName + " to fix this bug"}
	if c.deletes() && !sourcePlugin {
		warnings = append(warnings, fmt.Sprintf("if a request on instance %q is waiting for chunks that a move "+
			"deletes, LMCache can store wrong KV data for it, which corrupts later answers. On a busy engine, copy "+
			"instead, or install the plugin", c.Source.Instance))
	}
	return warnings
}

// pluginsOf reports whether the plugin handles a command on all ranks of the source, and of the destination. It leaves
// backends other than the CPU cache and the local disk to LMCache.
func pluginsOf(c *Command, tasks []task) (source, dest bool) {
	isRepaired := c.Source.Location == cpuBackend || c.Source.Location == diskBackend
	source = isRepaired && !slices.ContainsFunc(tasks, func(t task) bool { return !t.source.Plugin })
	dest = !slices.ContainsFunc(tasks, func(t task) bool { return !t.partner.Plugin })
	return source, dest
}
