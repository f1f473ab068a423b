package testutil

// fataler is the part of testing.TB that rapid.T has too.
type fataler interface {
	Helper()
	Fatal(args ...any)
}

// Must ends the test if err is not nil.
func Must(t fataler, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
