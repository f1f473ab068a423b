package cli

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// This file adapts cobra's parsing for all commands: flags accept the lenient syntax of package values, and errors
// name the flag or argument at fault and suggest a correction.

// configureParsing wraps each flag of cmd in a lenientValue, and validates its arguments with checkArguments unless the
// command has its own validator.
func configureParsing(cmd *cobra.Command) {
	addOutputFlag(cmd)
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if _, ok := f.Value.(*settings.Option); ok {
			return
		}
		f.Value = lenientValue{rejectingRepeats(cmd, f)}
		if f.DefValue == "0s" || f.DefValue == "[]" { // pflag recognizes zero defaults only for its own types.
			f.DefValue = ""
		}
	})
	if cmd.Args == nil {
		cmd.Args = checkArguments
	}
}

// lenientValue wraps a pflag.Value so that the flag accepts the syntax of values.Types, such as "500MB" for a size or
// "yes" for a boolean.
type lenientValue struct{ pflag.Value }

// Type returns the type name for the help text and for values.Types. Every int64 flag is a number of bytes, and has the
// type "size".
func (v lenientValue) Type() string {
	if v.Value.Type() == "int64" {
		return "size"
	}
	return v.Value.Type()
}

// Set converts text to pflag's syntax and stores it. Text that does not parse is passed on unchanged, so that pflag
// reports the error.
func (v lenientValue) Set(text string) error {
	if valueType, known := values.Types[v.Type()]; known {
		if parsed, ok := valueType.Parse(text); ok {
			text = fmt.Sprint(parsed)
		}
	}
	return v.Value.Set(text)
}

// commandLineError converts an error from cobra's parser to a usage error on one line.
func commandLineError(cmd *cobra.Command, err error) error {
	text, suggestions, ok := strings.Cut(err.Error(), "\n\nDid you mean this?\n")
	if ok {
		text += " (did you mean " + strings.Join(strings.Fields(suggestions), " or ") + "?)"
	}
	return usageErrorf("%s; see %s --help", rewordFlagRule(strings.TrimSpace(text)), cmd.CommandPath())
}

// flagRules match cobra's messages about combinations of flags, for which it has no error types. The group captures
// the names of the flags.
var flagRules = []struct {
	pattern             *regexp.Regexp
	conjunction, format string
}{
	{regexp.MustCompile(`^required flag\(s\) (.*) not set$`), " and ", "missing %s"},
	{regexp.MustCompile(`^at least one of the flags in the group \[(.*)] is required$`), " or ", "missing %s"},
	{regexp.MustCompile(`none of the others can be; \[(.*)] were all set$`), " and ", "%s cannot be used together"},
	{regexp.MustCompile(`the group \[(.*)] are set they must all be set`), " and ", "%s must be set together"},
}

// rewordFlagRule rewrites a message of flagRules in terms of the flags. It returns any other text unchanged.
func rewordFlagRule(text string) string {
	for _, rule := range flagRules {
		if match := rule.pattern.FindStringSubmatch(text); match != nil {
			names := strings.FieldsFunc(match[1], func(r rune) bool { return strings.ContainsRune(`", `, r) })
			return fmt.Sprintf(rule.format, "--"+strings.Join(names, rule.conjunction+"--"))
		}
	}
	return text
}

// flagError rewrites an error from pflag. For an invalid value, it states the expected form. For an unknown flag, it
// suggests the flag that was probably meant.
func flagError(cmd *cobra.Command, err error) error {
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		flag := invalid.GetFlag()
		if repeated, ok := errors.AsType[*repeatedFlagError](err); ok {
			return fmt.Errorf("--%s %w", flag.Name, repeated)
		}
		if expected := values.Types[flag.Value.Type()].Expected; expected != "" {
			return fmt.Errorf("--%s is %q, want %s", flag.Name, invalid.GetValue(), expected)
		}
		return fmt.Errorf("--%s is %q, %w", flag.Name, invalid.GetValue(), invalid.Unwrap())
	}
	if missing, ok := errors.AsType[*pflag.ValueRequiredError](err); ok {
		return fmt.Errorf("--%s needs a value", missing.GetFlag().Name)
	}
	if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok {
		if shorthands := unknown.GetSpecifiedShortnames(); shorthands != "" {
			err = fmt.Errorf("unknown flag: -%s", shorthands)
		}
		if suggestion := suggestFlag(cmd, unknown); suggestion != "" {
			return fmt.Errorf("%w (did you mean %s?)", err, suggestion)
		}
	}
	return err
}

