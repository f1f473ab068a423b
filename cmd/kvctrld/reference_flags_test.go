package main

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// settingsPage lists the settings of a command that starts a replica.
func settingsPage(l serverCommand) string {
	var p page
	fmt.Fprintf(&p, "# Settings of `kvctrld %s`\n\n", l.name)
	fmt.Fprintf(&p, "Set each setting with a flag, an environment variable, or a key in the YAML file that "+
		"`--config` or `KVCTRL_CONFIG` names. The YAML key is the flag name without the leading dashes. Flags "+
		"override environment variables, which override the file.")
	if l.name == "serve" {
		p.WriteString(" The setting names of LMCache's controller also work, in all three places and as `key=value` " +
			"arguments, for example `controller_port` and `LMCACHE_CONTROLLER_PORT`.")
	}
	fmt.Fprintf(&p,
		" [Configuration](../configuration.md) has an example file.\n\n"+
			"Most deployments need only these settings: ")
	for i, name := range l.commonFlags {
		if i > 0 {
			p.WriteString(", ")
		}
		p.WriteString(code("--" + name))
	}
	p.WriteString(".\n")
	for _, g := range l.groups {
		fmt.Fprintf(&p, "\n## %s\n", strings.ToUpper(g.title[:1])+g.title[1:])
		p.head("Flag", "Type", "Default", "Environment variable", "Description")
		for _, o := range g.options {
			def := o.String()
			if def == "false" {
				def = ""
			}
			text, upstream := o.usage, ""
			if o.lmcacheKey != "" && dashed(o.lmcacheKey) != o.name {
				upstream = " LMCache name: " + code(o.lmcacheKey)
			}
			if upstream != "" {
				text += "." + upstream
			}
			p.row(code("--"+o.name), o.Type(), code(def),
				code("KVCTRL_"+strings.ToUpper(strings.ReplaceAll(o.name, "-", "_"))), text)
		}
	}
	return p.String()
}

var variable = regexp.MustCompile(`KVCTRL_[A-Z_]+`)

// commandsPage lists all other commands with their flags.
func commandsPage() string {
	var p page
	p.WriteString("# CLI reference\n\n" +
		"The server commands have their own pages: [`kvctrld serve`](serve.md) and [`kvctrld " +
		"coordinator`](coordinator.md). See also [Using the CLI](../cli.md).\n\n")
	all := newRemote("all", "", nil)
	prepare(all.Command)
	root := newRoot()
	p.head("Command", "Description")
	commands := listed(root)
	for _, cmd := range commands {
		title := strings.TrimPrefix(cmd.CommandPath(), "kvctrld ")
		p.row(fmt.Sprintf("[%s](#%s)", title, strings.ReplaceAll(title, " ", "-")), cmd.Short)
	}
	p.WriteString("\n## Flags of all client commands\n")
	flagTable(&p, all.Flags(), nil)
	for _, cmd := range commands {
		fmt.Fprintf(&p, "\n## %s\n", strings.TrimPrefix(cmd.CommandPath(), "kvctrld "))
		fmt.Fprintf(&p, "`%s`\n\n", strings.TrimSuffix(cmd.UseLine(), " [flags]"))
		fmt.Fprintf(&p, "%s\n", description(cmd))
		if cmd.Example != "" {
			fmt.Fprintf(&p, "\n```sh%s\n```\n", strings.ReplaceAll("\n"+cmd.Example, "\n  ", "\n"))
		}
		flagTable(&p, cmd.Flags(), all.Flags())
	}
	return p.String()
}

// listed returns the commands of the groups, in their order, with those below them.
func listed(root *cobra.Command) (all []*cobra.Command) {
	for _, g := range commandGroups {
		for _, name := range strings.Fields(g.commands + " " + g.others) {
			cmd, _, err := root.Find([]string{name})
			if err != nil || cmd == root || oneOf(name, "serve", "coordinator") {
				continue
			}
			all = append(append(all, cmd), below(cmd)...)
		}
	}
	return all
}

func flagTable(p *page, flags, without *pflag.FlagSet) {
	var rows [][]string
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" || f.Hidden {
			return
		}
		if without != nil {
			if same := without.Lookup(f.Name); same != nil && same.Usage == f.Usage {
				return
			}
		}
		def := f.DefValue
		if oneOf(def, "false", "0", "[]") {
			def = ""
		}
		name := code("--" + f.Name)
		if f.Shorthand != "" {
			name = code("-"+f.Shorthand) + " " + name
		}
		rows = append(rows, []string{name, code(def), code(variable.FindString(f.Usage)), f.Usage})
	})
	if len(rows) == 0 {
		return
	}
	p.WriteString("\n")
	p.head("Flag", "Default", "Environment variable", "Description")
	for _, r := range rows {
		p.row(r...)
	}
}
