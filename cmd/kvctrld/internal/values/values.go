// Package values parses the values of settings, flags and arguments. The parsers are lenient, because shells, YAML
// files and env files write and quote the same value in different ways.
package values

import (
	"errors"
	"math"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Type describes how the values of one flag type are parsed.
type Type struct {
	Expected string                                 // the valid form, for error messages; "" if any text is valid
	Parse    func(text string) (value any, ok bool) // ok is false if text is invalid
}

// Types maps the type names of flags, which are pflag's except for "size", to their parsers.
var Types = map[string]Type{
	"string":      {Parse: func(text string) (any, bool) { return text, true }},
	"int":         {Expected: "an integer", Parse: returningAny(ParseInteger)},
	"size":        {Expected: "a size such as 500MB or 2GiB", Parse: returningAny(ParseByteSize)},
	"uint64":      {Expected: "a non-negative integer", Parse: returningAny(ParseInteger)},
	"float64":     {Expected: "a number", Parse: returningAny(ParseNumber)},
	"bool":        {Expected: "true or false", Parse: returningAny(ParseBool)},
	"duration":    {Expected: "a duration such as 30s, 5m or 7d", Parse: returningAny(parseDuration)},
	"stringSlice": {Parse: normalizeList},
	"intSlice":    {Expected: "integers such as 1,2", Parse: normalizeList},
}

// returningAny adapts a typed parser to the signature of Type.parse.
func returningAny[T any](parse func(string) (T, bool)) func(string) (any, bool) {
	return func(text string) (any, bool) { return parse(text) }
}

// normalizeList rewrites any list that ParseList accepts as the comma-separated string that pflag expects.
func normalizeList(text string) (any, bool) { return strings.Join(ParseList(text), ","), true }

// Unquote removes surrounding whitespace and one pair of quotes from a value. Docker's --env-file, for example, passes
// the quotes on to the process.
func Unquote(text string) string {
	text = strings.TrimSpace(text)
	isQuoted := len(text) >= 2 && text[0] == text[len(text)-1] && (text[0] == '"' || text[0] == '\'')
	if !isQuoted {
		return text
	}
	if inner, err := strconv.Unquote(text); err == nil { // This resolves escapes, as in "{\"pull\":8300}".
		return inner
	}
	quote := text[:1]
	inner := text[1 : len(text)-1]
	if strings.Contains(inner, quote) { // The text is a list of quoted items, such as 'a', 'b'.
		return text
	}
	return inner
}

// ParseInteger parses an integer such as 9000, 9_000 or 0x2328.
func ParseInteger(text string) (int, bool) {
	text = strings.ReplaceAll(Unquote(text), "_", "")
	if n, err := strconv.Atoi(text); err == nil { // A leading zero does not mean octal.
		return n, true
	}
	n, err := strconv.ParseInt(text, 0, 0)
	return int(n), err == nil
}

// ParseByteSize parses a non-negative number of bytes with an optional decimal or binary unit, such as 1000000, 500MB
// or 2GiB. The suffix "/s" is ignored, so that rates use the same syntax.
func ParseByteSize(text string) (int64, bool) {
	if n, ok := ParseInteger(text); ok {
		return int64(n), n >= 0
	}
	text = strings.ToLower(strings.ReplaceAll(Unquote(text), " ", ""))
	text = strings.TrimSuffix(text, "/s")
	digits := strings.TrimRight(text, "kmgtpib")
	unit := strings.TrimSuffix(text[len(digits):], "b")
	prefix, isBinary := strings.CutSuffix(unit, "i")
	base := 1000.0
	if isBinary {
		base = 1024
	}
	exponent := slices.Index([]string{"", "k", "m", "g", "t", "p"}, prefix)
	size, isNumber := ParseNumber(digits)
	if exponent < 0 || !isNumber {
		return 0, false
	}
	size *= math.Pow(base, float64(exponent))
	isFractionOfByte := exponent == 0 && size != math.Trunc(size) // The user probably forgot the unit.
	return int64(size), !isFractionOfByte && size >= 0 && size < math.MaxInt64
}

// ParseNumber parses a floating-point number, which may contain underscores. It rejects NaN.
func ParseNumber(text string) (float64, bool) {
	f, err := strconv.ParseFloat(strings.ReplaceAll(Unquote(text), "_", ""), 64)
	return f, err == nil && !math.IsNaN(f)
}

// ParseBool parses true/false, yes/no, on/off, t/f, y/n or 1/0, in any letter case.
func ParseBool(text string) (yes, ok bool) {
	switch strings.ToLower(Unquote(text)) {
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
	if s, ok := ParseNumber(text); ok {
		return time.Duration(s * float64(time.Second)), math.Abs(s) <= maxDurationSeconds
	}
	text = strings.ToLower(strings.ReplaceAll(Unquote(text), " ", ""))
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

// ParseList splits a list whose items are separated by commas or whitespace. The items may be quoted, and the list may
// be in brackets: a,b and "a", "b" and [a, b] are the same list. Empty items are dropped. The path of an existing file
// is not split at its spaces.
func ParseList(text string) []string {
	text = trimListBrackets(Unquote(text))
	items := []string{}
	for _, part := range strings.FieldsFunc(text, func(r rune) bool { return r == ',' || r == '\n' }) {
		words := strings.Fields(part)
		if len(words) > 1 {
			if _, err := os.Stat(Unquote(part)); err == nil {
				words = []string{part}
			}
		}
		for _, word := range words {
			if item := Unquote(word); item != "" {
				items = append(items, item)
			}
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

// IsBlank reports whether a value has nothing but whitespace and quotes.
func IsBlank(text string) bool { return strings.TrimSpace(Unquote(text)) == "" }

// Each returns a validator that applies validate to every item of a list and joins the errors.
func Each(validate func(string) (string, error)) func([]string) ([]string, error) {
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

// ArgumentHint returns a suggestion for an unexpected argument, or "".
func ArgumentHint(arg string) string {
	if _, ok := ParseBool(arg); ok { // The user wrote "--wait no".
		return "; a boolean flag takes its value after =, as in --flag=false"
	}
	return ""
}