// suggestFlag returns the likely correction of an unknown flag, such as "--addr" for "--adr", or "" if there is none.
func suggestFlag(cmd *cobra.Command, unknown *pflag.NotExistError) string {
	if shorthands := unknown.GetSpecifiedShortnames(); shorthands != "" { // A long flag with one dash: -port 9000.
		name, _, _ := strings.Cut(shorthands, "=")
		if cmd.Flags().Lookup(name) != nil && len(name) > 1 {
			return "--" + name
		}
		return ""
	}
	name := unknown.GetSpecifiedName()
	var flagNames, completions []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		flagNames = append(flagNames, f.Name)
		if strings.HasPrefix(f.Name, name) {
			completions = append(completions, "--"+f.Name)
		}
	})
	if len(completions) > 0 {
		return strings.Join(completions, " or ")
	}
	if !cmd.HasParent() && settings.Serve.FindOption(name) != nil { // The subcommand is missing: kvctrld --port 9000.
		return "kvctrld serve --" + name
	}
	if closest, ok := suggest.Name(name, flagNames); ok {
		return "--" + closest
	}
	return ""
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

// effectsOfEmptyFlags says what an empty value means for the flags whose absence widens a command or weakens a check.
var effectsOfEmptyFlags = map[string]string{
	"api-key-file": "no API key is read from a file",
	"cacert":       "the system CAs are trusted",
	"cert":         "no client certificate is sent",
	"event-id":     "repeating the command repeats the operation",
	"instance":     "no instance is selected",
	"token-file":   "the token comes from the environment, if any",
}

// emptyIsValid is the annotation of a flag for which the empty string is an ordinary value.
const emptyIsValid = "empty-is-valid"

// warnAboutEmptyInput warns about empty flags, arguments and variables, which usually come from an unset shell
// variable. They are not errors, because earlier releases accepted them. The server commands have warnAboutBlanks.
func warnAboutEmptyInput(cmd *cobra.Command, args []string) {
	const hint = "(is a shell variable unset?)"
	cmd.Flags().Visit(func(f *pflag.Flag) {
		value, isLenient := f.Value.(lenientValue)
		if !isLenient || f.Name == "config" || f.Annotations[emptyIsValid] != nil {
			return
		}
		text := value.String()
		if list, isList := value.Value.(pflag.SliceValue); isList {
			text = strings.Join(list.GetSlice(), "")
		}
		if !values.IsBlank(text) {
			return
		}
		if effect := effectsOfEmptyFlags[f.Name]; effect != "" {
			warnf(cmd, "--%s is empty %s, so %s", f.Name, hint, effect)
		} else {
			warnf(cmd, "--%s is empty %s", f.Name, hint)
		}
	})
	for _, v := range []struct{ name, flag, effect string }{
		{"KVCTRL_ADDR", "addr", "the command connects to this machine"},
		{"KVCTRL_CACERT", "cacert", effectsOfEmptyFlags["cacert"]},
	} {
		f := cmd.Flags().Lookup(v.flag)
		if value, isSet := os.LookupEnv(v.name); isSet && value == "" && f != nil && !f.Changed {
			warnf(cmd, "%s is empty, so %s", v.name, v.effect)
		}
	}
	if cmd.Name() == "transfer" && slices.Contains(args, "") {
		warnf(cmd, "NODE is empty %s, so any voter may become the leader", hint)
	}
}

// checkArguments validates positional arguments against the command's usage line. It rejects missing, extra and empty
// arguments.
func checkArguments(cmd *cobra.Command, args []string) error {
	names, required := argumentNames(cmd.Use)
	switch {
	case len(args) < required:
		return fmt.Errorf("missing argument %s; usage: %s %s",
			names[len(args)], cmd.CommandPath(), strings.Join(names, " "))
	case len(args) > len(names):
		return fmt.Errorf("unexpected argument %q%s", args[len(names)], argumentHint(cmd, args[len(names)]))
	case slices.Contains(args, "") && cmd.Name() != "transfer": // For transfer, an empty NODE means any voter.
		name, _, _ := strings.Cut(strings.Trim(names[slices.Index(args, "")], "[]"), "[")
		return fmt.Errorf("argument %s is empty (is a shell variable unset?)", name)
	}
	return nil
}

// argumentHint returns a suggestion for an unexpected argument, or "".
func argumentHint(cmd *cobra.Command, arg string) string {
	hasBoolFlag := false
	cmd.Flags().Visit(func(f *pflag.Flag) { hasBoolFlag = hasBoolFlag || f.Value.Type() == "bool" })
	_, isBool := values.ParseBool(arg)
	_, isNumber := values.ParseInteger(arg)
	switch {
	case isNumber && strings.Contains(cmd.Use, "--tokens"):
		return "; separate token IDs with commas, as in --tokens 1,2,3"
	case isBool && !hasBoolFlag:
		return ""
	}
	return values.ArgumentHint(arg)
}

// argumentNames returns the positional arguments in a usage line such as "move FROM TO --tokens ...", and how many of
// them are required. Arguments in brackets are optional. The list ends at the first flag or alternative ("|").
func argumentNames(usageLine string) (names []string, required int) {
	for _, word := range strings.Fields(usageLine)[1:] {
		if strings.HasPrefix(word, "-") || word == "|" {
			break
		}
		names = append(names, word)
		if !strings.HasPrefix(word, "[") {
			required = len(names)
		}
	}
	return names, required
}
