package main

import (
	"errors"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

var (
	blocks    = regexp.MustCompile("(?ms)^```(sh|console)\n(.*?)^```")
	prompted  = regexp.MustCompile(`(?m)^\$ ((?:.*\\\n)*.*\n)`) // a command in a console block
	inline    = regexp.MustCompile("`(?:bin/)?kvctrld ([^`]+)`")
	variables = regexp.MustCompile(`\$\{?\w+\}?|\$\(\w+\)`)
	separator = regexp.MustCompile(`\s(?:\|\|?|&&?|;)(?:\s|$)|;\s|\s#\s.*|\s(?:2?>+|<)\S+`)
	word      = regexp.MustCompile(`(?:[^\s'"]|'[^']*'|"[^"]*")+`)
)

// TestDocs_Commands: every kvctrld command in the manual is understood by the command line.
func TestDocs_Commands(t *testing.T) {
	whole, named := 0, 0
	for _, file := range manualPages(t) {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range blocks.FindAllStringSubmatch(string(b), -1) {
			shell := m[2]
			if m[1] == "console" { // skip the sample output
				shell = ""
				for _, command := range prompted.FindAllStringSubmatch(m[2], -1) {
					shell += command[1]
				}
			}
			for _, args := range commandsIn(shell) {
				whole++
				if err := understood(args); err != nil {
					t.Errorf("%s: kvctrld %s: %v", file, strings.Join(args, " "), err)
				}
			}
		}
		for _, m := range inline.FindAllStringSubmatch(string(b), -1) {
			named++
			words := strings.Fields(m[1])
			root := newRoot()
			root.InitDefaultCompletionCmd()
			cmd, _, err := root.Find(words)
			if err != nil {
				t.Errorf("%s: kvctrld %s: %v", file, m[1], err)
				continue
			}
			for _, w := range words {
				name, flag := strings.CutPrefix(w, "--")
				name, _, _ = strings.Cut(name, "=")
				if flag && name != "help" && cmd.Flags().Lookup(name) == nil {
					t.Errorf("%s: kvctrld %s has no --%s", file, cmd.Name(), name)
				}
			}
		}
	}
	if whole < 60 || named < 60 {
		t.Errorf("only %d commands in blocks and %d in the text", whole, named)
	}
}

// commandsIn returns the arguments of each kvctrld in a piece of shell.
func commandsIn(shell string) (all [][]string) {
	shell = strings.ReplaceAll(shell, "\\\n", " ")
	for _, line := range strings.Split(shell, "\n") {
		for _, part := range separator.Split(line+" ", -1) {
			words := word.FindAllString(variables.ReplaceAllString(part, "1"), -1)
			for i, w := range words {
				if w != "kvctrld" && w != "bin/kvctrld" || i > 0 && !oneOf(words[0], "docker", "kubectl", "until") &&
					!strings.Contains(words[0], "=") {
					continue
				}
				var args []string
				for _, w := range words[i+1:] {
					if w != "…" {
						args = append(args, strings.NewReplacer("'", "", `"`, "").Replace(w))
					}
				}
				all = append(all, args)
				break
			}
		}
	}
	return all
}

// understood parses a command line like the command itself, and does no more.
func understood(args []string) error {
	root := newRoot()
	cmd, rest, err := root.Find(args)
	if err != nil || cmd == root {
		return err
	}
	if err := cmd.ParseFlags(rest); err != nil && !errors.Is(err, pflag.ErrHelp) {
		return err
	}
	for _, l := range []serverCommand{serveCommand, coordinatorCommand} {
		if l.name == cmd.Name() {
			_, err := l.parse(rest, nil)
			if errors.Is(err, fs.ErrNotExist) { // a file that the reader has
				err = nil
			}
			return err
		}
	}
	return errors.Join(cmd.ValidateRequiredFlags(), arguments(cmd))
}

func arguments(cmd *cobra.Command) error { return cmd.ValidateArgs(cmd.Flags().Args()) }
