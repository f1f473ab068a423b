package main

import (
	"bytes"
	"encoding/json"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// everything returns the contents and times of all files in a directory.
func everything(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		info, err := e.Info()
		if err != nil {
			return err
		}
		b, err := os.ReadFile(path)
		all[path] = info.ModTime().String() + string(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// TestInspect_Golden: every later release reads the backups of all earlier ones, byte for byte, and
// can begin a cluster with them.
func TestInspect_Golden(t *testing.T) {
	files, err := filepath.Glob("../../testdata/backups/*.backup")
	if err != nil || len(files) == 0 {
		t.Fatalf("no backups (%v)", err)
	}
	for _, file := range files {
		want, err := os.ReadFile(strings.TrimSuffix(file, ".backup") + ".json")
		if err != nil {
			t.Fatal(err)
		}
		code, out, errs := kvctrld("inspect", "--json", file)
		if diff := cmp.Diff(string(want), out); code != 0 || diff != "" {
			t.Errorf("%s: %d %s\n%s", file, code, errs, diff)
		}
		var seen inspected
		if err := json.Unmarshal(want, &seen); err != nil {
			t.Fatal(err)
		}
		dir := filepath.Join(t.TempDir(), "data")
		if code, out, errs := kvctrld("restore", file, "--data-dir", dir); code != 0 ||
			!strings.Contains(out, seen.Digest) {
			t.Errorf("restore: %d %s%s", code, out, errs)
		}
		code, out, errs = kvctrld("restore", file, "--data-dir", t.TempDir(), "--json")
		var made struct {
			Cluster string `json:"cluster_id"`
			Backup  source
		}
		if json.Unmarshal([]byte(out), &made) != nil || made.Cluster == "" || made.Cluster == seen.ClusterID ||
			!cmp.Equal(made.Backup, seen.source) {
			t.Errorf("restore --json: %d %s%s", code, out, errs)
		}
		if code, out, errs := kvctrld("inspect", dir); code != 0 || !strings.Contains(out, seen.Digest) {
			t.Errorf("inspect: %d %s%s", code, out, errs)
		}
		if code, _, errs := kvctrld("restore", file, "--data-dir", dir); code != exitDataDir ||
			!strings.Contains(errs, "empty directory") {
			t.Errorf("restore over something: %d %s", code, errs)
		}
	}
}

// TestInspect_ReleasedDirectories: data directories of all releases are shown whole, and stay as
// they are.
func TestInspect_ReleasedDirectories(t *testing.T) {
	files, err := filepath.Glob("../../testdata/released/directories/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("no directories (%v)", err)
	}
	for _, file := range files {
		var want struct {
			LogStore string `json:"log_store"`
			NodeID   string `json:"node_id"`
			Index    uint64 `json:"index"`
			Digest   string `json:"digest"`
		}
		text, err := os.ReadFile(file)
		if err == nil {
			err = json.Unmarshal(text, &want)
		}
		if err != nil {
			t.Fatal(err)
		}
		dir := t.TempDir()
		if out, err := exec.Command("tar", "-xzf", strings.TrimSuffix(file, ".json")+".tar.gz", "-C",
			dir).CombinedOutput(); err != nil {
			t.Fatalf("unpack: %v %s", err, out)
		}
		before := everything(t, dir)
		code, out, errs := kvctrld("inspect", "--json", dir)
		var got inspected
		if err := json.Unmarshal([]byte(out), &got); code != 0 || err != nil {
			t.Fatalf("%s: %d %v %s", file, code, err, errs)
		}
		if got.Digest != want.Digest || got.Index != want.Index || got.NodeID != want.NodeID ||
			got.Log.Store != want.LogStore || got.Level < 1 || got.Engines.Workers == 0 {
			t.Errorf("%s: %s\nwant %+v", file, out, want)
		}
		if diff := cmp.Diff(before, everything(t, dir)); diff != "" {
			t.Errorf("%s has changed: %.500s", file, diff)
		}
	}
}

// TestBackup_Damaged: whatever is wrong with a file, it is refused in words, and nothing is made of
// it.
func TestBackup_Damaged(t *testing.T) {
	whole, err := os.ReadFile("../../testdata/backups/level2.backup")
	if err != nil {
		t.Fatal(err)
	}
	newer := append([]byte(nil), whole...)
	newer[8] = 9
	gzip := exec.Command("gzip")
	gzip.Stdin = bytes.NewReader(whole)
	packed, err := gzip.Output()
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		content []byte
		want    string
	}{
		"empty":          {nil, "not a backup"},
		"text":           {[]byte("{\"detail\": \"this needs the role admin\"}"), "not a backup"},
		"packed":         {packed, "the file is compressed"},
		"cut in header":  {whole[:40], "truncated"},
		"cut":            {whole[:len(whole)/2], "cut off"},
		"without an end": {whole[:len(whole)-1], "cut off"},
		"longer":         {append(append([]byte(nil), whole...), 0), "bytes after the end"},
		"newer":          {newer, "use the release that wrote it"},
	} {
		file := filepath.Join(t.TempDir(), "b")
		if err := os.WriteFile(file, c.content, 0o600); err != nil {
			t.Fatal(err)
		}
		dir := filepath.Join(t.TempDir(), "data")
		for _, args := range [][]string{
			{"inspect", file}, {"restore", file, "--data-dir", dir},
			{"restore", file, "--replace", "x", "--addr", "127.0.0.1:1"},
		} {
			code, _, errs := kvctrld(args...)
			if code == 0 || !strings.Contains(errs, c.want) || !strings.Contains(errs, file) {
				t.Errorf("%s: kvctrld %v: %d %q, want %q", name, args, code, errs, c.want)
			}
		}
		if _, err := os.Stat(dir); err == nil {
			t.Errorf("%s: there is a directory", name)
		}
	}
	if code, _, errs := kvctrld("restore", "x"); code != exitConfig || !strings.Contains(errs, "--data-dir") {
		t.Errorf("restore without a place: %d %s", code, errs)
	}
}

// TestRestore_UnknownOutcome: a state that may have been replaced is not replaced once more by the
// next replica, because there may be newer changes.
func TestRestore_UnknownOutcome(t *testing.T) {
	lost := startReplica(t, 503,
		map[string]string{"/admin/restore": `{"detail":"the answer was lost","code":"unknown_outcome"}`})
	next := startReplica(t, 200, map[string]string{"/admin/restore": `{"index":9}`})
	code, _, errs := kvctrld("restore", "../../testdata/backups/level2.backup", "--replace", "c", "--addr",
		lost.URL+","+next.URL)
	if code == 0 || len(next.got) > 0 || !strings.Contains(errs, "the answer was lost") {
		t.Errorf("exit %d, %s; the next replica got %d requests", code, errs, len(next.got))
	}
}

func TestInspect_DoesNotKeepThePrefixStoreInMemory(t *testing.T) {
	store := newStillState().directory.Prefixes()
	store.SetHash(func(dst, _ []byte, _ []uint32) []byte { return append(dst, 1) })
	store.Learn(nil, []uint32{1, 2, 3})
	if got := store.Stats().LiveBytes; got != 0 {
		t.Errorf("got %d bytes of token IDs in memory, want 0", got)
	}
}
