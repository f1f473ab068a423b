package rest

import (
	"bytes"
	"testing"
)

func TestSkipPlainText_StopsAtEverySpecialByte(t *testing.T) {
	for _, filler := range []byte{' ', '#', ']', 0x80, 0xa2, 0xdc, 0xff} {
		for c := range 256 {
			for at := range 16 {
				text := bytes.Repeat([]byte{filler}, 16)
				text[at] = byte(c)
				want := len(text)
				if c < ' ' || c == '"' || c == '\\' {
					want = at
				}
				if got := skipPlainText(text, 0); got != want {
					t.Fatalf("skipPlainText(%q) = %d, want %d", text, got, want)
				}
			}
		}
	}
}
