package admission

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// A prompt takes a nanosecond per byte to decode, but these parts of a body take up to a thousand times as long. With
// the limits, no body holds a decoder for more than a few times as long as the longest prompt.
const (
	// maxSlowValues limits the sum of a body's fields, strings with escapes, and numbers that are hard to convert.
	maxSlowValues = 8192
	// maxNameBytes limits the total length of its field names, which are matched against patterns.
	maxNameBytes = 128 << 10
	// maxPlainNumber is the length up to which a number with a fraction is easy to convert.
	maxPlainNumber = 19
	// keysFactor multiplies the first two limits for a body with keys, so that it has room for 10,000 of them.
	keysFactor = 16
)

// CheckComplexity returns an *rest.UnparsableBodyError for a body that would take long to decode. It does not validate
// the body. schema has the fields that its route accepts.
//
// Cost: a few passes of bytes.IndexByte over a prompt of integers.
func CheckComplexity(body []byte, schema rest.Schema) error {
	if len(body) <= 2*maxSlowValues {
		return nil
	}
	maxValues, maxNames := maxSlowValues, maxNameBytes
	if slices.Contains(schema.Names(), "keys") && bytes.Contains(body, []byte(`"keys"`)) {
		maxValues, maxNames = keysFactor*maxValues, keysFactor*maxNames
	}
	var slowValues, nameBytes int
	for len(body) > 0 && slowValues <= maxValues {
		between, tail, _ := bytes.Cut(body, []byte(`"`))
		slowValues += countSlowNumbers(between)
		length, hasEscapes := measureString(tail)
		body = tail[min(length+1, len(tail)):]
		_, isName := rest.Expect(body, rest.Blanks(body, 0), ":")
		if isName {
			nameBytes += length
		}
		if isName || hasEscapes {
			slowValues++
		}
	}
	switch {
	case slowValues > maxValues:
		return &rest.UnparsableBodyError{Why: fmt.Sprintf("more than %d fields, strings with escapes, and numbers "+
			"with an exponent or a long fraction", maxValues)}
	case nameBytes > maxNames:
		return &rest.UnparsableBodyError{Why: fmt.Sprintf("more than %d KiB of field names", maxNames>>10)}
	}
	return nil
}

// measureString returns the offset of the closing quote in the text after an opening one, or the length of the text.
func measureString(text []byte) (length int, hasEscapes bool) {
	for ; length < len(text) && text[length] != '"'; length++ {
		if text[length] == '\\' {
			hasEscapes = true
			length++
		}
	}
	return min(length, len(text)), hasEscapes
}

// countSlowNumbers counts the numbers with an exponent or a long fraction, in JSON text without strings.
func countSlowNumbers(text []byte) (count int) {
	if bytes.IndexByte(text, '.') < 0 && bytes.IndexByte(text, 'e') < 0 && bytes.IndexByte(text, 'E') < 0 {
		return 0
	}
	var length int // of the current number
	var hasFraction, isCounted bool
	for _, c := range text {
		isExponent := length > 0 && (c == 'e' || c == 'E')
		if !rest.IsDigit(c) && c != '.' && !isExponent {
			length, hasFraction, isCounted = 0, false, false
			continue
		}
		length++
		hasFraction = hasFraction || c == '.'
		if !isCounted && (isExponent || hasFraction && length > maxPlainNumber) {
			isCounted = true
			count++
		}
	}
	return count
}
