package cli

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

func TestVersion_PrintsFormatLevelsAndGoVersion(t *testing.T) {
	for _, args := range []string{"version", "--version"} {
		code, stdout, _ := kvctrld(args)
		if code != 0 || !strings.Contains(stdout, "format levels 1 to ") || !strings.Contains(stdout, "go1.") {
			t.Errorf("%s: got exit code %d and %q, want 0, the format levels and the Go version", args, code, stdout)
		}
		for _, release := range supported.Releases() {
			if !strings.Contains(stdout, release.LMCache) {
				t.Errorf("%s: got %q, want LMCache %s", args, stdout, release.LMCache)
			}
		}
	}
}

func TestCommandLine_UsageErrorsExitWithCode2AndNameTheCause(t *testing.T) {
	for _, tt := range []struct {
		args       []string
		wantStderr string
	}{
		{[]string{"lookup", "--tokens", "x"}, `token "x"`},
		{[]string{"lookup", "--tokens", "3..1"}, "FIRST..LAST"},
		{[]string{"lookup", "--tokens", "0..99999999"}, "more than"},
		{[]string{"lookup", "--tokens", "@/nonexistent"}, "nonexistent"},
		{[]string{"lookup", "--tokens", "[1,"}, "tokens"},
		{[]string{"lookup"}, "missing --tokens or --text; see kvctrld lookup --help"},
		{[]string{"move", "a", "--tokens", "1"},
			"missing argument TO[/LOCATION]; usage: kvctrld move FROM"},
		{[]string{"status", "extra"}, "extra"},
		{[]string{"join"}, "missing argument NODE"},
		{[]string{"join", "a", "--node-id", "b", "--peer-addr", "b:1"}, `unexpected argument "a"`},
		{[]string{"lookup", "1", "2", "3"}, "as in --tokens 1,2,3"},
		{[]string{"status", "1"}, `unexpected argument "1"; see`},
		{[]string{"join", "--node-id", "a", "--peer-addr", "b:1", "--url", "ftp://c"},
			"--url: \"ftp://c\", want a URL"},
		{[]string{"leave"}, "missing argument NODE"},
		{[]string{"transfer", "a", "b"}, `unexpected argument "b"`},
		{[]string{"serve", "--nope"}, "--nope"},
		{[]string{"serve", "prot=1"}, `unknown setting "prot" (did you mean "port"`},
		{[]string{"simulate", "--pull", "a,b"}, "want one of each"},
		{[]string{"simulate", "--pull", "http://a:1"}, `--pull is "http://a:1", want host:port`},
		{[]string{"bench", "events", "--reply", "a"}, `--reply is "a", want host:port`},
		{[]string{"bench", "lookup", "--addr", "https://a"}, "want http://host:port or https://host:port"},
		{[]string{"bench", "trace", "x", "--drain"}, "--drain and --warm need --restart-every"},
		{[]string{"bench", "trace", "x", "--restart-every", "1m"}, "--restart-every needs --memory-only"},
		{[]string{"bench", "trace", "x", "--time-unit", "h"}, `--time-unit is "h", want auto, s, ms`},
		{[]string{"backup"}, "missing argument FILE"},
		{[]string{"nonsense"}, "nonsense"},
		{[]string{"clear", "i", "--wait", "no"}, "as in --flag=false"},
		{[]string{"status", "--adr", "x"}, "unknown flag: --adr (did you mean --addr?)"},
		{[]string{"status", "-addr", "x"}, "did you mean --addr"},
		{[]string{"events", "--limit", "many"}, `--limit is "many", want an integer`},
		{[]string{"status", "--timeout", "soon"}, `--timeout is "soon", want a duration such as 30s`},
		{[]string{"join", "--node-id", "a", "--peer-addr", "http://b:1"},
			`--peer-addr is "http://b:1", want host:port`},
		{[]string{"bench", "lookup", "--tokens", "2k"}, `--tokens is "2k", want integers`},
		{[]string{"remove"}, "leave"},
	} {
		checkExit(t, exitConfig, tt.wantStderr, tt.args...)
	}
}

func TestCommandLine_CommandsOfSimilarToolsAreAliasesOrGetASuggestion(t *testing.T) {
	r := startFakeReplica(t, 200,
		map[string]string{
			"/admin/status": `{"node_id":"n1","cluster_id":"c9","leader":{"node_id":"n1"},"nodes":[{"node_id":"n1"}]}`,
		})
	for _, word := range []string{"members", "peers", "nodes"} {
		checkSuccess(t, "Cluster: c9", word, "--addr", r.URL)
	}
	for word, hint := range map[string]string{
		"start": "serve", "run": "serve", "find": "lookup", "get": "lookup", "remove": "leave", "lokup": "lookup",
		"leader": "status",
	} {
		checkExit(t, exitConfig, " "+hint, word)
	}
}

func TestCommandLine_ServerFlagWithoutACommandSuggestsServe(t *testing.T) {
	checkExit(t, exitConfig, "did you mean kvctrld serve --port", "--port", "9000")
}

