package cli

import (
	"errors"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

var (
	shellBlockPattern     = regexp.MustCompile("(?ms)^```(sh|console)\n(.*?)^```")
	consoleCommandPattern = regexp.MustCompile(`(?m)^\$ ((?:.*\\\n)*.*\n)`) // a command in a console block
	inlineCommandPattern  = regexp.MustCompile("`(?:bin/)?kvctrld ([^`]+)`")
	shellVariablePattern  = regexp.MustCompile(`\$\{?\w+\}?|\$\(\w+\)`)
	shellSeparatorPattern = regexp.MustCompile(`\s(?:\|\|?|&&?|;)(?:\s|$)|;\s|\s#\s.*|\s(?:2?>+|<)\S+`)
	shellWordPattern      = regexp.MustCompile(`(?:[^\s'"]|'[^']*'|"[^"]*")+`)
)

func TestDocs_EveryCommandLineParses(t *testing.T) {
	blockCommands, inlineCommands := 0, 0
	for _, file := range manualPages(t) {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range shellBlockPattern.FindAllStringSubmatch(string(b), -1) {
			shell := m[2]
			if m[1] == "console" { // skip the sample output
				shell = ""
				for _, command := range consoleCommandPattern.FindAllStringSubmatch(m[2], -1) {
					shell += command[1]
				}
			}
			for _, args := range kvctrldCommandsIn(shell) {
				blockCommands++
				if err := validateCommandLine(args); err != nil {
					t.Errorf("%s: kvctrld %s: %v", file, strings.Join(args, " "), err)
				}
			}
		}
		for _, m := range inlineCommandPattern.FindAllStringSubmatch(string(b), -1) {
			inlineCommands++
			words := strings.Fields(m[1])
			root := newRootCommand()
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
	if blockCommands < 60 || inlineCommands < 60 {
		t.Errorf("got %d commands in code blocks and %d inline, want at least 60 of each", blockCommands,
			inlineCommands)
	}
}

// kvctrldCommandsIn returns the arguments of each kvctrld invocation in a shell script.
func kvctrldCommandsIn(shell string) (all [][]string) {
	shell = strings.ReplaceAll(shell, "\\\n", " ")
	for _, line := range strings.Split(shell, "\n") {
		for _, part := range shellSeparatorPattern.Split(line+" ", -1) {
			words := shellWordPattern.FindAllString(shellVariablePattern.ReplaceAllString(part, "1"), -1)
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

// validateCommandLine parses and validates the arguments of kvctrld without running the command.
func validateCommandLine(args []string) error {
	root := newRootCommand()
	cmd, flagArgs, err := root.Find(args)
	if err != nil || cmd == root {
		return err
	}
	if err := cmd.ParseFlags(flagArgs); err != nil && !errors.Is(err, pflag.ErrHelp) {
		return err
	}
	for _, sc := range []settings.Command{settings.Serve, settings.Coordinator} {
		if sc.Name == cmd.Name() {
			_, err := sc.Parse(flagArgs, nil)
			if errors.Is(err, fs.ErrNotExist) { // The example names a file that exists only on the user's machine.
				err = nil
			}
			return err
		}
	}
	return errors.Join(cmd.ValidateRequiredFlags(), cmd.ValidateArgs(cmd.Flags().Args()))
}
