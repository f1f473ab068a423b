package bytesize

import (
	"math"
	"testing"
)

const (
	mib = 1 << 20
	gib = 1 << 30
	tib = 1 << 40
)

func TestFormat(t *testing.T) {
	for n, want := range map[int64]string{
		0:             "0 B",
		999:           "999 B",
		1000:          "1.0 KiB",
		1.5 * mib:     "1.5 MiB",
		15 * mib:      "15 MiB",
		tib:           "1.0 TiB",
		10*gib - 1:    "10 GiB",
		1000*mib - 1:  "1.0 GiB",
		math.MaxInt64: "8.0 EiB",
	} {
		if got := Format(n); got != want {
			t.Errorf("Format(%d) = %q, want %q", n, got, want)
		}
	}
}

func TestPair(t *testing.T) {
	for _, test := range []struct {
		a, b int64
		want string
	}{
		{12 * gib, 10 * gib, "12 GiB, 10 GiB"},
		{10*gib + 200*mib, 10 * gib, "10.2 GiB, 10.0 GiB"},
		{2*gib + 4*mib, 2 * gib, "2.004 GiB, 2.000 GiB"},
		{2*gib + 1, 2 * gib, "2.0 GiB, 2.0 GiB"},
		{5, 5, "5 B, 5 B"},
	} {
		if a, b := Pair(test.a, test.b); a+", "+b != test.want {
			t.Errorf("Pair(%d, %d) = %q, %q; want %s", test.a, test.b, a, b, test.want)
		}
	}
}
