package executor

import (
	"fmt"

	"github.com/kvctrl/kvctrl/registry"
)

// Caveats returns the warnings that apply whenever the command has an effect on unmodified engines.
func (c Command) Caveats() []string { return c.caveats(plugins{}) }

// CaveatsIn is like Caveats, but omits the costs that the command's engines avoid with the plugin.
func (c Command) CaveatsIn(reg *registry.Registry) []string {
	tasks, err := plan(reg, &c)
	if err != nil {
		return c.Caveats()
	}
	return c.caveats(pluginsOf(&c, tasks))
}

// caveats returns a command's warnings, with the worst effect first.
func (c *Command) caveats(has plugins) (warnings []string) {
	bug := func(format string, args ...any) {
		warnings = append(warnings, fmt.Sprintf(format, args...)+". Install "+pluginName+" to fix this bug")
	}
	source := c.Source.Instance
	switch c.Kind {
	case registry.CommandClear:
		if !has.source && c.Source.Location == cpuBackend {
			bug("if a request reaches instance %q during a clear, LMCache can store wrong KV data for it, which "+
				"corrupts later answers. Clear only engines that get no requests", source)
		}
	case registry.CommandPin:
		if !has.source {
			bug("from LMCache 0.5.7, a pin lasts until instance %q restarts. An engine whose cache is full of pins "+
				"stops caching, or hangs if it has a disk", source)
		}
	case registry.CommandCompress:
		if !has.source {
			bug("compression destroys the values of an FP8 cache")
			bug("LMCache cannot load compressed chunks: until you decompress this prompt, a request that shares its "+
				"first chunk crashes instance %q", source)
		}
		warnings = append(warnings, "compression is lossy: once decompressed, this prompt can get different answers")
	case registry.CommandDecompress:
		if !has.source {
			bug("LMCache can neither evict nor move decompressed chunks, so they take memory beyond "+
				"max_local_cpu_size until instance %q restarts", source)
		}
	case registry.CommandMove:
		if c.deletes() && !has.source {
			bug("if a request on instance %q is waiting for chunks that a move deletes, LMCache can store wrong KV "+
				"data for it, which corrupts later answers. On a busy engine, copy instead", source)
		}
		if engines := c.unmodifiedEngines(has); engines != "" {
			bug("LMCache never evicts or frees moved chunks, so %s can lose that CPU memory until a restart. An "+
				"engine that runs out stops caching, or hangs if it has a disk", engines)
		}
	}
	return warnings
}

// unmodifiedEngines names those engines of a move that lack the plugin, or returns "".
func (c *Command) unmodifiedEngines(has plugins) string {
	switch {
	case has.source && has.dest:
		return ""
	case has.source:
		return fmt.Sprintf("%q", c.Dest.Instance)
	case has.dest || c.Source.Instance == c.Dest.Instance:
		return fmt.Sprintf("%q", c.Source.Instance)
	}
	return fmt.Sprintf("both %q and %q", c.Source.Instance, c.Dest.Instance)
}
