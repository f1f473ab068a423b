package cli

import (
	"testing"
	"time"

	"github.com/spf13/pflag"
)

func TestParseByteSize_AcceptsDecimalAndBinaryUnits(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "1_000": 1000, "500MB": 500e6, "500 m": 500e6, "2GiB": 2 << 30, "2gi": 2 << 30, "1.5k/s": 1500,
		"1TB": 1e12, "7B": 7, "1000/s": 1000,
	} {
		if got, ok := parseByteSize(text); !ok || got != want {
			t.Errorf("parseByteSize(%q): got %d, %t; want %d", text, got, ok, want)
		}
	}
	for _, text := range []string{"", "MB", "-1", "1.5", "1.5B", "1XB", "1MMB", "1e30", "inf", "nan", "1/s/s"} {
		if got, ok := parseByteSize(text); ok {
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

func TestParseQuota_DefaultsToGiB(t *testing.T) {
	for text, want := range map[string]float64{
		"100": 100, "0.5": 0.5, "500GiB": 500, "2 TiB": 2048, "512Mi": 0.5, "1PiB": 1 << 20, "500GB": 500e9 / (1 << 30),
	} {
		if got, ok := parseQuota(text); !ok || got != want {
			t.Errorf("parseQuota(%q): got %v, %t; want %v", text, got, ok, want)
		}
	}
	for _, text := range []string{"GiB", "-1GiB", "5 apples", "0x10"} {
		if got, ok := parseQuota(text); ok {
			t.Errorf("parseQuota(%q): got %v, want an error", text, got)
		}
	}
}

func TestEverySizeAndDurationFlagAcceptsUnits(t *testing.T) {
	for _, cmd := range allSubcommands(newRootCommand()) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			text := map[string]string{"duration": "1d", "size": "2GiB"}[f.Value.Type()]
			if text == "" {
				return
			}
			err := f.Value.Set(text)
			if o, isSetting := f.Value.(*option); isSetting {
				err = o.parse([]string{text})
			}
			if err != nil {
				t.Errorf("%s --%s %s: %v", cmd.CommandPath(), f.Name, text, err)
			}
		})
	}
}
