package values

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestParseByteSize_AcceptsDecimalAndBinaryUnits(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "1_000": 1000, "500MB": 500e6, "500 m": 500e6, "2GiB": 2 << 30, "2gi": 2 << 30, "1.5k/s": 1500,
		"1TB": 1e12, "7B": 7, "1000/s": 1000,
	} {
		if got, ok := ParseByteSize(text); !ok || got != want {
			t.Errorf("parseByteSize(%q): got %d, %t; want %d", text, got, ok, want)
		}
	}
	for _, text := range []string{"", "MB", "-1", "1.5", "1.5B", "1XB", "1MMB", "1e30", "inf", "nan", "1/s/s"} {
		if got, ok := ParseByteSize(text); ok {
			t.Errorf("parseByteSize(%q): got %d, want an error", text, got)
		}
	}
}

func TestParseDuration_AcceptsDaysAndWeeks(t *testing.T) {
	const day = 24 * time.Hour
	for text, want := range map[string]time.Duration{
		"1d": day, "30D": 30 * day, "1.5d": 36 * time.Hour, "1d12h": 36 * time.Hour, "2w 1d": 15 * day, "-1d": -day,
	} {
		if got, ok := parseDuration(text); !ok || got != want {
			t.Errorf("parseDuration(%q): got %s, %t; want %s", text, got, ok, want)
		}
	}
	for _, text := range []string{"d", ".d", "1.2.3d", "1dd", "1day", "1e3d", "999999d"} {
		if got, ok := parseDuration(text); ok {
			t.Errorf("parseDuration(%q): got %s, want an error", text, got)
		}
	}
}

func TestParseList_KeepsTheSpacesInAnExistingPath(t *testing.T) {
	path := filepath.Join(t.TempDir(), "my api.key")
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for text, want := range map[string][]string{
		path:                    {path},
		"a.key, " + path:        {"a.key", path},
		path + "\r\na.key":      {path, "a.key"},
		`["` + path + `", "a"]`: {path, "a"},
		"a.key b.key":           {"a.key", "b.key"},
	} {
		if got := ParseList(text); !slices.Equal(got, want) {
			t.Errorf("ParseList(%q) = %q, want %q", text, got, want)
		}
	}
}

func TestReadInput_RejectsUTF16WithoutAMark(t *testing.T) {
	for _, text := range []string{"a\x00b\x00", "\x00a\x00b", "UTF-8, and then\r\na\x00b\x00"} {
		if got, err := ReadInput("-", strings.NewReader(text), 100); err == nil {
			t.Errorf("%q: got %q, want an error", text, got)
		}
	}
	if got, err := ReadInput("-", strings.NewReader("\xff\xfea\x00b\x00"), 100); got != "ab" {
		t.Errorf("got %q and the error %v for UTF-16 with a mark, want ab", got, err)
	}
}

func TestAddresses_RejectInvisibleCharacters(t *testing.T) {
	for _, tt := range []struct {
		parse  func(string) (string, error)
		format string
	}{
		{ParseHost, "kv_1.example.com.%s"}, {ParseListenHost, "%s10.0.0.1"}, {ParseHost, "fe80::1%%eth0%s"},
		{ParseHeartbeatHost, "kvctrl%s"}, {ParseHeartbeatHost, "tcp://kvctrl%s:9003"}, {ParseHostPort, "kvctrl%s:9400"},
		{ParseRESTURL, "https://bücher%s.example"}, {ParseRESTURL, "https://proxy/%skvctrl"},
	} {
		for _, extra := range []string{"", "\u200b", "\u00a0", "\u00ad", "\u2060", "\ufeff"} {
			text := fmt.Sprintf(tt.format, extra)
			if got, err := tt.parse(text); (err == nil) != (extra == "") {
				t.Errorf("%q: got %q and the error %v", text, got, err)
			}
		}
	}
}
