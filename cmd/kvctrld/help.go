package main

import (
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

// This file formats the help of the root command and of the server commands so that each fits on one screen.

// helpWidth is the longest line of a help text.
const helpWidth = 98

// commandGroups are the headings of kvctrld --help. Each command is in one of them; the others
// there are only named.
var commandGroups = []struct{ title, commands, others string }{
	{"Servers", "serve coordinator relay", ""},
	{"Cluster", "status join leave transfer backup restore", "digest inspect snapshot"},
	{"Inspect", "lookup diagnose instances events", "check-finish health workers"},
	{"Cache", "move pin clear quota drain warm forget", "chunk-size compress decompress delete pins prefetch unpin"},
	{"Tools", "simulate bench", "alive completion help version"},
}

// setHelp gives every command its help text.
func setHelp(root *cobra.Command) {
	whole, usage := root.HelpFunc(), root.UsageFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		cmd.SetOut(unescaped(cmd.OutOrStdout())) // a running command can print its own help
		if cmd == root {
			printCommands(cmd.OutOrStdout(), root)
			return
		}
		cmd.Long = paragraphs(description(cmd))
		whole(cmd, args)
	})
	root.SetUsageFunc(func(cmd *cobra.Command) error { // after kvctrld help NONSENSE
		if cmd == root {
			printCommands(cmd.OutOrStderr(), root)
			return nil
		}
		return usage(cmd)
	})
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages",
		fmt.Sprintf(".FlagUsagesWrapped %d", helpWidth)))
}

// description returns a command's long description, or its summary as a sentence.
func description(cmd *cobra.Command) string {
	if cmd.Long != "" || cmd.Short == "" {
		return cmd.Long
	}
	return strings.ToUpper(cmd.Short[:1]) + cmd.Short[1:] + "."
}

func printCommands(w io.Writer, root *cobra.Command) {
	fmt.Fprintf(w, "kvctrld is the server and the command-line client of kvctrl,\na %s.\n", root.Short)
	for _, g := range commandGroups {
		fmt.Fprintf(w, "\n%s\n", g.title)
		for _, name := range strings.Fields(g.commands) {
			cmd, _, err := root.Find([]string{name})
			must(err)
			fmt.Fprintf(w, "  %-12s %s\n", name, cmd.Short)
		}
		if g.others != "" {
			fmt.Fprintf(w, "  also: %s\n", strings.ReplaceAll(g.others, " ", ", "))
		}
	}
	fmt.Fprintln(w, "\nRun \"kvctrld COMMAND --help\" for the flags and examples of a command.")
}

// setHelp makes --help describe the common flags and only name the others. It adds --help-all, which describes all.
func (l serverCommand) setHelp(cmd *cobra.Command) (all *bool) {
	all = cmd.Flags().Bool("help-all", false, "show all flags with their descriptions")
	cmd.SetHelpFunc(func(cmd *cobra.Command, _ []string) {
		cmd.SetOut(unescaped(cmd.OutOrStdout()))
		if *all {
			new(cobra.Command).HelpFunc()(cmd, nil)
			return
		}
		w := cmd.OutOrStdout()
		fmt.Fprintf(w, "%s\n\nUsage: %s\n\n", cmd.Long, cmd.UseLine())
		for _, name := range l.commonFlags {
			printFlag(w, cmd.Flags().Lookup(name))
		}
		fmt.Fprintf(w, "\nOther flags (%s --help-all describes them):\n", cmd.CommandPath())
		for _, g := range l.groups {
			var names []string
			for _, o := range g.options {
				if !slices.Contains(l.commonFlags, o.name) {
					names = append(names, "--"+o.name)
				}
			}
			fmt.Fprintf(w, "  %-12s %s\n", g.title, wrap(names, helpWidth-15, "\n"+strings.Repeat(" ", 15)))
		}
	})
	return all
}

// printFlag prints one line for a flag: its name, its value type, the first clause of its description, and its default.
func printFlag(w io.Writer, f *pflag.Flag) {
	text := f.Usage
	for _, end := range []string{"; ", ". "} {
		text, _, _ = strings.Cut(text, end)
	}
	if f.DefValue != "" && f.DefValue != "0" {
		text += " (default " + f.DefValue + ")"
	}
	fmt.Fprintf(w, "  --%-22s %s\n", f.Name+" "+f.Value.Type(), text)
}

// paragraphs breaks a text into lines anew, except where lines are indented.
func paragraphs(text string) string {
	parts := strings.Split(text, "\n\n")
	for i, p := range parts {
		if !strings.Contains("\n"+p, "\n ") {
			parts[i] = wrap(strings.Fields(p), helpWidth, "\n")
		}
	}
	return strings.Join(parts, "\n\n")
}

// wrap joins words into lines of at most a width.
func wrap(words []string, width int, newline string) string {
	lines := []string{""}
	for _, word := range words {
		switch last := &lines[len(lines)-1]; {
		case *last == "":
			*last = word
		case len(*last)+1+len(word) > width:
			lines = append(lines, word)
		default:
			*last += " " + word
		}
	}
	return strings.Join(lines, newline)
}

// newMan is for packages: make release runs it.
func newMan() *cobra.Command {
	return &cobra.Command{
		Use:    "man DIRECTORY",
		Short:  "write the man pages of all commands to a directory",
		Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := os.MkdirAll(args[0], 0o755); err != nil {
				return err
			}
			name := currentBuild().version
			root := cmd.Root()
			root.DisableAutoGenTag = true // the same release gives the same files
			// The texts become Markdown on their way, where _NAME_ is emphasis.
			plain := strings.NewReplacer("_", `\_`, "*", `\*`)
			for _, c := range append(below(root), root) {
				c.Short, c.Long = plain.Replace(c.Short), plain.Replace(c.Long)
				c.Flags().VisitAll(func(f *pflag.Flag) { f.Usage = plain.Replace(f.Usage) })
			}
			header := &doc.GenManHeader{Section: "1", Source: "kvctrld " + name, Manual: "kvctrl"}
			if err := doc.GenManTree(root, header, args[0]); err != nil {
				return fmt.Errorf("manual pages: %w", err)
			}
			return nil
		},
	}
}
