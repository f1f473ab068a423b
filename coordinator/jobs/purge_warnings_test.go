package jobs

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/purge"
)

func TestCondenseWarnings_KeepsEveryReasonAndKey(t *testing.T) {
	var warnings []purge.Finding
	for i := range 100 {
		warnings = append(warnings, purge.Finding{Reason: purge.NotConfirmed, Subject: fmt.Sprint(i), Keys: 2})
	}
	if got := condenseWarnings(warnings[:64], 64); !slices.Equal(got, warnings[:64]) {
		t.Errorf("got %v, want the warnings that fit unchanged", got)
	}
	rare := purge.Finding{Reason: purge.NotListed, Subject: "mp-1/fs"}
	summary := purge.Finding{Reason: purge.NotConfirmed, Subject: "each of 38 others", Keys: 76}
	want := append(slices.Clone(warnings[:62]), summary, rare)
	if got := condenseWarnings(append(warnings, rare), 64); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
