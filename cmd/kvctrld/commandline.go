package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// This file makes all commands understand flags and arguments as people type them, and say
// what is wrong with the others.

// prepare completes a command: its flags take every form of a value, and its errors
// name the argument or flag that is meant.
func prepare(cmd *cobra.Command) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if _, ok := f.Value.(*option); ok {
			return
		}
		f.Value = typedFlag{f.Value}
		if f.DefValue == "0s" || f.DefValue == "[]" { // pflag would print these defaults now
			f.DefValue = ""
		}
	})
	if cmd.Args == nil {
		cmd.Args = checkArguments
	}
}

// typedFlag converts what was typed to the form that pflag's value reads.
type typedFlag struct{ pflag.Value }

// Type also has the word for the value in the help text. All int64 are numbers of bytes.
func (f typedFlag) Type() string {
	if is := f.Value.Type(); is != "int64" {
		return is
	}
	return "size"
}

func (f typedFlag) Set(text string) error {
	if k, known := kinds[f.Type()]; known {
		if v, ok := k.read(text); ok {
			text = fmt.Sprint(v)
		}
	}
	return f.Value.Set(text)
}

// flagError rewrites a flag parsing error, and suggests the flag that was probably meant.
func flagError(cmd *cobra.Command, err error) error {
	var invalid *pflag.InvalidValueError
	var unknown *pflag.NotExistError
	switch {
	case errors.As(err, &invalid) && kinds[invalid.GetFlag().Value.Type()].want != "":
		return fmt.Errorf("--%s is %q, want %s", invalid.GetFlag().Name, invalid.GetValue(),
			kinds[invalid.GetFlag().Value.Type()].want)
	case !errors.As(err, &unknown):
		return err
	}
	if word := unknown.GetSpecifiedShortnames(); word != "" { // -port 9000
		name, _, _ := strings.Cut(word, "=")
		if cmd.Flags().Lookup(name) != nil && len(name) > 1 {
			return fmt.Errorf("%w (did you mean --%s?)", err, name)
		}
		return err
	}
	name := unknown.GetSpecifiedName()
	var names, longer []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		names = append(names, f.Name)
		if strings.HasPrefix(f.Name, name) {
			longer = append(longer, "--"+f.Name)
		}
	})
	if len(longer) > 0 {
		return fmt.Errorf("%w (did you mean %s?)", err, strings.Join(longer, " or "))
	}
	if !cmd.HasParent() { // kvctrld --port 9000
		if serveCommand.findOption(name) != nil {
			return fmt.Errorf("%w (did you mean kvctrld serve --%s?)", err, name)
		}
	}
	if near, ok := suggest.Name(name, names); ok {
		return fmt.Errorf("%w (did you mean --%s?)", err, near)
	}
	return err
}

// warnIgnored warns about flags that are set but have no effect in this form of the command. They are not errors,
// because earlier releases accepted them.
func warnIgnored(cmd *cobra.Command, why string, flags ...string) {
	for _, name := range flags {
		if cmd.Flags().Changed(name) {
			warnf(cmd, "--%s has no effect: %s", name, why)
		}
	}
}

// checkArguments checks how many arguments there are. They are the words of the usage line before the first flag, such
// as "move FROM[/LOCATION] TO[/LOCATION] --tokens ..."; those in brackets may be left out.
func checkArguments(cmd *cobra.Command, args []string) error {
	var names []string
	least := 0
	for _, word := range strings.Fields(cmd.Use)[1:] {
		if strings.HasPrefix(word, "-") || word == "|" { // what follows | stands for the same argument
			break
		}
		if names = append(names, word); !strings.HasPrefix(word, "[") {
			least = len(names)
		}
	}
	switch {
	case len(args) < least:
		return fmt.Errorf("missing argument %s; usage: %s "+
			"%s", names[len(args)], cmd.CommandPath(), strings.Join(names, " "))
	case len(args) > len(names):
		return fmt.Errorf("unexpected argument %q%s", args[len(names)], argumentHint(args[len(names)]))
	case slices.Contains(args, "") && cmd.Name() != "transfer": // for which that is any node
		name, _, _ := strings.Cut(strings.Trim(names[slices.Index(args, "")], "[]"), "[")
		return fmt.Errorf("argument %s is empty (is a shell variable unset?)", name)
	}
	return nil
}

// argumentHint returns a suggestion for an unexpected argument, or "".
func argumentHint(arg string) string {
	if _, ok := yesOrNo(arg); ok { // --wait no
		return "; a boolean flag takes its value after =, as in --flag=false"
	}
	if name := strings.TrimLeft(arg, "–—"); name != arg { // word processors turn -- into these
		return "; write --" + strings.TrimLeft(name, "-")
	}
	return ""
}
