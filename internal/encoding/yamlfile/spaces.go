package yamlfile

import (
	"bytes"
	"fmt"
	"regexp"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// lookalikeSpace matches a line up to a character that looks like a space, or like nothing, but that YAML treats as
// text. Such characters come from web pages and word processors. They are harmless in comments.
var lookalikeSpace = regexp.MustCompile(
	`(?m)^[^#\n]*?([\x{a0}\x{2000}-\x{200b}\x{202f}\x{205f}\x{2060}\x{3000}])`)

// FindLookalikeSpace returns the number of the first line that has a character like the no-break space, and a message
// that names it. The number is 0 if there is none. Such a character usually causes an error that does not explain it.
// Otherwise, it has become part of a value.
func FindLookalikeSpace(b []byte) (line int, message string) {
	line, character := firstLookalikeSpace(b)
	if line == 0 {
		return 0, ""
	}
	return line, fmt.Sprintf("the line has %s (%U); replace it with an ordinary space", spaceName(character), character)
}

// firstLookalikeSpace returns the first character that lookalikeSpace finds and its line number, or 0 and 0.
func firstLookalikeSpace(b []byte) (line int, character rune) {
	text, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), b) // CheckSyntax reports a wrong encoding.
	match := lookalikeSpace.FindSubmatchIndex(text)
	if match == nil {
		return 0, 0
	}
	return lineAt(text, match[0]), bytes.Runes(text[match[2]:match[3]])[0]
}

func spaceName(character rune) string {
	switch character {
	case '\u00a0', '\u2007', '\u202f':
		return "a no-break space"
	case '\u200b', '\u2060':
		return "a zero-width space"
	}
	return "a typographic space"
}

// WithLookalikeSpace adds the result of FindLookalikeSpace to an error about a file. It returns nil if err is nil.
func WithLookalikeSpace(b []byte, err error) error {
	if err == nil {
		return nil
	}
	if line, message := FindLookalikeSpace(b); line > 0 {
		return fmt.Errorf("%w\nline %d: %s", err, line, message)
	}
	return err
}
