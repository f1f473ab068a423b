package values

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

// This file reads the arguments that can name a file or standard input.

// ReadInput returns the content of a file for "@FILE", standard input for "-", and otherwise arg itself. The input must
// be UTF-8, or UTF-16 with a byte-order mark as Windows saves it. Input of more than maxBytes is an error.
func ReadInput(arg string, stdin io.Reader, maxBytes int64) (string, error) {
	input := stdin
	switch {
	case strings.HasPrefix(arg, "@"):
		f, err := os.Open(arg[1:])
		if err != nil {
			return "", err
		}
		defer f.Close()
		input = f
	case arg != "-":
		input = strings.NewReader(arg)
	}
	content, err := io.ReadAll(io.LimitReader(textfile.NewReader(input), maxBytes+1))
	switch {
	case err != nil:
		return "", err
	case int64(len(content)) > maxBytes:
		return "", fmt.Errorf("the input has more than %d bytes", maxBytes)
	case !utf8.Valid(content) || bytes.IndexByte(content, 0) >= 0: // UTF-16 without a mark can be valid UTF-8.
		return "", errors.New("not UTF-8: save it with that encoding")
	}
	return string(content), nil
}

// ReadSecret reads a token or key from a file that has a single line.
func ReadSecret(file string) (string, error) {
	text, err := ReadInput("@"+file, nil, 4096)
	secret := strings.TrimSpace(text)
	if err == nil && (secret == "" || strings.ContainsAny(secret, "\r\n")) {
		err = errors.New("want a single line with the token or key")
	}
	if err != nil {
		return "", fmt.Errorf("%s: %w", file, err)
	}
	return secret, nil
}
