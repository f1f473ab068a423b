package cli

import (
	"cmp"
	"fmt"
	"maps"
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
		"Each setting is a flag, an environment variable and a key in the YAML file: for example, `--data-dir`, " +
		"`KVCTRL_DATA_DIR` and `data-dir`. See the [rules](configuration.md) for their precedence and syntax, and an " +
		"[example file](without-init.md#three-nodes-without-tls).\n\n")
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
	p.header("Flag", "Type", "Default", "Description")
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
	return []string{inlineCode("--" + o.Name), o.Type(), inlineCode(defaultValue), text}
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
	p.header("Group", "Commands")
	var commands []*cobra.Command
	for _, g := range commandGroups {
		var links []string
		for _, cmd := range documentedCommands(root, g.described+" "+g.nameOnly) {
			commands = append(commands, cmd)
			links = append(links, commandLink(cmd))
		}
		p.row(g.title, strings.Join(links, ", "))
	}
	common := flagRows(shared.Flags())
	p.WriteString("\n## Flags of all client commands\n")
	writeFlagTable(&p, common)

	own := func(cmd *cobra.Command) []flagRow {
		// The simulator has many flags, none of which is needed to operate a cluster.
		if cmd.Name() == "simulate" {
			return nil
		}
		return slices.DeleteFunc(flagRows(cmd.Flags()), func(f flagRow) bool { return slices.Contains(common, f) })
	}
	users := map[flagRow][]*cobra.Command{}
	for _, cmd := range commands {
		for _, f := range own(cmd) {
			users[f] = append(users[f], cmd)
		}
	}
	writeSharedFlags(&p, users)

	for _, cmd := range commands {
		fmt.Fprintf(&p, "\n## %s\n", commandTitle(cmd))
		fmt.Fprintf(&p, "`%s`\n\n", strings.TrimSuffix(cmd.UseLine(), " [flags]"))
		fmt.Fprintf(&p, "%s\n", referenceDescription(cmd))
		if cmd.Example != "" {
			fmt.Fprintf(&p, "\n```sh%s\n```\n", strings.ReplaceAll("\n"+cmd.Example, "\n  ", "\n"))
		}
		writeCommandFlags(&p, cmd, own(cmd), users)
	}
	return p.String()
}

// commandsPages divides commandsPage, whose last group has the commands that only MP servers need.
func commandsPages() (shared, ofServers string) {
	first := "\n## " + strings.Fields(commandGroups[len(commandGroups)-1].described)[0] + "\n"
	shared, ofServers, _ = strings.Cut(commandsPage(), first)
	ofServers = "# Commands for MP servers\n\nThe [CLI reference](commands.md) has the other commands, and the " +
		"[flags of all client commands](#flags-of-all-client-commands).\n" + first + ofServers
	linkAcross := func(page, other string) string {
		return regexp.MustCompile(`\]\(#[\w-]+\)`).ReplaceAllStringFunc(page, func(link string) string {
			for line := range strings.Lines(page) {
				title, isHeading := strings.CutPrefix(strings.TrimSpace(line), "## ")
				if isHeading && link == "](#"+anchorOf(title)+")" {
					return link
				}
			}
			return "](" + other + strings.TrimPrefix(link, "](")
		})
	}
	return linkAcross(shared, "../mp/reference/commands.md"), linkAcross(ofServers, "commands.md")
}

const unmodifiedPrecautions = "and the [precautions](without-plugin.md#commands) for engines without the plugin"

