package cli

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// servePage generates the reference page with the settings of kvctrld serve.
func servePage() string {
	var p markdownPage
	p.WriteString("# Settings of `kvctrld serve`\n\n" +
		"Set each setting with a flag, an environment variable, or a key in the YAML file that `--config` or " +
		"`KVCTRL_CONFIG` names. The YAML key is the flag name without the leading dashes. Flags override environment " +
		"variables, which override the file. The setting names of LMCache's controller also work, in all three " +
		"places and as `key=value` arguments, for example `controller_port` and `LMCACHE_CONTROLLER_PORT`. " +
		"See also the [rules](configuration.md), and an [example file](without-init.md#three-nodes-without-tls).\n\n")
	fmt.Fprintf(&p, "Most deployments need only these settings: %s.\n", flagList(settings.Serve.CommonFlags))
	for _, g := range settings.Serve.Groups {
		fmt.Fprintf(&p, "\n## %s\n", groupHeading(g))
		writeSettingsTable(&p, g.Options)
	}
	return p.String()
}

// coordinatorPage generates the reference page for kvctrld coordinator. It lists only the settings that differ from
// those of kvctrld serve.
func coordinatorPage() string {
	var sections, missing []string
	for _, g := range settings.Serve.Groups {
		isSame := func(other settings.Group) bool { return other.Title == g.Title }
		if !slices.ContainsFunc(settings.Coordinator.Groups, isSame) {
			continue
		}
		anchor := strings.ReplaceAll(strings.ToLower(g.Title), " ", "-")
		sections = append(sections, fmt.Sprintf("[%s](serve.md#%s)", groupHeading(g), anchor))
		for _, o := range g.Options {
			if settings.Coordinator.FindOption(o.Name) == nil {
				missing = append(missing, o.Name)
			}
		}
	}
	var p markdownPage
	fmt.Fprintf(&p, "# Settings of `kvctrld coordinator`\n\n"+
		"`kvctrld coordinator` serves only MP servers. It takes the settings of [`kvctrld serve`](serve.md) in these "+
		"sections: %s.\n\nIt does not accept %s. These settings differ:\n\n",
		strings.Join(sections, ", "), flagList(missing))
	writeSettingsTable(&p, slices.DeleteFunc(slices.Clone(settings.Coordinator.Options), func(o *settings.Option) bool {
		same := settings.Serve.FindOption(o.Name)
		return same != nil && slices.Equal(settingRow(same), settingRow(o))
	}))
	return p.String()
}

func groupHeading(g settings.Group) string { return strings.ToUpper(g.Title[:1]) + g.Title[1:] }

func flagList(names []string) string { return "`--" + strings.Join(names, "`, `--") + "`" }

func writeSettingsTable(p *markdownPage, options []*settings.Option) {
	p.header("Flag", "Type", "Default", "Environment variable", "Description")
	for _, o := range options {
		p.row(settingRow(o)...)
	}
}

func settingRow(o *settings.Option) []string {
	defaultValue := o.String()
	if defaultValue == "false" {
		defaultValue = ""
	}
	text := o.Usage
	if o.LMCacheKey != "" && strings.ReplaceAll(strings.ToLower(o.LMCacheKey), "_", "-") != o.Name {
		text += ". LMCache name: " + inlineCode(o.LMCacheKey)
	}
	return []string{inlineCode("--" + o.Name), o.Type(), inlineCode(defaultValue),
		inlineCode("KVCTRL_" + strings.ToUpper(strings.ReplaceAll(o.Name, "-", "_"))), text}
}

