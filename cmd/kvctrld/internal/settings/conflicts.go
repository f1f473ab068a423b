package settings

import (
	"regexp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file reports values that are given but have no effect, because another value or a comment hides them. That is
// an error for the settings that decide what is deleted.

var (
	// deletingSettings must not have conflicting values.
	deletingSettings = []string{"l2-limit", "l2-max-idle", "l2-evict-unserved", "backup-keep"}
	// lmcacheDeletingSettings only get a warning, because lmcache coordinator accepts repeated flags.
	lmcacheDeletingSettings = []string{"eviction-ratio", "trigger-watermark"}
)

// assignment is the value that one key of one source gives to an option.
type assignment struct {
	layer  string // the config file, a variable prefix, the flags or the arguments; see loadState.layer
	source string // the prefix for messages, as in loadState.sources
	texts  []string
}

// where names the source of the assignment.
func (a assignment) where() string {
	if a.source == sourceFlag {
		return "the command line"
	}
	return strings.TrimSuffix(a.source, ": ")
}

// items returns the items of a list.
func (a assignment) items() []string { return parseCommentedList(a.texts) }

// reportConflicts reports the hidden values of an option, after all sources have been read.
func (s *loadState) reportConflicts(o *Option) {
	all := s.assignments[o.Name]
	if len(all) == 0 {
		return
	}
	overridden, last := all[:len(all)-1], all[len(all)-1]
	report := s.warnf
	deletes := slices.Contains(lmcacheDeletingSettings, o.Name)
	if slices.Contains(deletingSettings, o.Name) {
		report = s.errorf
		deletes = true
	}
	for _, earlier := range overridden {
		if earlier.layer == last.layer && !slices.Equal(earlier.items(), last.items()) {
			report("%s%s is also set to another value in %s; remove one of them", last.source, o.Name, earlier.where())
		}
	}
	if deletes && o.kind != "[]string" {
		final := last.texts[len(last.texts)-1]
		differsFromFinal := func(text string) bool { return !o.isSame(text, final) }
		if i := slices.IndexFunc(last.texts, differsFromFinal); i >= 0 {
			report("%s%s is given more than once, as %q and %q", last.source, o.Name, last.texts[i], final)
		}
	}
	if o.Name == "l2-limit" {
		s.reportHiddenLimits(overridden, last)
	}
}

// isSame reports whether two texts are the same value of a scalar option.
func (o *Option) isSame(a, b string) bool {
	parse := values.Types[o.kind].Parse
	valueA, _ := parse(values.Unquote(a))
	valueB, _ := parse(values.Unquote(b))
	return valueA == valueB
}

var (
	// namedLimit matches a limit for particular pools, such as s3=10TiB, and captures the name.
	namedLimit = regexp.MustCompile(`([^\s,="'\[]+)\s*=\s*["']?(?:[0-9]|(?i:declared))`)
	// commentAfterValue captures a comment that is not on a line of its own.
	commentAfterValue = regexp.MustCompile(`(?m)^[^#\r\n]*[^#\s][\t\p{Zs}]+(#[^\r\n]*)`)
)

// limitedPools returns the names of the pools that have their own limit in text, in lowercase.
func limitedPools(text string) []string {
	var names []string
	for _, match := range namedLimit.FindAllStringSubmatch(strings.ToLower(text), -1) {
		names = append(names, match[1])
	}
	return names
}

// reportHiddenLimits reports the limits of particular pools that the effective value of l2-limit has lost. Those pools
// would get the general limit, which is often far lower.
func (s *loadState) reportHiddenLimits(overridden []assignment, effective assignment) {
	kept := limitedPools(strings.Join(effective.items(), " "))
	lostPools := func(text string) []string {
		return slices.DeleteFunc(limitedPools(text), func(name string) bool { return slices.Contains(kept, name) })
	}
	for _, match := range commentAfterValue.FindAllStringSubmatch(strings.Join(effective.texts, "\n"), -1) {
		if comment := match[1]; len(lostPools(comment)) > 0 {
			s.errorf("%sl2-limit has a limit inside the comment %q: move the comment to its own line",
				effective.source, comment)
		}
	}
	if len(effective.items()) == 0 {
		return // No pool has a limit, and the blank value has its own warning.
	}
	for _, earlier := range overridden {
		lost := lostPools(strings.Join(earlier.items(), " "))
		if earlier.layer != effective.layer && len(lost) > 0 {
			s.warnf("%sl2-limit replaces the whole list from %s, including its limit for %s",
				effective.source, earlier.where(), strings.Join(lost, ", "))
		}
	}
}
