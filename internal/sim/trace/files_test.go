package trace

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// lookup returns a line of a lookup log. The prompt has one chunk of 256 tokens per hash, and 7 more tokens.
func lookup(second int, model string, hashes ...string) string {
	return fmt.Sprintf(`{"timestamp": %d.5, "request_id": "r%[1]d", "model_name": %q, "chunk_size": 256, `+
		`"seq_len": %d, "dtypes": ["torch.bfloat16", "torch.float8_e4m3fn"], "shapes": [[2, 4, 256, 8], [256, 3]], `+
		`"chunk_hashes": ["%s"]}`+"\n", 1_790_000_000+second, model, 256*len(hashes)+7, strings.Join(hashes, `", "`))
}

// inTree changes to a new directory with the given files. A name that ends in a slash is an empty directory.
func inTree(t *testing.T, files map[string]string) {
	t.Chdir(t.TempDir())
	for name, content := range files {
		err := os.MkdirAll(filepath.Dir(name), 0o755)
		if err == nil && !strings.HasSuffix(name, "/") {
			err = os.WriteFile(name, []byte(content), 0o644)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

func TestReadFiles_MergesRotatedAndUnfinishedLogs(t *testing.T) {
	last := lookup(3, "m", "0xa", "0xb", "0xc")
	// The server may have written any part of its last line.
	for cut := 1; cut < len(last)-1; cut += 7 {
		inTree(t, map[string]string{
			"a/lookup_hashes_1.jsonl.gz": gzipped(lookup(0, "m", "0xa")),
			"a/lookup_hashes_2.jsonl":    lookup(2, "m", "0xa", "0xb") + last[:cut],
			"a/lookup_hashes_2.jsonl.gz": "not finished",
			"a/server.log":               "unrelated",
			"b/lookup_hashes_1.jsonl":    lookup(1, "other", "0xa"),
			"b/lookup_hashes_2.jsonl":    "",
			"idle/":                      "",
		})
		trace, err := ReadFiles(t.Context(), []string{"a/", "b", "idle"}, Format{}, nil)
		if err != nil {
			t.Fatalf("%q: %v", last[:cut], err)
		}
		check := func(what string, got, want any) {
			t.Helper()
			if fmt.Sprint(got) != fmt.Sprint(want) {
				t.Fatalf("%q: got the %s %v, want %v", last[:cut], what, got, want)
			}
		}
		// The second request is for another model, so it shares no segment with the others.
		check("requests", describe(trace), "[0s 263 [{1 0 256}] 1s 263 [{3 0 256}] 2s 519 [{1 0 256} {4 256 512}]]")
		check("servers", trace.Servers, []string{"a", "b", "idle"})
		check("server of the second request", trace.Requests[1].Server, 1)
		const chunkBytes = (2*4*256*8)*2 + 256*3 // the tensors in lookup, in bfloat16 and in float8
		check("models", trace.Models, []Model{
			{Name: "m", ChunkSize: 256, ChunkBytes: chunkBytes},
			{Name: "other", ChunkSize: 256, ChunkBytes: chunkBytes},
		})
		check("number of notes", len(trace.Notes), 2) // about the unfinished line and the idle server
	}
}

func TestReadFiles_GroupsNamedFilesByServer(t *testing.T) {
	line := lookup(0, "m", "0xa")
	files := []string{"a/lookup_hashes_1.jsonl", "a/lookup_hashes_2.jsonl", "b.jsonl", "c.jsonl"}
	inTree(t, map[string]string{files[0]: line, files[1]: line, files[2]: line, files[3]: line})
	trace, err := ReadFiles(t.Context(), files, Format{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	if fmt.Sprint(trace.Servers) != "[a b.jsonl c.jsonl]" || !strings.Contains(fmt.Sprint(trace.Notes), "75% of") {
		t.Errorf("got the servers %q and the notes %q, want three servers and a note about the repeated request",
			trace.Servers, trace.Notes)
	}
}

func TestReadFiles_RejectsWithTheCause(t *testing.T) {
	line := lookup(0, "m", "0xa")
	inTree(t, map[string]string{
		"logs/a/lookup_hashes_1.jsonl":  line,
		"damaged/lookup_hashes_1.jsonl": line + line[:40] + "\n" + line,
		"trace.jsonl":                   `{"timestamp":0,"input_length":5,"hash_ids":[1]}`,
		"empty/":                        "",
	})
	for paths, want := range map[string]string{
		"logs":               "use logs/*",
		"logs/a logs/a/":     "named twice",
		"damaged":            "damaged/lookup_hashes_1.jsonl: line 2: invalid JSON",
		"trace.jsonl logs/a": "this is a request trace, which cannot be combined with a lookup log",
		"empty":              "no requests",
		"missing":            "no such file",
	} {
		_, err := ReadFiles(t.Context(), strings.Fields(paths), Format{}, nil)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got the error %v, want %q in it", paths, err, want)
		}
	}
}

func TestReadFiles_SkipsOnlyCompressedCopies(t *testing.T) {
	inTree(t, map[string]string{
		"a/lookup_hashes_1.jsonl":       lookup(3, "m", "0xa"),
		"a/lookup_hashes_1.jsonl.1":     lookup(2, "m", "0xb"),
		"a/lookup_hashes_1.jsonl.1.zst": "not finished",
		"a/lookup_hashes_1.jsonl.2.gz":  gzipped(lookup(1, "m", "0xc")),
		"a/lookup_hashes_1.jsonl-old":   lookup(0, "m", "0xd"),
		"a/lookup_hashes_1.jsonl.bz2":   "not finished",
		"a/lookup_hashes_1.jsonl.gz":    "not finished",
	})
	trace, err := ReadFiles(t.Context(), []string{"a"}, Format{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	if len(trace.Requests) != 4 {
		t.Errorf("got %d requests, want 4", len(trace.Requests))
	}
}