// commandsPage generates the reference page for all commands except the server commands.
func commandsPage() string {
	var p markdownPage
	p.WriteString("# CLI reference\n\n" +
		"The server commands have their own pages: [`kvctrld serve`](serve.md) and [`kvctrld " +
		"coordinator`](../mp/reference/coordinator.md). See also [Using the CLI](../cli.md).\n\n")
	shared := newClientCommand("all", "", nil)
	configureParsing(shared.Command)
	root := newRootCommand()
	p.header("Command", "Description")
	commands := documentedCommands(root)
	for _, cmd := range commands {
		title := commandTitle(cmd)
		p.row(fmt.Sprintf("[%s](#%s)", title, strings.ReplaceAll(title, " ", "-")), cmd.Short)
	}
	common := flagRows(shared.Flags())
	p.WriteString("\n## Flags of all client commands\n")
	writeFlagTable(&p, common)

	own := func(cmd *cobra.Command) []flagRow {
		return slices.DeleteFunc(flagRows(cmd.Flags()), func(f flagRow) bool { return slices.Contains(common, f) })
	}
	users := map[flagRow][]string{}
	for _, cmd := range commands {
		for _, f := range own(cmd) {
			users[f] = append(users[f], commandTitle(cmd))
		}
	}
	maps.DeleteFunc(users, func(_ flagRow, names []string) bool { return len(names) < minSharingCommands })
	writeSharedFlags(&p, users)

	for _, cmd := range commands {
		fmt.Fprintf(&p, "\n## %s\n", commandTitle(cmd))
		fmt.Fprintf(&p, "`%s`\n\n", strings.TrimSuffix(cmd.UseLine(), " [flags]"))
		fmt.Fprintf(&p, "%s\n", longDescription(cmd))
		if cmd.Example != "" {
			fmt.Fprintf(&p, "\n```sh%s\n```\n", strings.ReplaceAll("\n"+cmd.Example, "\n  ", "\n"))
		}
		var listed []flagRow
		var mentioned []string
		for _, f := range own(cmd) {
			if users[f] == nil {
				listed = append(listed, f)
			} else {
				mentioned = append(mentioned, f.name)
			}
		}
		writeFlagTable(&p, listed)
		if len(mentioned) > 0 {
			fmt.Fprintf(&p, "\n[Shared flags](#shared-flags): %s.\n", flagList(mentioned))
		}
	}
	return p.String()
}

// minSharingCommands is the number of commands from which a flag that they all have is described only once.
const minSharingCommands = 3

func commandTitle(cmd *cobra.Command) string {
	return strings.TrimPrefix(cmd.CommandPath(), "kvctrld ")
}

// writeSharedFlags writes the section about the flags that several commands have, given the names of those commands.
func writeSharedFlags(p *markdownPage, users map[flagRow][]string) {
	p.WriteString("\n## Shared flags\n\n")
	p.header("Flag", "Default", "Description", "Commands")
	for _, f := range slices.SortedFunc(maps.Keys(users), func(a, b flagRow) int {
		return cmp.Or(cmp.Compare(a.name, b.name), slices.Compare(users[a], users[b]))
	}) {
		p.row(append(f.cells(), strings.Join(users[f], ", "))...)
	}
}

// documentedCommands returns the commands of commandsPage, in the order of commandGroups, each with its subcommands.
func documentedCommands(root *cobra.Command) (all []*cobra.Command) {
	for _, g := range commandGroups {
		for _, name := range strings.Fields(g.described + " " + g.nameOnly) {
			cmd, _, err := root.Find([]string{name})
			if err != nil || cmd == root || oneOf(name, "serve", "coordinator") {
				continue
			}
			all = append(append(all, cmd), allSubcommands(cmd)...)
		}
	}
	return all
}

// flagRow is what the reference says about a flag.
type flagRow struct{ name, shorthand, defaultValue, usage string }

func flagRows(flags *pflag.FlagSet) (rows []flagRow) {
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Name != "help" && !f.Hidden {
			rows = append(rows, flagRow{f.Name, f.Shorthand, f.DefValue, f.Usage})
		}
	})
	return rows
}

func (f flagRow) cells() []string {
	name, defaultValue := inlineCode("--"+f.name), f.defaultValue
	if f.shorthand != "" {
		name = inlineCode("-"+f.shorthand) + " " + name
	}
	if oneOf(defaultValue, "false", "0", "[]") {
		defaultValue = ""
	}
	return []string{name, inlineCode(defaultValue), f.usage}
}

// writeFlagTable writes a table of flags, unless there are none.
func writeFlagTable(p *markdownPage, rows []flagRow) {
	if len(rows) > 0 {
		p.WriteString("\n")
		p.header("Flag", "Default", "Description")
	}
	for _, f := range rows {
		p.row(f.cells()...)
	}
}
