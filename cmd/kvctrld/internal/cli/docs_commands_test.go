package cli

import (
	"errors"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

var (
	shellBlockPattern     = regexp.MustCompile("(?ms)^```(sh|console)\n(.*?)^```") // captures the language and the text
	consoleCommandPattern = regexp.MustCompile(`(?m)^\$ ((?:.*\\\n)*.*\n)`)        // a command in a console block
	inlineCommandPattern  = regexp.MustCompile("`(?:bin/)?kvctrld ([^`]+)`")

	// shellVariablePattern matches $NAME, ${NAME} and $(command).
	shellVariablePattern = regexp.MustCompile(`\$\{?\w+\}?|\$\(\w+\)`)
	// shellSeparatorPattern matches what ends a command's arguments: an operator, a comment or a redirection.
	shellSeparatorPattern = regexp.MustCompile(`\s(?:\|\|?|&&?|;)(?:\s|$)|;\s|\s#\s.*|\s(?:2?>+|<)\S+`)
	// shellWordPattern matches one word, which may have quoted parts.
	shellWordPattern = regexp.MustCompile(`(?:[^\s'"]|'[^']*'|"[^"]*")+`)
)

func TestDocs_EveryCommandLineParses(t *testing.T) {
	blockCommands, inlineCommands := 0, 0
	for _, file := range manualPages(t) {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, block := range shellBlockPattern.FindAllStringSubmatch(string(b), -1) {
			language, shell := block[1], block[2]
			if language == "console" {
				shell = withoutSampleOutput(shell)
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
			checkInlineCommand(t, file, m[1])
		}
	}
	if blockCommands < 60 || inlineCommands < 60 {
		t.Errorf("got %d commands in code blocks and %d inline, want at least 60 of each", blockCommands,
			inlineCommands)
	}
}

// withoutSampleOutput returns only the commands of a console block.
func withoutSampleOutput(block string) (shell string) {
	for _, command := range consoleCommandPattern.FindAllStringSubmatch(block, -1) {
		shell += command[1]
	}
	return shell
}

// checkInlineCommand checks the command and the flag names of a command line in prose, which may be incomplete.
func checkInlineCommand(t *testing.T, file, line string) {
	words := strings.Fields(line)
	root := newRootCommand()
	root.InitDefaultCompletionCmd()
	cmd, _, err := root.Find(words)
	if err != nil {
		t.Errorf("%s: kvctrld %s: %v", file, line, err)
		return
	}
	for _, word := range words {
		name, isFlag := strings.CutPrefix(word, "--")
		name, _, _ = strings.Cut(name, "=")
		if isFlag && name != "help" && cmd.Flags().Lookup(name) == nil {
			t.Errorf("%s: kvctrld %s has no --%s", file, cmd.Name(), name)
		}
	}
}

// kvctrldCommandsIn returns the arguments of each kvctrld invocation in a shell script. Variables become "1".
func kvctrldCommandsIn(shell string) (all [][]string) {
	shell = strings.ReplaceAll(shell, "\\\n", " ")
	for line := range strings.SplitSeq(shell, "\n") {
		for _, command := range shellSeparatorPattern.Split(line+" ", -1) {
			words := shellWordPattern.FindAllString(shellVariablePattern.ReplaceAllString(command, "1"), -1)
			if args, ok := kvctrldArguments(words); ok {
				all = append(all, args)
			}
		}
	}
	return all
}

// kvctrldArguments returns the unquoted arguments if a shell command runs kvctrld, either directly, through another
// program such as docker, or after assignments of variables.
func kvctrldArguments(words []string) (args []string, ok bool) {
	i := slices.IndexFunc(words, func(word string) bool { return oneOf(word, "kvctrld", "bin/kvctrld") })
	if i < 0 {
		return nil, false
	}
	isRun := i == 0 || oneOf(words[0], "docker", "kubectl", "until") || strings.Contains(words[0], "=")
	if !isRun { // It is an argument, as in systemctl restart kvctrld.
		return nil, false
	}
	unquote := strings.NewReplacer("'", "", `"`, "")
	for _, word := range words[i+1:] {
		if word != "…" {
			args = append(args, unquote.Replace(word))
		}
	}
	return args, true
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
