package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/mattn/go-isatty"
	"github.com/spf13/cobra"
)

// This file has all terminal output of the client commands. Servers, tenants and API clients choose instance IDs, model
// names and error messages freely, so any of them can contain terminal escape sequences or line breaks. runCommandLine
// puts an escapingWriter in front of stdout and stderr, so no command has to escape anything itself.

// escapingWriter escapes control characters. Each Write is at most one line: a trailing newline is kept, and any other
// newline is escaped, so that a value cannot forge a line of output. Use printLines for text with several lines.
type escapingWriter struct{ raw io.Writer }

func (w escapingWriter) Write(p []byte) (int, error) {
	line, endsLine := strings.CutSuffix(string(p), "\n")
	line = escapeControl(line)
	if endsLine {
		line += "\n"
	}
	if _, err := io.WriteString(w.raw, line); err != nil {
		return 0, err
	}
	return len(p), nil
}

// unescaped returns the stream behind an escapingWriter. It is for output that is not text from the network: a binary
// backup, a log that has its own escaping, help, and the cursor movements of a progress line.
func unescaped(w io.Writer) io.Writer {
	if escaping, ok := w.(escapingWriter); ok {
		return escaping.raw
	}
	return w
}

// escapeControl replaces control characters, invisible formatting characters and invalid UTF-8 with escape sequences.
// Every character that JSON allows unescaped in a string becomes \uXXXX, so --json output keeps its value.
func escapeControl(s string) string {
	var b strings.Builder
	for len(s) > 0 {
		r, size := utf8.DecodeRuneInString(s)
		switch {
		case r == utf8.RuneError && size == 1:
			fmt.Fprintf(&b, `\x%02x`, s[0])
		case unicode.IsGraphic(r):
			b.WriteString(s[:size])
		case r < ' ':
			b.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		default:
			for _, unit := range utf16.AppendRune(nil, r) {
				fmt.Fprintf(&b, `\u%04x`, unit)
			}
		}
		s = s[size:]
	}
	return b.String()
}

// printLines prints a text whose line breaks are intended, such as indented JSON.
func printLines(w io.Writer, text string) error {
	for line := range strings.Lines(text) {
		if _, err := fmt.Fprintln(w, strings.TrimRight(line, "\r\n")); err != nil {
			return err
		}
	}
	return nil
}

// printJSON prints a value as indented JSON.
func printJSON(w io.Writer, v any) error {
	b, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	return printLines(w, string(b))
}

// warnf prints a warning to stderr. A warning does not change the exit code.
func warnf(cmd *cobra.Command, format string, args ...any) {
	fmt.Fprintf(cmd.ErrOrStderr(), "warning: %s\n", fmt.Sprintf(format, args...))
}

// errorLines splits an error message into the lines to print. Only errors.Join starts a new line. A newline from any
// other source, such as a server's response, stays inside its line, where escapingWriter escapes it.
func errorLines(err error) []string {
	text := err.Error()
	if !strings.Contains(text, "\n") {
		return []string{text}
	}
	var causes []error
	switch e := err.(type) {
	case interface{ Unwrap() []error }:
		causes = e.Unwrap()
	case interface{ Unwrap() error }:
		causes = []error{e.Unwrap()}
	}
	lines := []string{""}
	for i, cause := range causes {
		if cause == nil {
			continue
		}
		before, after, found := strings.Cut(text, cause.Error())
		if !found {
			continue
		}
		if i > 0 && before == "\n" { // the separator of errors.Join
			lines = append(lines, "")
			before = ""
		}
		inner := errorLines(cause)
		lines[len(lines)-1] += before + inner[0]
		lines = append(lines, inner[1:]...)
		text = after
	}
	lines[len(lines)-1] += text
	return lines
}

// isTerminal reports whether a stream is a terminal.
func isTerminal(stream any) bool {
	if w, ok := stream.(io.Writer); ok {
		stream = unescaped(w)
	}
	f, ok := stream.(interface{ Fd() uintptr })
	return ok && isatty.IsTerminal(f.Fd())
}

// printTable calls print, which writes rows with row and rowf, and prints those rows to stdout in aligned columns.
func printTable(cmd *cobra.Command, print func(w io.Writer)) error {
	var aligned strings.Builder
	w := tabwriter.NewWriter(&aligned, 2, 8, 2, ' ', 0)
	print(w)
	if err := w.Flush(); err != nil {
		return err
	}
	return printLines(cmd.OutOrStdout(), aligned.String())
}

// row writes one table row. Cells are escaped before they are aligned, because escaping changes their width and
// because tabs and newlines separate cells and rows.
func row(w io.Writer, cells ...any) {
	escaped := make([]string, len(cells))
	for i, cell := range cells {
		escaped[i] = escapeControl(fmt.Sprint(cell))
	}
	fmt.Fprintln(w, strings.Join(escaped, "\t"))
}

// rowf writes a table row with one formatted cell.
func rowf(w io.Writer, format string, args ...any) { row(w, fmt.Sprintf(format, args...)) }
