package relay

import (
	"compress/gzip"
	"io"
	"os"
	"strings"
	"testing"
)

func TestCopyWithoutTokenIDs(t *testing.T) {
	for body, want := range map[string]string{
		`{"token_ids":[1,2],"size":[3]}`:                   `{"token_ids":[],"size":[3]}`,
		"[{\"token_ids\" :\n [ 1 ]},{\"token_ids\": [2]}]": "[{\"token_ids\" :\n []},{\"token_ids\": []}]",
		`{"token_ids":null,"a":[1]}`:                       `{"token_ids":null,"a":[1]}`,
		`{"token""token_ids":[1,"x",-2e3`:                  `{"token""token_ids":[`,
		`{"salt":"token_ids","token_ids":[7]}`:             `{"salt":"token_ids","token_ids":[]}`,
	} {
		var got strings.Builder
		if err := copyWithoutTokenIDs(&got, strings.NewReader(body)); err != nil || got.String() != want {
			t.Errorf("%s: got %s, %v; want %s", body, got.String(), err, want)
		}
	}
}

func TestSpool_DeadLettersHaveNoTokenIDs(t *testing.T) {
	dir := t.TempDir()
	s, err := openSpool(dir, 1<<20)
	if err != nil {
		t.Fatal(err)
	}
	check := func(path string) {
		t.Helper()
		file, err := os.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		unzipped, err := gzip.NewReader(file)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(unzipped); err != nil || string(got) != `{"token_ids":[],"seq":1}` {
			t.Errorf("%s: got %s, %v; want the body without its token IDs", path, got, err)
		}
	}
	mustAppend(t, s, `{"token_ids":[11,12],"seq":1}`)
	entry, _ := s.oldest()
	path, err := s.moveToDeadLetter(entry)
	if err != nil {
		t.Fatal(err)
	}
	check(path)

	// Earlier releases moved the file unchanged.
	writeGzipFile(t, path, `{"token_ids":[13,14],"seq":1}`, "")
	mustOpen(t, dir, 1<<20).redactDeadLetters(t.Context())
	check(path)
}
