package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/netip"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	utf "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file reads single values as people type them, and as shells, YAML and files with
// variables pass them on. Settings and the flags of all commands use it.

// straight replaces the quotes of word processors.
var straight = strings.NewReplacer("“", `"`, "”", `"`, "„", `"`, "‘", "'", "’", "'")

// unquoted removes spaces and one pair of quotes around a value. Docker's --env-file, for
// example, keeps the quotes.
func unquoted(text string) string {
	text = strings.TrimSpace(text)
	if strings.IndexAny(text, "“„‘") == 0 {
		text = straight.Replace(text)
	}
	if len(text) < 2 || text[0] != text[len(text)-1] || text[0] != '"' && text[0] != '\'' {
		return text
	}
	if inner, err := strconv.Unquote(text); err == nil { // {\"pull\":8300}
		return inner
	}
	if inner := text[1 : len(text)-1]; strings.IndexByte(inner, text[0]) < 0 { // otherwise it is a list of quoted items
		return inner
	}
	return text
}

// kind is how the values of a type are written: what people have to write, and what is read from that.
type kind struct {
	want string
	read func(text string) (any, bool)
}

// kinds has all of them, by pflag's names of the types.
var kinds = map[string]kind{
	"string":   {"", func(text string) (any, bool) { return text, true }},
	"int":      {"an integer", func(text string) (any, bool) { return wholeNumber(text) }},
	"size":     {"a size such as 500MB or 2GiB", func(text string) (any, bool) { return bytesOf(text) }},
	"uint64":   {"a non-negative integer", func(text string) (any, bool) { return wholeNumber(text) }},
	"float64":  {"a number", func(text string) (any, bool) { return number(text) }},
	"bool":     {"true or false", func(text string) (any, bool) { return yesOrNo(text) }},
	"duration": {"a duration such as 30s", func(text string) (any, bool) { return duration(text) }},

	"stringSlice": {"", func(text string) (any, bool) { return strings.Join(listOf(text), ","), true }},
	"intSlice": {"integers such as 1,2",
		func(text string) (any, bool) { return strings.Join(listOf(text), ","), true }},
}

// wholeNumber reads 9000, 9_000 and 0x2328, and also 9000.0, which spreadsheets and scripts
// make of it.
func wholeNumber(text string) (int, bool) {
	text = strings.ReplaceAll(unquoted(text), "_", "")
	if n, err := strconv.Atoi(text); err == nil {
		return n, true
	}
	if n, err := strconv.ParseInt(text, 0, 0); err == nil {
		return int(n), true
	}
	f, err := strconv.ParseFloat(text, 64)
	return int(f), err == nil && f == math.Trunc(f) && math.Abs(f) <= 1<<53
}

// bytesOf reads a number of bytes, such as 1000000, 500MB and 2GiB, also with /s behind it.
func bytesOf(text string) (int64, bool) {
	if n, ok := wholeNumber(text); ok {
		return int64(n), n >= 0
	}
	text = strings.TrimSuffix(strings.ToLower(strings.ReplaceAll(unquoted(text), " ", "")), "/s")
	digits := strings.TrimRight(text, "kmgtib")
	unit, step := strings.TrimSuffix(text[len(digits):], "b"), 1000.0
	if bare, binary := strings.CutSuffix(unit, "i"); binary {
		unit, step = bare, 1024
	}
	exponent := strings.Index(" kmgt", cmp.Or(unit, " "))
	n, isNumber := number(digits)
	n *= math.Pow(step, float64(exponent))
	known := len(unit) <= 1 && (exponent > 0 || exponent == 0 && n == math.Trunc(n)) // half a byte is a mistake
	return int64(n), known && isNumber && n >= 0 && n < math.MaxInt64
}

func number(text string) (float64, bool) {
	f, err := strconv.ParseFloat(strings.ReplaceAll(unquoted(text), "_", ""), 64)
	return f, err == nil && !math.IsNaN(f)
}

func yesOrNo(text string) (yes, ok bool) {
	switch strings.ToLower(unquoted(text)) {
	case "true", "t", "yes", "y", "on", "1":
		return true, true
	case "false", "f", "no", "n", "off", "0":
		return false, true
	}
	return false, false
}

// maxSeconds is the largest duration of a setting: longer than anyone needs, and far below
// the limit of time.Duration.
const maxSeconds = 1_000_000_000

// duration reads 30s and 1m30s, and a plain number as seconds, as in LMCache.
func duration(text string) (time.Duration, bool) {
	if s, ok := number(text); ok {
		return time.Duration(s * float64(time.Second)), math.Abs(s) <= maxSeconds
	}
	d, err := time.ParseDuration(strings.ToLower(strings.ReplaceAll(unquoted(text), " ", "")))
	return d, err == nil
}

// listOf reads a list: a,b or "a", "b" or [a, b], or one item a line.
func listOf(text string) []string {
	text = withoutBrackets(unquoted(text))
	items := []string{}
	for _, item := range strings.FieldsFunc(text, func(r rune) bool { return r == ',' || unicode.IsSpace(r) }) {
		if item = unquoted(item); item != "" {
			items = append(items, item)
		}
	}
	return items
}

