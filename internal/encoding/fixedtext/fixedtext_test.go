package fixedtext

import (
	"crypto/sha256"
	"fmt"
	"io"
	"testing"
	"unicode"
)

// The sums are those of %q and json.Marshal in Go 1.27.5, and of %q in Go 1.26.12. They must never change.
func TestEveryCharacter(t *testing.T) {
	for want, encode := range map[string]func(string) string{
		"792a39930b78c19c": Quote, "fa458b8d7ebec78a": JSON, "5e44a79b7b832695": QuoteUnicode15,
	} {
		hash := sha256.New()
		for r := range unicode.MaxRune + 1 {
			_, _ = io.WriteString(hash, encode(string(r)))
		}
		_, _ = io.WriteString(hash, encode("a\xff\xe2\x80z"))
		if got := fmt.Sprintf("%x", hash.Sum(nil)[:8]); got != want {
			t.Errorf("got the sum %s, want %s", got, want)
		}
	}
}
