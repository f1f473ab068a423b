package rest

import (
	"bytes"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// zstdFrame compresses several copies of text. Its header has the size if isSized is set, or if it is short.
func zstdFrame(t testing.TB, text []byte, copies int, isSized bool, window int) []byte {
	var out bytes.Buffer
	w, err := zstd.NewWriter(&out, zstd.WithWindowSize(window), zstd.WithEncoderLevel(zstd.SpeedFastest))
	if err != nil {
		t.Fatal(err)
	}
	if isSized {
		w.ResetContentSize(&out, int64(copies*len(text)))
	}
	for range copies {
		_, _ = w.Write(text) // Close repeats an error.
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// readCompressible returns the body that a handler gets.
func readCompressible(t *testing.T, coding string, body []byte, maxBytes, maxBodies int64) (got []byte, err error) {
	var s Server
	s.MaxBodies = maxBodies
	r := httptest.NewRequest("POST", "/events", bytes.NewReader(body))
	r.Header.Set("Content-Encoding", coding)
	keep := func(body []byte) error {
		got = bytes.Clone(body)
		return nil
	}
	err = s.WithCompressibleBody(httptest.NewRecorder(), r, maxBytes, func(body []byte, isCompressed bool) error {
		if isCompressed {
			return s.WithExpandedBody(body, maxBytes, keep)
		}
		return keep(body)
	})
	if n := s.Bodies.Load(); n != 0 {
		t.Errorf("got %d bytes in progress after the request, want 0", n)
	}
	return got, err
}

func TestCompressibleBody_IsAcceptedUpToTheLimit(t *testing.T) {
	text := bytes.Repeat([]byte("1234567,"), 50_000)
	sized, limit := zstdFrame(t, text, 1, true, 1<<20), int64(len(text))
	for name, c := range map[string]struct {
		coding string
		body   []byte
	}{
		"plain":           {"", text},
		"identity":        {"identity", text},
		"character set":   {"UTF-8", text},
		"with its size":   {"zstd", sized},
		"without a size":  {"ZSTD", zstdFrame(t, text, 1, false, 8<<20)},
		"two frames":      {"zstd", bytes.Repeat(zstdFrame(t, text[:limit/2], 1, true, 1<<20), 2)},
		"skippable frame": {"zstd", slices.Concat([]byte("\x50\x2a\x4d\x18\x01\x00\x00\x00x"), sized)},
	} {
		t.Run(name, func(t *testing.T) {
			got, err := readCompressible(t, c.coding, c.body, limit, 2*limit)
			if err != nil || !bytes.Equal(got, text) {
				t.Errorf("got %d bytes and %v, want the original %d", len(got), err, limit)
			}
			_, err = readCompressible(t, c.coding, c.body, limit-1, 2*limit)
			wantProblem(t, err, codeTooLarge, "399999 bytes")
			_, err = readCompressible(t, c.coding, c.body, limit, limit-1)
			wantProblem(t, err, CodeBusy, "in progress")
		})
	}
}

func TestCompressibleBody_IsRefusedInLittleMemory(t *testing.T) {
	const limit = 64 << 20
	mebibyte := bytes.Repeat([]byte(" "), 1<<20)
	small, largest := zstdFrame(t, mebibyte, 1, true, 1<<20), zstdFrame(t, mebibyte, 64, true, 1<<20)
	for name, c := range map[string]struct {
		coding string
		body   []byte
		code   Code
		detail string
	}{
		"declared excess": {"zstd", zstdFrame(t, mebibyte, 65, true, 1<<20), codeTooLarge, "expands to more"},
		"hidden excess":   {"zstd", zstdFrame(t, mebibyte, 65, false, 8<<20), codeTooLarge, "expands to more"},
		"many frames":     {"zstd", bytes.Repeat(small, 10_000), codeTooLarge, "expands to more"},
		"wide window":     {"zstd", zstdFrame(t, mebibyte, 1, false, 16<<20), CodeBadBody, "window is larger"},
		"truncated":       {"zstd", largest[:len(largest)-9], CodeBadBody, "unexpected EOF"},
		"wrong checksum":  {"zstd", slices.Concat(largest[:len(largest)-4], []byte("0000")), CodeBadBody, "CRC"},
		"trailing text":   {"zstd", slices.Concat(small, []byte("text")), CodeBadBody, "zstd"},
		"not compressed":  {"zstd", []byte(`{"batches":[]}`), CodeBadBody, "zstd"},
		"gzip":            {"gzip", []byte("\x1f\x8b"), codeUnsupportedEncoding, `"gzip"`},
		"two encodings":   {"zstd, zstd", small, codeUnsupportedEncoding, `"zstd, zstd"`},
		"undeclared gzip": {"", []byte("\x1f\x8b"), CodeBadBody, "compressed with gzip"},
		"undeclared zstd": {"", small, CodeBadBody, "compressed with zstd"},
	} {
		t.Run(name, func(t *testing.T) {
			var err error
			allocated := testutil.Allocated(func() { _, err = readCompressible(t, c.coding, c.body, limit, 2*limit) })
			wantProblem(t, err, c.code, c.detail)
			if allocated > limit/2 {
				t.Errorf("allocated %d bytes, want at most %d", allocated, limit/2)
			}
		})
	}
}

func TestCompressibleBody_DamageNeverChangesTheResult(t *testing.T) {
	text := bytes.Repeat([]byte(`{"token_ids":[1,22,333]},`), 100)
	frame := zstdFrame(t, text, 1, true, 1<<20)
	for bit := range 8 * len(frame) {
		damaged := bytes.Clone(frame)
		damaged[bit/8] ^= 1 << (bit % 8)
		if got, err := readCompressible(t, "zstd", damaged, 1<<20, 2<<20); err == nil && !bytes.Equal(got, text) {
			t.Errorf("bit %d: got %.50q, want an error or the original", bit, got)
		}
	}
}

func wantProblem(t *testing.T, err error, code Code, detail string) {
	t.Helper()
	if err == nil || ProblemOf(err).Code != code || !strings.Contains(ProblemOf(err).Detail, detail) {
		t.Errorf("got %v, want the code %s with %q", err, code, detail)
	}
}
