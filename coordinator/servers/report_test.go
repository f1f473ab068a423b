package servers

import (
	"reflect"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/internal/jobview"
)

// Package jobview cannot import this package, so it declares its own types for the same JSON.
func TestJobReports_MatchTheTypesOfPackageJobview(t *testing.T) {
	fields := func(value any) (described []string) {
		for field := range reflect.TypeOf(value).Fields() {
			described = append(described, field.Name+" "+field.Type.Kind().String()+" "+string(field.Tag))
		}
		return described
	}
	for _, pair := range [][2]any{
		{Moved{}, jobview.Move{}},
		{Copied{}, jobview.Copy{}},
		{Unsaved{}, jobview.Unsaved{}},
	} {
		if got, want := fields(pair[0]), fields(pair[1]); !slices.Equal(got, want) {
			t.Errorf("fields of %T:\n got %q\nwant %q", pair[0], got, want)
		}
	}
}
