package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// This file makes the commands that delete data reject a repeated flag. pflag keeps the last value, so "purge --salt a
// --salt b" would report success without having touched a. They also reject a flag in place of a value, as in "clear
// --event-id $UNSET --tokens=1,2", which would clear everything.

// destructiveCommands are the commands that delete data or index entries, or expose data to eviction.
var destructiveCommands = []string{"purge", "delete", "clear", "move", "unpin", "quota", "drain", "scan", "forget",
	"chunk-size", "leave", "restore", "detach"}

// overridableFlags say how to connect and what to print. A wrapper script may set them, and its caller override them.
var overridableFlags = []string{"addr", "timeout", "token-file", "cacert", "cert", "key", "json", "output", "yes"}

// rejectingRepeats returns the value of a flag, wrapped in a singleValue if the command must not ignore a repetition.
func rejectingRepeats(cmd *cobra.Command, f *pflag.Flag) pflag.Value {
	_, isList := f.Value.(pflag.SliceValue)
	if isList || !slices.Contains(destructiveCommands, cmd.Name()) || slices.Contains(overridableFlags, f.Name) {
		return f.Value
	}
	return singleValue{Value: f.Value, cmd: cmd, given: map[string]string{}}
}

// singleValue is a pflag.Value that can be set repeatedly only to the same text.
type singleValue struct {
	pflag.Value
	cmd   *cobra.Command
	given map[string]string // the first text of each tag name, or of "" for an ordinary flag
}

func (v singleValue) Set(text string) error {
	if flag, _, _ := strings.Cut(text, "="); strings.HasPrefix(flag, "--") && v.cmd.Flags().Lookup(flag[2:]) != nil {
		return errors.New("which is another flag (is a shell variable unset?)")
	}
	var name string
	if _, isTagSet := v.Value.(*tagSet); isTagSet {
		name, _, _ = strings.Cut(text, "=")
	}
	if first, isRepeated := v.given[name]; isRepeated && first != text {
		return &repeatedFlagError{first: first, second: text}
	}
	v.given[name] = text
	return v.Value.Set(text)
}

// repeatedFlagError completes the sentence "--NAME ...".
type repeatedFlagError struct{ first, second string }

func (e *repeatedFlagError) Error() string {
	return fmt.Sprintf("is given more than once, as %q and %q, but takes one value", e.first, e.second)
}
