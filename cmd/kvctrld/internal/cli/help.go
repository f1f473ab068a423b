package cli

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// This file formats the help of the root command and of the server commands so that each fits on one screen.

// helpWidth is the maximum line length of help texts, in columns.
const helpWidth = 98

// commandGroups are the sections of kvctrld --help. Every visible command is in one section.
var commandGroups = []struct {
	title     string
	described string // space-separated commands that are listed with their description
	nameOnly  string // space-separated commands that are listed by name only
}{
	{title: "Setup and tools", described: "init serve",
		nameOnly: "alive bench check-config completion help simulate version"},
	{title: "Prompts", described: "lookup diagnose move pin unpin clear compress", nameOnly: "decompress delete pins"},
	{title: "Fleet", described: "instances verify forget", nameOnly: "check-finish events health workers"},
	{title: "Cluster", described: "status join leave backup restore",
		nameOnly: "detach digest inspect snapshot transfer"},
	{title: "Only for MP servers, LMCache's multiprocess mode", described: "agent storage drain quota purge",
		nameOnly: "chunk-size coordinator estimate prefetch relay scan undrain warm"},
}

// installHelp replaces cobra's help: the root command lists commandGroups, and the help of every other command is
// wrapped at helpWidth.
func installHelp(root *cobra.Command) {
	defaultHelp := root.HelpFunc()
	defaultUsage := root.UsageFunc()
	template := root.UsageTemplate()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		cmd.SetOut(unescaped(cmd.OutOrStdout())) // A running command can print its own help.
		if cmd == root {
			printRootHelp(cmd.OutOrStdout(), root)
			return
		}
		cmd.Long = reflowParagraphs(longDescription(cmd))
		defaultHelp(cmd, args)
	})
	root.SetUsageFunc(func(cmd *cobra.Command) error { // cobra calls this for an unknown help topic.
		if cmd == root {
			printRootHelp(cmd.OutOrStderr(), root)
			return nil
		}
		// Replace cobra's list of flags with flagSections, as a string constant in the template.
		cmd.SetUsageTemplate(strings.Replace(template, "Flags:\n{{.LocalFlags.FlagUsages",
			"{{"+strconv.Quote(flagSections(cmd.LocalFlags())), 1))
		return defaultUsage(cmd)
	})
}

// generalFlags are the flags that all client commands have.
var generalFlags = []string{"addr", "cacert", "cert", "help", "json", "key", "output", "timeout", "token-file"}

// flagSections describes a command's flags. For a client command, its own flags come first, in a separate section.
func flagSections(flags *pflag.FlagSet) string {
	var own, general pflag.FlagSet
	isClient := flags.Lookup("addr") != nil && flags.Lookup("json") != nil
	flags.VisitAll(func(f *pflag.Flag) {
		if isClient && slices.Contains(generalFlags, f.Name) {
			general.AddFlag(f)
		} else {
			own.AddFlag(f)
		}
	})
	var sections []string
	if own.HasAvailableFlags() {
		sections = append(sections, "Flags:\n"+own.FlagUsagesWrapped(helpWidth))
	}
	if general.HasAvailableFlags() {
		sections = append(sections, "General flags:\n"+general.FlagUsagesWrapped(helpWidth))
	}
	return strings.Join(sections, "\n")
}

// longDescription returns a command's long description, or its summary as a sentence.
func longDescription(cmd *cobra.Command) string {
	if cmd.Long != "" || cmd.Short == "" {
		return cmd.Long
	}
	return strings.ToUpper(cmd.Short[:1]) + cmd.Short[1:] + "."
}

// printRootHelp prints the output of kvctrld --help: the commands, grouped as in commandGroups.
func printRootHelp(w io.Writer, root *cobra.Command) {
	fmt.Fprintf(w, "kvctrld is the server and the CLI of kvctrl, a %s.\n", root.Short)
	for _, group := range commandGroups {
		fmt.Fprintf(w, "\n%s\n", group.title)
		for name := range strings.FieldsSeq(group.described) {
			cmd, _, err := root.Find([]string{name})
			must(err)
			fmt.Fprintf(w, "  %-12s %s\n", name, cmd.Short)
		}
		fmt.Fprintf(w, "  also: %s\n", strings.ReplaceAll(group.nameOnly, " ", ", "))
	}
	fmt.Fprintln(w, "\nRun \"kvctrld COMMAND --help\" for the flags and examples of a command.")
}

// setServerHelp makes --help of a server command describe the common flags and only name the others. It also adds
// --help-all, which describes every flag, and returns a pointer to that flag's value.
func setServerHelp(cmd *cobra.Command, sc settings.Command) (helpAll *bool) {
	helpAll = cmd.Flags().Bool("help-all", false, "show all flags with their descriptions")
	cmd.SetHelpFunc(func(cmd *cobra.Command, _ []string) {
		cmd.SetOut(unescaped(cmd.OutOrStdout()))
		if *helpAll {
			new(cobra.Command).HelpFunc()(cmd, nil)
			return
		}
		w := cmd.OutOrStdout()
		fmt.Fprintf(w, "%s\n\nUsage: %s\n", cmd.Long, cmd.UseLine())
		fmt.Fprintf(w, "Example: %s --peer-addr 10.0.0.1:9400 --join URL1,URL2,URL3 --bootstrap-expect 3\n\n",
			cmd.CommandPath())
		for _, name := range sc.CommonFlags {
			printFlagSummary(w, cmd.Flags().Lookup(name))
		}
		fmt.Fprintf(w, "\nOther flags (%s --help-all describes them):\n", cmd.CommandPath())
		indent := strings.Repeat(" ", 15) // the width of the title column
		for _, group := range sc.Groups {
			var names []string
			for _, o := range group.Options {
				if !slices.Contains(sc.CommonFlags, o.Name) {
					names = append(names, "--"+o.Name)
				}
			}
			fmt.Fprintf(w, "  %-12s %s\n", group.Title, wrapWords(names, helpWidth-len(indent), "\n"+indent))
		}
	})
	return helpAll
}

// printFlagSummary prints one line for a flag: its name, its value type, the first clause of its description, and its
// default.
func printFlagSummary(w io.Writer, f *pflag.Flag) {
	text := f.Usage
	for _, end := range []string{"; ", ". "} {
		text, _, _ = strings.Cut(text, end)
	}
	if f.DefValue != "" && f.DefValue != "0" {
		text += " (default " + f.DefValue + ")"
	}
	fmt.Fprintf(w, "  --%-22s %s\n", f.Name+" "+f.Value.Type(), text)
}

// reflowParagraphs wraps each paragraph of text at helpWidth. Paragraphs with an indented line are left unchanged.
func reflowParagraphs(text string) string {
	parts := strings.Split(text, "\n\n")
	for i, p := range parts {
		if !strings.Contains("\n"+p, "\n ") {
			parts[i] = wrapWords(strings.Fields(p), helpWidth, "\n")
		}
	}
	return strings.Join(parts, "\n\n")
}

// wrapWords joins words with spaces into lines of at most width bytes, and joins the lines with separator.
func wrapWords(words []string, width int, separator string) string {
	var lines []string
	line := ""
	for _, word := range words {
		switch {
		case line == "":
			line = word
		case len(line)+1+len(word) > width:
			lines = append(lines, line)
			line = word
		default:
			line += " " + word
		}
	}
	return strings.Join(append(lines, line), separator)
}
