package registry

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the expected output of the scenario files")

const scenarioFiles = "../testdata/scenarios/*.txt"

// TestScenarios tests that the commands in each file of testdata/scenarios produce the output that follows their "----"
// line. The output must be the same with a single shard that is swept after every command, and with a snapshot and
// restore after every command.
func TestScenarios(t *testing.T) {
	files, err := filepath.Glob(scenarioFiles)
	if err != nil || len(files) == 0 {
		t.Fatalf("no scenarios at %s: %v", scenarioFiles, err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) {
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			got := runScenario(t, string(text), newInterpreter(Options{}))
			if *update {
				if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
					t.Fatal(err)
				}
				text = []byte(got)
			}
			compareLines(t, file, string(text), got)

			swept := newInterpreter(Options{Shards: 1})
			swept.afterCommand = func() { swept.reg.Sweep(1 << 20) }
			compareLines(t, file+", one shard, swept", string(text), runScenario(t, string(text), swept))

			reloaded := newInterpreter(Options{})
			reloaded.afterCommand = func() { reloaded.reg = reload(t, reloaded.reg, reloaded.opts) }
			compareLines(t, file+", reloaded", string(text), runScenario(t, string(text), reloaded))
		})
	}
}

func compareLines(t *testing.T, what, want, got string) {
	t.Helper()
	w, g := strings.Split(want, "\n"), strings.Split(got, "\n")
	for i := range max(len(w), len(g)) {
		wantLine, gotLine := "(end)", "(end)"
		if i < len(w) {
			wantLine = w[i]
		}
		if i < len(g) {
			gotLine = g[i]
		}
		if wantLine != gotLine {
			t.Fatalf("%s: line %d:\ngot  %s\nwant %s", what, i+1, gotLine, wantLine)
		}
	}
}

// runScenario returns the text of a scenario file, with the actual output in place of the expected output.
func runScenario(t *testing.T, text string, in *interpreter) string {
	t.Helper()
	var out strings.Builder
	var commands []string
	skipping := false
	for line := range strings.Lines(text) {
		line = strings.TrimSuffix(line, "\n")
		switch {
		case skipping && line != "":
			continue // the old output
		case skipping:
			skipping = false
		case line == "----":
			out.WriteString("----\n")
			for _, c := range commands {
				out.WriteString(in.run(t, c))
			}
			commands, skipping = nil, true
			continue
		case line != "" && !strings.HasPrefix(line, "#"):
			commands = append(commands, line)
		}
		out.WriteString(line + "\n")
	}
	if len(commands) > 0 {
		t.Fatalf("commands without output at the end: %q", commands)
	}
	return out.String()
}

// interpreter runs scenario commands against a registry.
type interpreter struct {
	reg          *Registry
	opts         Options
	now          Micros
	marked       map[string]Digest
	afterCommand func()
}

func newInterpreter(opts Options) *interpreter {
	return &interpreter{reg: New(opts), opts: opts, marked: make(map[string]Digest), afterCommand: func() {}}
}

// arguments holds the positional and the name=value arguments of one command. Its methods fail the test on a syntax
// error.
type arguments struct {
	t          *testing.T
	line       string
	positional []string
	named      map[string]string
}

// run executes one command and returns its output.
func (in *interpreter) run(t *testing.T, line string) string {
	t.Helper()
	args := &arguments{t: t, line: line, named: make(map[string]string)}
	for f := range strings.FieldsSeq(line) {
		if name, value, ok := strings.Cut(f, "="); ok {
			args.named[name] = value
		} else {
			args.positional = append(args.positional, f)
		}
	}
	command, ok := commands[args.positional[0]]
	if !ok {
		t.Fatalf("unknown command in %q", line)
	}
	args.positional = args.positional[1:]
	out := command(in, args)
	in.afterCommand()
	if out != "" && !strings.HasSuffix(out, "\n") {
		out += "\n"
	}
	return out
}

// next consumes the next positional argument.
func (args *arguments) next() string {
	args.t.Helper()
	if len(args.positional) == 0 {
		args.t.Fatalf("missing argument in %q", args.line)
	}
	word := args.positional[0]
	args.positional = args.positional[1:]
	return word
}

// flag consumes the given positional argument, and reports whether it was present.
func (args *arguments) flag(word string) bool {
	for i, p := range args.positional {
		if p == word {
			args.positional = append(args.positional[:i], args.positional[i+1:]...)
			return true
		}
	}
	return false
}

func (args *arguments) parseInt(s string) int64 {
	args.t.Helper()
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		args.t.Fatalf("%v in %q", err, args.line)
	}
	return n
}

// number returns a named integer argument, or def if it is absent.
func (args *arguments) number(name string, def int64) int64 {
	args.t.Helper()
	if s, ok := args.named[name]; ok {
		return args.parseInt(s)
	}
	return def
}

// worker reads instance/rank.
func (args *arguments) worker(s string) WorkerRef {
	args.t.Helper()
	instance, rank, ok := strings.Cut(s, "/")
	if !ok {
		args.t.Fatalf("got %q, want instance/rank in %q", s, args.line)
	}
	return WorkerRef{instance, args.parseInt(rank)}
}

func (args *arguments) workers(name string) (out []WorkerRef) {
	args.t.Helper()
	if args.named[name] == "" {
		return nil
	}
	for s := range strings.SplitSeq(args.named[name], ",") {
		out = append(out, args.worker(s))
	}
	return out
}

var locationAliases = map[string]string{"cpu": CPULocation, "disk": "LocalDiskBackend"}

// stream reads a worker and a location.
func (args *arguments) stream() StreamRef {
	args.t.Helper()
	ref := args.worker(args.next())
	location := args.next()
	if full, ok := locationAliases[location]; ok {
		location = full
	}
	return StreamRef{ref, location}
}

// target reads instance/location.
func (args *arguments) target(name string) Target {
	args.t.Helper()
	instance, location, _ := strings.Cut(args.named[name], "/")
	if full, ok := locationAliases[location]; ok {
		location = full
	}
	return Target{Instance: instance, Location: location}
}

func shortLocation(location string) string {
	for s, full := range locationAliases {
		if full == location {
			return s
		}
	}
	return location
}

// keys consumes the remaining arguments, which are keys such as 3 or ranges such as 1..5.
func (args *arguments) keys() (out []Key) {
	args.t.Helper()
	for len(args.positional) > 0 {
		out = append(out, args.keyRange(args.next())...)
	}
	return out
}

func (args *arguments) keyRange(s string) (out []Key) {
	args.t.Helper()
	from, to, isRange := strings.Cut(s, "..")
	if !isRange {
		to = from
	}
	for k := args.parseInt(from); k <= args.parseInt(to); k++ {
		out = append(out, Key(k))
	}
	return out
}

func formatWorker(ref WorkerRef) string { return fmt.Sprintf("%s/%d", ref.Instance, ref.Worker) }
