package cli

import (
	"fmt"
	"regexp"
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
		"[Configuration](../operating.md#configuration) has an example file.\n\n")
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

var envVariablePattern = regexp.MustCompile(`KVCTRL_[A-Z_]+`)

// commandsPage generates the reference page for all commands except the server commands.
func commandsPage() string {
	var p markdownPage
	p.WriteString("# CLI reference\n\n" +
		"The server commands have their own pages: [`kvctrld serve`](serve.md) and [`kvctrld " +
		"coordinator`](coordinator.md). See also [Using the CLI](../cli.md).\n\n")
	shared := newClientCommand("all", "", nil)
	configureParsing(shared.Command)
	root := newRootCommand()
	p.header("Command", "Description")
	commands := documentedCommands(root)
	for _, cmd := range commands {
		title := strings.TrimPrefix(cmd.CommandPath(), "kvctrld ")
		p.row(fmt.Sprintf("[%s](#%s)", title, strings.ReplaceAll(title, " ", "-")), cmd.Short)
	}
	p.WriteString("\n## Flags of all client commands\n")
	writeFlagTable(&p, shared.Flags(), nil)
	for _, cmd := range commands {
		fmt.Fprintf(&p, "\n## %s\n", strings.TrimPrefix(cmd.CommandPath(), "kvctrld "))
		fmt.Fprintf(&p, "`%s`\n\n", strings.TrimSuffix(cmd.UseLine(), " [flags]"))
		fmt.Fprintf(&p, "%s\n", longDescription(cmd))
		if cmd.Example != "" {
			fmt.Fprintf(&p, "\n```sh%s\n```\n", strings.ReplaceAll("\n"+cmd.Example, "\n  ", "\n"))
		}
		writeFlagTable(&p, cmd.Flags(), shared.Flags())
	}
	return p.String()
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

// writeFlagTable writes a table of flags to p. It omits flags that are also in shared with the same description.
func writeFlagTable(p *markdownPage, flags, shared *pflag.FlagSet) {
	var rows [][]string
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" || f.Hidden {
			return
		}
		if shared != nil {
			if same := shared.Lookup(f.Name); same != nil && same.Usage == f.Usage {
				return
			}
		}
		defaultValue := f.DefValue
		if oneOf(defaultValue, "false", "0", "[]") {
			defaultValue = ""
		}
		name := inlineCode("--" + f.Name)
		if f.Shorthand != "" {
			name = inlineCode("-"+f.Shorthand) + " " + name
		}
		rows = append(rows,
			[]string{name, inlineCode(defaultValue), inlineCode(envVariablePattern.FindString(f.Usage)), f.Usage})
	})
	if len(rows) == 0 {
		return
	}
	p.WriteString("\n")
	p.header("Flag", "Default", "Environment variable", "Description")
	for _, r := range rows {
		p.row(r...)
	}
}