func TestCommandLine_WarnsAboutFlagsWithoutEffect(t *testing.T) {
	addr := " --addr " + startCountingReplica(t, statusJSON("c", "n1", "")).URL
	const backup = repoRoot + "/testdata/backups/level2.backup"
	for line, flag := range map[string]string{
		"simulate --pull nowhere --cacert ca.pem":                  "cacert",
		"simulate --pull nowhere --cert a.pem --key a.pem":         "key",
		"restore " + backup + " --data-dir " + t.TempDir() + addr:  "addr",
		"restore " + backup + " --replace c --node-id n" + addr:    "node-id",
		"pin --tokens 1 --model m --ranks 1 --event-id e" + addr:   "event-id",
		"pin a --tokens 1 --ranks 2" + addr:                        "ranks",
		"move a/local_cpu b/local_cpu --tokens 1 --model m" + addr: "model",
	} {
		if _, _, stderr := kvctrld(strings.Fields(line)...); !strings.Contains(stderr, "--"+flag+" has no effect") {
			t.Errorf("%s: got stderr %q, want a warning about --%s", line, stderr, flag)
		}
	}
}

func TestUsageErrorsNameTheFlags(t *testing.T) {
	for line, want := range map[string]string{
		"join a":                      "missing --peer-addr;",
		"lookup":                      "missing --tokens or --text;",
		"lookup --tokens 1 --text a":  "--text and --tokens cannot be used together;",
		"lookup --tokens":             "--tokens needs a value;",
		"lookup --tokens 1 --tag a":   `--tag is "a", want name=value;`,
		"lookup --tokens prompt.json": "write @prompt.json",
		"status -o yaml":              `--output is "yaml", want table or json;`,
		"status -x":                   "unknown flag: -x;",
	} {
		checkExit(t, exitConfig, want, strings.Fields(line)...)
	}
}

func TestBlank_EveryFlagOfTheOtherCommandsIsReported(t *testing.T) {
	for _, cmd := range allSubcommands(newRootCommand()) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			_, isSetting := f.Value.(*settings.Option)
			if isSetting || f.Name == "config" || f.Annotations[emptyIsValid] != nil {
				return
			}
			var stderr strings.Builder
			cmd.SetErr(&stderr)
			if cmd.ParseFlags([]string{"--" + f.Name + "="}) != nil {
				return
			}
			warnAboutEmptyInput(cmd, nil)
			if !strings.Contains(stderr.String(), "--"+f.Name+" is empty") {
				t.Errorf("%s --%s= is accepted without a warning", cmd.CommandPath(), f.Name)
			}
		})
	}
}

func TestBlank_EmptyAddressVariableIsReported(t *testing.T) {
	t.Setenv("KVCTRL_ADDR", "")
	cmd := newStatus()
	var stderr strings.Builder
	cmd.SetErr(&stderr)
	warnAboutEmptyInput(cmd.Command, nil)
	if !strings.Contains(stderr.String(), "KVCTRL_ADDR is empty") {
		t.Errorf("got %q, want a warning about KVCTRL_ADDR", stderr.String())
	}
}

func TestEverySizeAndDurationFlagAcceptsUnits(t *testing.T) {
	for _, cmd := range allSubcommands(newRootCommand()) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			text := map[string]string{"duration": "1d", "size": "2GiB"}[f.Value.Type()]
			if text == "" {
				return
			}
			if _, isSetting := f.Value.(*settings.Option); isSetting {
				return // Package settings parses and tests these.
			}
			if err := f.Value.Set(text); err != nil {
				t.Errorf("%s --%s %s: %v", cmd.CommandPath(), f.Name, text, err)
			}
		})
	}
}

func TestCommandLine_CommandsThatDeleteRejectRepeatedFlags(t *testing.T) {
	for args, want := range map[string]string{
		"purge --salt a --salt b":                         `is given more than once, as "a" and "b"`,
		"purge --model m --dry-run --dry-run=false":       "--dry-run is given more than once",
		"delete mp --tokens 1 --tier l1 --tier all":       "--tier is given more than once",
		"delete mp --tokens 1 --tokens 2":                 "--tokens is given more than once",
		"delete mp --tokens 1 --tag lora=a --tag lora=b":  `--tag is given more than once, as "lora=a" and "lora=b"`,
		"move a b --tokens 1 --copy --copy=no":            "--copy is given more than once",
		"unpin --id a --id b":                             "--id is given more than once",
		"drain mp --max-rate 1MB --max-rate 2MB":          "--max-rate is given more than once",
		"scan /nonexistent --instance a --instance other": "--instance is given more than once",
	} {
		if code, _, stderr := kvctrld(strings.Fields(args)...); code != 2 || !strings.Contains(stderr, want) {
			t.Errorf("%s: got exit code %d and %q, want 2 and %q", args, code, stderr, want)
		}
	}
	for _, args := range []string{
		"purge --salt a --salt a --timeout 1s --timeout 2s",
		"delete mp --tag a=1 --tag b=2 --force --force=yes",
		"lookup --tokens 1 --tokens 2",
	} {
		cmd, flags, err := newRootCommand().Find(strings.Fields(args))
		if err == nil {
			err = cmd.ParseFlags(flags)
		}
		if err != nil {
			t.Errorf("%s: got %v, want no error", args, err)
		}
	}
	for _, name := range destructiveCommands {
		if cmd, _, err := newRootCommand().Find([]string{name}); err != nil || cmd.Name() != name {
			t.Errorf("destructiveCommands lists the unknown command %q", name)
		}
	}
}
