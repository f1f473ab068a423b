package l2type

import "testing"

func TestOf(t *testing.T) {
	if got := Of("s3#2"); got.Name != "s3" || !got.Listable {
		t.Errorf("Of(s3#2) = %+v, want the row of s3", got)
	}
	if got, want := Of("tape"), (Type{Name: "tape"}); got != want || IsKnown("tape") {
		t.Errorf("Of(tape) = %+v, want %+v and an unknown type", got, want)
	}
}

func TestOfStatus(t *testing.T) {
	if got, found := OfStatus("FSNativeL2Adapter"); !found || got.Name != "fs_native" {
		t.Errorf("OfStatus(FSNativeL2Adapter) = %+v, %t, want fs_native", got, found)
	}
	if got, found := OfStatus(""); found {
		t.Errorf("an adapter without a type was taken for %s", got.Name)
	}
}

func TestRowsAreConsistent(t *testing.T) {
	for _, row := range All() {
		if Of(row.Name) != row {
			t.Errorf("%s has two rows", row.Name)
		}
		if row.Storage == "" {
			t.Errorf("%s does not name its storage", row.Name)
		}
		if (row.StatusType == "") != (row.LocationField == "") {
			t.Errorf("%s needs both StatusType and LocationField, or neither", row.Name)
		}
		if row.Scannable && row.LocationField != BasePath {
			t.Errorf("%s can be scanned, but reports no directory", row.Name)
		}
	}
}
