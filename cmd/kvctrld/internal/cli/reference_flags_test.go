package cli

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// settingsPage generates the reference page with the settings of a server command.
func settingsPage(sc settings.Command) string {
	var p markdownPage
	fmt.Fprintf(&p, "# Settings of `kvctrld %s`\n\n", sc.Name)
	fmt.Fprintf(&p, "Set each setting with a flag, an environment variable, or a key in the YAML file that "+
		"`--config` or `KVCTRL_CONFIG` names. The YAML key is the flag name without the leading dashes. Flags "+
		"override environment variables, which override the file.")
	if sc.Name == "serve" {
		p.WriteString(" The setting names of LMCache's controller also work, in all three places and as `key=value` " +
			"arguments, for example `controller_port` and `LMCACHE_CONTROLLER_PORT`.")
	}
	fmt.Fprintf(&p,
		" [Configuration](../operating.md#configuration) has an example file.\n\n"+
			"Most deployments need only these settings: ")
	for i, name := range sc.CommonFlags {
		if i > 0 {
			p.WriteString(", ")
		}
		p.WriteString(inlineCode("--" + name))
	}
	p.WriteString(".\n")
	for _, g := range sc.Groups {
		fmt.Fprintf(&p, "\n## %s\n", strings.ToUpper(g.Title[:1])+g.Title[1:])
		p.header("Flag", "Type", "Default", "Environment variable", "Description")
		for _, o := range g.Options {
			defaultValue := o.String()
			if defaultValue == "false" {
				defaultValue = ""
			}
			text, upstream := o.Usage, ""
			if o.LMCacheKey != "" && strings.ReplaceAll(strings.ToLower(o.LMCacheKey), "_", "-") != o.Name {
				upstream = " LMCache name: " + inlineCode(o.LMCacheKey)
			}
			if upstream != "" {
				text += "." + upstream
			}
			p.row(inlineCode("--"+o.Name), o.Type(), inlineCode(defaultValue),
				inlineCode("KVCTRL_"+strings.ToUpper(strings.ReplaceAll(o.Name, "-", "_"))), text)
		}
	}
	return p.String()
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
