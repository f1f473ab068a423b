package wire

import "testing"

func TestFromHex_MatchesPython(t *testing.T) {
	const wrong = "non-hexadecimal number found in fromhex() arg at position "
	for text, want := range map[string]string{
		"": "", "0aFf": "\x0a\xff", " 0a \t ff\n": "\x0a\xff",
		"a b": wrong + "1", "a bc": wrong + "1", "abc": wrong + "3", "abg0": wrong + "2", "z\u00e9": wrong + "1",
		"ab\u00a0cd": wrong + "2",
	} {
		got, err := fromHex(text)
		if err != nil {
			got = []byte(err.Error())
		}
		if string(got) != want {
			t.Errorf("fromHex(%q): got %q, want %q", text, got, want)
		}
	}
}
