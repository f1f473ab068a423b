package cli

import (
	"errors"
	"math"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// This file parses the values of settings and flags. The parsers are lenient, because shells, YAML files and env files
// write and quote the same value in different ways.

// valueType describes how the values of one flag type are parsed.
type valueType struct {
	expected string                                 // the valid form, for error messages; "" if any text is valid
	parse    func(text string) (value any, ok bool) // ok is false if text is invalid
}

// valueTypes maps the type names of flags, which are pflag's except for "size", to their parsers.
var valueTypes = map[string]valueType{
	"string":      {parse: func(text string) (any, bool) { return text, true }},
	"int":         {expected: "an integer", parse: returningAny(parseInteger)},
	"size":        {expected: "a size such as 500MB or 2GiB", parse: returningAny(parseByteSize)},
	"uint64":      {expected: "a non-negative integer", parse: returningAny(parseInteger)},
	"float64":     {expected: "a number", parse: returningAny(parseNumber)},
	"bool":        {expected: "true or false", parse: returningAny(parseBool)},
	"duration":    {expected: "a duration such as 30s, 5m or 7d", parse: returningAny(parseDuration)},
	"stringSlice": {parse: normalizeList},
	"intSlice":    {expected: "integers such as 1,2", parse: normalizeList},
}

// returningAny adapts a typed parser to the signature of valueType.parse.
func returningAny[T any](parse func(string) (T, bool)) func(string) (any, bool) {
	return func(text string) (any, bool) { return parse(text) }
}

// normalizeList rewrites any list that parseList accepts as the comma-separated string that pflag expects.
func normalizeList(text string) (any, bool) { return strings.Join(parseList(text), ","), true }

var curlyQuoteReplacer = strings.NewReplacer("“", `"`, "”", `"`, "„", `"`, "‘", "'", "’", "'")

// StraightenQuotes replaces typographic quotes, which word processors insert, with ASCII quotes.
func StraightenQuotes(text string) string { return curlyQuoteReplacer.Replace(text) }

// unquote removes surrounding whitespace and one pair of quotes from a value. Docker's --env-file, for example, passes
// the quotes on to the process.
func unquote(text string) string {
	text = strings.TrimSpace(text)
	if strings.IndexAny(text, "“„‘") == 0 {
		text = StraightenQuotes(text)
	}
	isQuoted := len(text) >= 2 && text[0] == text[len(text)-1] && (text[0] == '"' || text[0] == '\'')
	if !isQuoted {
		return text
	}
	if inner, err := strconv.Unquote(text); err == nil { // This resolves escapes, as in "{\"pull\":8300}".
		return inner
	}
	quote, inner := text[:1], text[1:len(text)-1]
	if strings.Contains(inner, quote) { // The text is a list of quoted items, such as 'a', 'b'.
		return text
	}
	return inner
}

// parseInteger parses an integer such as 9000, 9_000 or 0x2328. It also accepts 9000.0, which spreadsheets and scripts
// produce.
func parseInteger(text string) (int, bool) {
	text = strings.ReplaceAll(unquote(text), "_", "")
	if n, err := strconv.Atoi(text); err == nil {
		return n, true
	}
	if n, err := strconv.ParseInt(text, 0, 0); err == nil {
		return int(n), true
	}
	f, err := strconv.ParseFloat(text, 64)
	return int(f), err == nil && f == math.Trunc(f) && math.Abs(f) <= 1<<53
}

// parseByteSize parses a non-negative number of bytes with an optional decimal or binary unit, such as 1000000, 500MB
// or 2GiB. The suffix "/s" is ignored, so that rates use the same syntax.
func parseByteSize(text string) (int64, bool) {
	if n, ok := parseInteger(text); ok {
		return int64(n), n >= 0
	}
	text = strings.ToLower(strings.ReplaceAll(unquote(text), " ", ""))
	text = strings.TrimSuffix(text, "/s")
	digits := strings.TrimRight(text, "kmgtpib")
	unit := strings.TrimSuffix(text[len(digits):], "b")
	prefix, isBinary := strings.CutSuffix(unit, "i")
	base := 1000.0
	if isBinary {
		base = 1024
	}
	exponent := slices.Index([]string{"", "k", "m", "g", "t", "p"}, prefix)
	size, isNumber := parseNumber(digits)
	if exponent < 0 || !isNumber {
		return 0, false
	}
	size *= math.Pow(base, float64(exponent))
	isFractionOfByte := exponent == 0 && size != math.Trunc(size) // The user probably forgot the unit.
	return int64(size), !isFractionOfByte && size >= 0 && size < math.MaxInt64
}

// parseNumber parses a floating-point number, which may contain underscores. It rejects NaN.
func parseNumber(text string) (float64, bool) {
	f, err := strconv.ParseFloat(strings.ReplaceAll(unquote(text), "_", ""), 64)
	return f, err == nil && !math.IsNaN(f)
}

// parseBool parses true/false, yes/no, on/off, t/f, y/n or 1/0, in any letter case.
func parseBool(text string) (yes, ok bool) {
	switch strings.ToLower(unquote(text)) {
	case "true", "t", "yes", "y", "on", "1":
		return true, true
	case "false", "f", "no", "n", "off", "0":
		return false, true
	}
	return false, false
}

// maxDurationSeconds is the limit for a duration that is written as a plain number. It is about 31 years, far below the
// overflow of time.Duration.
const maxDurationSeconds = 1_000_000_000

// daysOrWeeks matches the units of a duration that Go lacks.
var daysOrWeeks = regexp.MustCompile(`[0-9.]+[dw]`)

// parseDuration parses a duration such as 30s, 1m30s, 7d or 2w. A plain number means seconds, as in LMCache.
func parseDuration(text string) (time.Duration, bool) {
	if s, ok := parseNumber(text); ok {
		return time.Duration(s * float64(time.Second)), math.Abs(s) <= maxDurationSeconds
	}
	text = strings.ToLower(strings.ReplaceAll(unquote(text), " ", ""))
	d, err := time.ParseDuration(daysOrWeeks.ReplaceAllStringFunc(text, func(part string) string {
		days, err := strconv.ParseFloat(part[:len(part)-1], 64)
		if err != nil {
			return part
		}
		if strings.HasSuffix(part, "w") {
			days *= 7
		}
		return strconv.FormatFloat(24*days, 'f', -1, 64) + "h"
	}))
	return d, err == nil
}

// parseList splits a list whose items are separated by commas or whitespace. The items may be quoted, and the list may
// be in brackets: a,b and "a", "b" and [a, b] are the same list. Empty items are dropped.
func parseList(text string) []string {
	text = trimListBrackets(unquote(text))
	items := []string{}
	for _, item := range strings.FieldsFunc(text, func(r rune) bool { return r == ',' || unicode.IsSpace(r) }) {
		item = unquote(item)
		if item != "" {
			items = append(items, item)
		}
	}
	return items
}

// trimListBrackets removes the brackets around a list. It keeps the brackets of IPv6 addresses, as in [::1] or
// [::1]:9000,[::2].
func trimListBrackets(text string) string {
	inner, hasOpening := strings.CutPrefix(text, "[")
	inner, hasClosing := strings.CutSuffix(inner, "]")
	if !hasOpening || !hasClosing {
		return text
	}
	if i := strings.IndexAny(inner, "[]"); i >= 0 && inner[i] == ']' { // The opening bracket belongs to the first item.
		return text
	}
	if ip, err := netip.ParseAddr(inner); err == nil && ip.Is6() {
		return text
	}
	return inner
}

// isBlank reports whether a value has nothing but whitespace and quotes.
func isBlank(text string) bool { return strings.TrimSpace(unquote(text)) == "" }

// each returns a validator that applies validate to every item of a list and joins the errors.
func each(validate func(string) (string, error)) func([]string) ([]string, error) {
	return func(items []string) ([]string, error) {
		var normalized []string
		var errs []error
		for _, item := range items {
			value, err := validate(item)
			normalized = append(normalized, value)
			errs = append(errs, err)
		}
		return normalized, errors.Join(errs...)
	}
}

// argumentHint returns a suggestion for an unexpected argument, or "".
func argumentHint(arg string) string {
	if _, ok := parseBool(arg); ok { // The user wrote "--wait no".
		return "; a boolean flag takes its value after =, as in --flag=false"
	}
	if name := strings.TrimLeft(arg, "–—"); name != arg { // Word processors turn "--" into a dash.
		return "; write --" + strings.TrimLeft(name, "-")
	}
	return ""
}