// commandPages has links to the pages that explain a command at least as fully as its help does.
var commandPages = map[string]string{
	"agent":      "[its reference](../mp/reference/agent.md)",
	"bench":      "`kvctrld bench --help` for the subcommands",
	"chunk-size": "[Chunk size](../mp/servers.md#chunk-size), because a change clears the index and releases all pins",
	"clear":      "[Clearing](../engines.md#clearing), " + unmodifiedPrecautions,
	"compress":   "[Compression](engine-plugin.md#compression), " + unmodifiedPrecautions,
	"diagnose":   "[Troubleshooting](../troubleshooting.md#a-lookup-finds-nothing)",
	"drain": "[Draining a server](../mp/draining.md#draining-a-server) and the " +
		"[exit codes](../mp/reference/codes.md#drain-exit-codes)",
	"estimate": "[the guide](../mp/evaluating.md#estimate-the-gain) and the " +
		"[input formats](../mp/reference/estimate.md#input)",
	"instances": "[Checking the result](../mp/servers.md#checking-the-result) for the columns of MP servers",
	"lookup":    "[Specifying a prompt](../cli.md#specifying-a-prompt)",
	"move": "moves between [engines](../engines.md#commands) and between [MP servers](../mp/prompts.md#move), " +
		unmodifiedPrecautions,
	"purge": "[the procedure](../mp/storage.md#purging-a-tenant-or-a-model) and the " +
		"[exit codes](codes.md#cli-exit-codes)",
	"quota": "[Tenant quotas](../mp/storage.md#tenant-quotas)",
	"unpin": "how to release the pins of MP servers [by ID](../mp/prompts.md#listing-and-releasing-pins) or " +
		"[by prompt](../mp/reference/pins.md#releasing-by-prompt)",
	"pins": "pins on [engines](engine-plugin.md#pins) and the " +
		"[kinds of pin](../mp/reference/pins.md#kinds-of-pin) on MP servers",
	"pin":      "pins on [engines](../engines.md#pins) and on [MP servers](../mp/prompts.md#pinning-a-prompt)",
	"relay":    "[Without the agent](../mp/reference/agent.md#without-the-agent)",
	"scan":     "[Scans and disks](../mp/reference/scan.md)",
	"simulate": "the [tutorial](../controller.md#start-a-cluster), and `--help` for the flags",
	"storage":  "[Listing the pools](../mp/storage.md#listing-the-pools)",
	"verify":   "[Verifying engines](verify.md)",
	"warm":     "[Warming a new server](../mp/draining.md#warming-a-new-server)",
}

// referenceDescription returns a command's help, or only its first paragraph if another page has the rest.
func referenceDescription(cmd *cobra.Command) string {
	link, ok := commandPages[commandTitle(cmd)]
	if !ok {
		return longDescription(cmd)
	}
	summary, _, _ := strings.Cut(longDescription(cmd), "\n\n")
	return summary + " See " + link + "."
}

// minSharingCommands is the number of commands from which a flag that they all have is described only once.
const minSharingCommands = 3

func commandTitle(cmd *cobra.Command) string {
	return strings.TrimPrefix(cmd.CommandPath(), "kvctrld ")
}

func commandLink(cmd *cobra.Command) string {
	return fmt.Sprintf("[%s](#%s)", commandTitle(cmd), anchorOf(commandTitle(cmd)))
}

// writeSharedFlags writes the section about the flags that several commands have, given the commands of each flag.
func writeSharedFlags(p *markdownPage, users map[flagRow][]*cobra.Command) {
	flags := slices.SortedFunc(maps.Keys(users), func(a, b flagRow) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.usage, b.usage))
	})
	p.WriteString("\n## Shared flags\n\nEach command lists which of these it accepts.\n")
	writeFlagTable(p, slices.DeleteFunc(flags, func(f flagRow) bool { return len(users[f]) < minSharingCommands }))
}

// writeCommandFlags describes a command's flags, given the commands of each flag. To avoid repetition, it only names
// two kinds of flag, with a link to their description: the shared flags, and flags that an earlier command has
// described, if there are several of that command.
func writeCommandFlags(p *markdownPage, cmd *cobra.Command, flags []flagRow, users map[flagRow][]*cobra.Command) {
	isShared := func(f flagRow) bool { return len(users[f]) >= minSharingCommands }
	firstUser := func(f flagRow) *cobra.Command { return users[f][0] }
	countByFirstUser := map[*cobra.Command]int{}
	for _, f := range flags {
		if !isShared(f) {
			countByFirstUser[firstUser(f)]++
		}
	}

	var described []flagRow
	namesByLink := map[string][]string{}
	for _, f := range flags {
		switch first := firstUser(f); {
		case isShared(f):
			const link = "[Shared flags](#shared-flags)"
			namesByLink[link] = append(namesByLink[link], f.name)
		case first != cmd && countByFirstUser[first] > 1:
			link := "As for " + commandLink(first)
			namesByLink[link] = append(namesByLink[link], f.name)
		default:
			described = append(described, f)
		}
	}
	writeFlagTable(p, described)
	for _, link := range slices.Sorted(maps.Keys(namesByLink)) {
		fmt.Fprintf(p, "\n%s: %s.\n", link, flagList(namesByLink[link]))
	}
}

// documentedCommands returns those of the space-separated commands that commandsPage has, each with its subcommands.
func documentedCommands(root *cobra.Command, names string) (all []*cobra.Command) {
	for name := range strings.FieldsSeq(names) {
		cmd, _, err := root.Find([]string{name})
		if err != nil || cmd == root || oneOf(name, "serve", "coordinator") {
			continue
		}
		all = append(all, cmd)
		if name != "bench" { // Its subcommands are not needed to operate a cluster, and their help describes them.
			all = append(all, allSubcommands(cmd)...)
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
