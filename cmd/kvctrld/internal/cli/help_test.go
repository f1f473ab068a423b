package cli

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

func TestHelp_MainPagesFitOneScreenAndNameEveryCommandAndFlag(t *testing.T) {
	root := newRootCommand()
	for _, command := range []string{"", "serve", "coordinator"} {
		code, stdout, stderr := kvctrld(strings.Fields(command + " --help")...)
		if code != 0 || stderr != "" {
			t.Fatalf("%s --help: got exit code %d and stderr %q, want 0 and no errors", command, code, stderr)
		}
		lines := strings.Split(strings.TrimSpace(stdout), "\n")
		if len(lines) < 24 || len(lines) > 40 {
			t.Errorf("%s --help: got %d lines, want 24 to 40", command, len(lines))
		}
		for _, line := range lines {
			if len(line) > 100 {
				t.Errorf("%s --help: got a line of %d characters, want at most 100: %s", command, len(line), line)
			}
		}
		checkListed := func(before, name string) {
			if !regexp.MustCompile(before + name + `(,|\s)`).MatchString(stdout) {
				t.Errorf("%s --help does not list %s", command, name)
			}
		}
		if command == "" {
			for _, cmd := range root.Commands() {
				if !cmd.Hidden {
					checkListed(`\n  (also: )?([a-z-]+, )*`, cmd.Name()) // not a word of a description
				}
			}
			continue
		}
		cmd, _, _ := root.Find([]string{command})
		cmd.Flags().VisitAll(func(f *pflag.Flag) { checkListed(" --", f.Name) })
	}
}

// The help and the CLI reference list only the commands in commandGroups.
func TestCommandGroups_HaveEveryVisibleCommandOnce(t *testing.T) {
	var got, want []string
	for _, group := range commandGroups {
		got = append(got, strings.Fields(group.described+" "+group.nameOnly)...)
	}
	root := newRootCommand()
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	for _, cmd := range root.Commands() {
		if !cmd.Hidden {
			want = append(want, cmd.Name())
		}
	}
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("got the commands\n%q in the groups, want\n%q", got, want)
	}
}

func TestHelp_NoLineIsWiderThan100Columns(t *testing.T) {
	for _, cmd := range allSubcommands(newRootCommand()) {
		_, stdout, _ := kvctrld(append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		for line := range strings.Lines(stdout) {
			if len(line) > 101 {
				t.Errorf("%s --help: got a line of more than 100 characters: %s", cmd.CommandPath(), line)
			}
		}
	}
}

func TestHelpAll_DescribesEveryFlag(t *testing.T) {
	_, stdout, _ := kvctrld("serve", "--help-all")
	for _, o := range settings.Serve.Options {
		if !strings.Contains(stdout, "\n      --"+o.Name+" ") {
			t.Errorf("serve --help-all does not describe --%s", o.Name)
		}
	}
}

func TestEveryCommandHasExamplesThatParse(t *testing.T) {
	for _, cmd := range allSubcommands(newRootCommand()) {
		if cmd.Hidden || cmd.HasSubCommands() || cmd.Name() == "version" {
			continue
		}
		lines := kvctrldCommandsIn(cmd.Example)
		if len(lines) == 0 {
			t.Errorf("%s has no example", cmd.CommandPath())
		}
		for _, args := range lines {
			if err := validateCommandLine(args); err != nil {
				t.Errorf("example kvctrld %s: %v", strings.Join(args, " "), err)
			}
		}
	}
}

func TestServerHelpShowsValueTypesAndOnlyRealDefaults(t *testing.T) {
	_, stdout, _ := kvctrld("serve", "--help")
	for _, want := range []string{
		`--data-dir string .*\(default kvctrl-data\)\n`, `--coordinator-port int .*\(default: off\)\n`,
	} {
		if !regexp.MustCompile(want).MatchString(stdout) {
			t.Errorf("got no match for %s in\n%s", want, stdout)
		}
	}
}

func TestServerErrorsNameCommandsInsteadOfRoutes(t *testing.T) {
	r := startFakeReplica(t, 404, map[string]string{
		"/clear": `{"detail":"no such instance: GET /instances lists them; see GET /instances/usage","code":"x"}`})
	const want = "kvctrld instances lists them; see GET /instances/usage"
	if _, _, stderr := kvctrld("clear", "a", "--addr", r.URL); !strings.Contains(stderr, want) {
		t.Errorf("got %q, want %q in it", stderr, want)
	}
}

func TestHelp_DescribesTheCommandsOfTheMainPath(t *testing.T) {
	_, stdout, _ := kvctrld("--help")
	for name := range strings.FieldsSeq("init serve status instances lookup diagnose move pin unpin forget backup " +
		"restore agent storage drain quota purge") {
		if !regexp.MustCompile(`\n  ` + name + `  +\w+ \w+`).MatchString(stdout) {
			t.Errorf("--help does not describe %s", name)
		}
	}
}