// withoutBrackets removes the brackets around a list, but not those of an IPv6 address, as
// in [::1]:9000,[::1]:9001.
func withoutBrackets(text string) string {
	inner, begins := strings.CutPrefix(text, "[")
	inner, ends := strings.CutSuffix(inner, "]")
	first := strings.IndexAny(inner, "[]") // of several addresses, the first one ends there
	ip, err := netip.ParseAddr(inner)
	if !begins || !ends || first >= 0 && inner[first] == ']' || err == nil && ip.Is6() {
		return text
	}
	return inner
}

// The addresses that follow are read as people type them, too. What is half right, such as a URL where a host is
// wanted, is refused with the form that is wanted.

// hostOfURL returns the host of a REST address, or "" if it stands for all addresses.
func hostOfURL(text string) string {
	if u, err := url.Parse(text); err == nil && !loopback.Any(u.Hostname()) {
		return u.Hostname()
	}
	return ""
}

// restURL reads the REST address of a replica: a URL or host:port. The default scheme is
// HTTP.
func restURL(text string) (string, error) {
	whole := unquoted(text)
	if !strings.Contains(whole, "://") {
		if ip, err := netip.ParseAddr(whole); err == nil && ip.Is6() {
			return "", fmt.Errorf("%q, without a port or brackets: want a URL such as http://[%s]:9000", text, ip)
		}
		whole = "http://" + whole
	}
	u, err := url.Parse(whole)
	if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || u.RawQuery != "" ||
		u.Fragment != "" || u.User != nil || !isPort(u.Port()) && u.Port() != "" {
		return "", fmt.Errorf("%q, want a URL such as http://10.0.0.1:9000", text)
	}
	u.ForceQuery = false
	return strings.TrimRight(u.String(), "/"), nil
}

// portHint is for an address that cannot be reached, perhaps because it has no port.
func portHint(addr string) string {
	if u, err := url.Parse(addr); err != nil || u.Port() != "" {
		return ""
	}
	return "; the address has no port (the default ports are 9000 for kvctrld serve and 9300 for kvctrld coordinator)"
}

// listenHost reads the host to listen on.
func listenHost(text string) (string, error) {
	if text == "*" || text == "" {
		return "0.0.0.0", nil
	}
	return hostOf(text)
}

// hostOf reads a host without a port: a name, or an address with or without brackets.
func hostOf(text string) (string, error) {
	host := strings.TrimSuffix(strings.TrimPrefix(text, "["), "]")
	if _, err := netip.ParseAddr(host); err == nil {
		return host, nil
	}
	if !strings.ContainsAny(text, ":/[]@ \t,") {
		return text, nil
	}
	instead, rest := "10.0.0.1", text
	if _, after, found := strings.Cut(text, "://"); found {
		rest = after
	}
	if u, err := url.Parse("//" + rest); err == nil && u.Hostname() != "" {
		instead = u.Hostname()
	}
	return "", fmt.Errorf("%q, want a host name or IP address without scheme or port, such as %s", text, instead)
}

// heartbeatHost reads the host that workers are told to send heartbeats to, which may have
// a port. Workers keep what they are told until their engine restarts, and one that cannot
// parse it reports nothing any more. A host that stands for all addresses means none.
func heartbeatHost(text string) (string, error) {
	text = strings.TrimPrefix(text, "tcp://") // as in LMCache's settings
	host, _, _ := net.SplitHostPort(text)
	if _, err := hostPort(text); err == nil && !loopback.Any(host) {
		return text, nil
	}
	host, err := hostOf(text)
	if loopback.Any(host) {
		host = ""
	}
	return host, err
}

// hostPort checks an address of the form host:port.
func hostPort(text string) (string, error) {
	if _, port, err := net.SplitHostPort(text); err != nil || !isPort(port) || strings.ContainsAny(text, "/@ ") {
		return "", fmt.Errorf("%q, want host:port, such as 10.0.0.1:9400 or [fd00::1]:9400", text)
	}
	return text, nil
}

// isPort accepts 0, which means any free port, and names such as http.
func isPort(text string) bool {
	_, err := net.LookupPort("tcp", text)
	return err == nil && text != ""
}

// readInput returns the content of a file for "@FILE", standard input for "-", and
// otherwise the argument itself. It decodes what Windows and spreadsheets save: UTF-8 with a
// byte-order mark, and UTF-16.
func readInput(arg string, stdin io.Reader, most int64) (string, error) {
	from := stdin
	switch {
	case strings.HasPrefix(arg, "@"):
		f, err := os.Open(arg[1:])
		if err != nil {
			return "", err
		}
		defer f.Close()
		from = f
	case arg != "-":
		from = strings.NewReader(arg)
	}
	b, err := io.ReadAll(io.LimitReader(decoded(from), most+1))
	switch {
	case err != nil:
		return "", err
	case int64(len(b)) > most:
		return "", fmt.Errorf("the input has more than %d bytes", most)
	case !utf8.Valid(b) || strings.IndexByte(string(b), 0) >= 0: // UTF-16 without a mark has zeros
		return "", errors.New("not UTF-8: save it with that encoding")
	}
	return string(b), nil
}

// decoded converts a text with a byte-order mark to UTF-8 without one.
func decoded(r io.Reader) io.Reader {
	return transform.NewReader(r, utf.BOMOverride(transform.Nop))
}
