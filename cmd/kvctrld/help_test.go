package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

// TestHelp_FitsAScreen: so do the texts that people read first, and they name all there is.
func TestHelp_FitsAScreen(t *testing.T) {
	root := newRoot()
	for _, verb := range []string{"", "serve", "coordinator"} {
		code, out, errs := kvctrld(strings.Fields(verb + " --help")...)
		if code != 0 || errs != "" {
			t.Fatalf("%s --help: %d, %s", verb, code, errs)
		}
		lines := strings.Split(strings.TrimSpace(out), "\n")
		if len(lines) < 24 || len(lines) > 40 {
			t.Errorf("%s --help has %d lines", verb, len(lines))
		}
		for _, line := range lines {
			if len(line) > 100 {
				t.Errorf("%s --help has a line of %d characters: %s", verb, len(line), line)
			}
		}
		named := func(name string) {
			if !regexp.MustCompile(` ` + name + `(,|\s)`).MatchString(out) {
				t.Errorf("%s --help does not name %s", verb, name)
			}
		}
		if verb == "" {
			for _, cmd := range root.Commands() {
				if !cmd.Hidden {
					named(cmd.Name())
				}
			}
			continue
		}
		cmd, _, _ := root.Find([]string{verb})
		cmd.Flags().VisitAll(func(f *pflag.Flag) { named("--" + f.Name) })
	}
}

// TestHelp_Lines: no text is wider than a terminal.
func TestHelp_Lines(t *testing.T) {
	for _, cmd := range below(newRoot()) {
		_, out, _ := kvctrld(append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		for line := range strings.Lines(out) {
			if len(line) > 101 {
				t.Errorf("%s --help: %s", cmd.CommandPath(), line)
			}
		}
	}
}

// TestHelp_All explains every flag.
func TestHelp_All(t *testing.T) {
	_, out, _ := kvctrld("serve", "--help-all")
	for _, o := range serveCommand.options {
		if !strings.Contains(out, "\n      --"+o.name+" ") {
			t.Errorf("--%s is missing", o.name)
		}
	}
}

func TestEveryCommandHasExamplesThatParse(t *testing.T) {
	for _, cmd := range below(newRoot()) {
		if cmd.Hidden || cmd.HasSubCommands() || cmd.Name() == "version" {
			continue
		}
		lines := commandsIn(cmd.Example)
		if len(lines) == 0 {
			t.Errorf("%s has no example", cmd.CommandPath())
		}
		for _, args := range lines {
			if err := understood(args); err != nil {
				t.Errorf("example kvctrld %s: %v", strings.Join(args, " "), err)
			}
		}
	}
}

func TestServerHelpShowsValueTypesAndOnlyRealDefaults(t *testing.T) {
	_, out, _ := kvctrld("serve", "--help")
	for _, want := range []string{
		`--data-dir string .*\(default kvctrl-data\)\n`, `--coordinator-port int .*\(default: off\)\n`,
	} {
		if !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("got no match for %s in\n%s", want, out)
		}
	}
}

func TestServerErrorsNameCommandsInsteadOfRoutes(t *testing.T) {
	r := startReplica(t, 404, map[string]string{
		"/clear": `{"detail":"no such instance: GET /instances lists them; see GET /instances/usage","code":"x"}`})
	const want = "kvctrld instances lists them; see GET /instances/usage"
	if _, _, stderr := kvctrld("clear", "a", "--addr", r.URL); !strings.Contains(stderr, want) {
		t.Errorf("got %q, want %q in it", stderr, want)
	}
}
