package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/zeebo/xxh3"
)

// snapshotFiles returns the modification time and a hash of every file below dir, by path.
func snapshotFiles(t *testing.T, dir string) map[string]string {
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
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		hash := xxh3.New()
		_, err = io.Copy(hash, f)
		all[path] = fmt.Sprint(info.ModTime(), hash.Sum64())
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// TestInspect_Golden checks that this build can inspect and restore the backups of all earlier releases.
func TestInspect_Golden(t *testing.T) {
	files, err := filepath.Glob(repoRoot + "/testdata/backups/*.backup")
	if err != nil || len(files) == 0 {
		t.Fatalf("got no golden backups (error %v), want at least one", err)
	}
	for _, file := range files {
		want, err := os.ReadFile(strings.TrimSuffix(file, ".backup") + ".json")
		if err != nil {
			t.Fatal(err)
		}
		code, stdout, stderr := kvctrld("inspect", "--json", file)
		if diff := cmp.Diff(string(want), stdout); code != 0 || diff != "" {
			t.Errorf("inspect %s: got exit code %d and stderr %q, want 0; output (-want +got):\n%s",
				file, code, stderr, diff)
		}
		var report inspectReport
		if err := json.Unmarshal(want, &report); err != nil {
			t.Fatal(err)
		}
		dir := filepath.Join(t.TempDir(), "data")
		checkSuccess(t, report.Digest, "restore", file, "--data-dir", dir)
		code, stdout, stderr = kvctrld("restore", file, "--data-dir", t.TempDir(), "--json")
		var restored struct {
			Cluster string `json:"cluster_id"`
			Backup  stateMetadata
		}
		if json.Unmarshal([]byte(stdout), &restored) != nil || restored.Cluster == "" ||
			restored.Cluster == report.ClusterID ||
			!cmp.Equal(restored.Backup, report.stateMetadata) {
			t.Errorf("restore --json: got exit code %d and %s%s, want a new cluster ID and the backup %+v",
				code, stdout, stderr, report.stateMetadata)
		}
		checkSuccess(t, report.Digest, "inspect", dir)
		checkExit(t, exitDataDir, "empty directory", "restore", file, "--data-dir", dir)
		checkSuccess(t, "now belongs to the new cluster", "detach", dir, "--yes")
		checkSuccess(t, report.Digest, "inspect", dir)
	}
}

func TestInspect_ReadsDataDirectoriesOfAllReleasesWithoutModifyingThem(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob(repoRoot + "/testdata/released/directories/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("got no released data directories (error %v), want at least one", err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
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
			if err := unpack(strings.TrimSuffix(file, ".json")+".tar.gz", dir); err != nil {
				t.Fatalf("unpack: %v", err)
			}
			before := snapshotFiles(t, dir)
			code, stdout, stderr := kvctrld("inspect", "--json", dir)
			var got inspectReport
			if err := json.Unmarshal([]byte(stdout), &got); code != 0 || err != nil {
				t.Fatalf("got exit code %d, error %v and stderr %q, want a JSON report", code, err, stderr)
			}
			if got.Digest != want.Digest || got.Index != want.Index || got.NodeID != want.NodeID ||
				got.Log.Store != want.LogStore || got.FormatLevel < 1 || got.Engines.Workers == 0 {
				t.Errorf("got %s\nwant %+v", stdout, want)
			}
			if diff := cmp.Diff(before, snapshotFiles(t, dir)); diff != "" {
				t.Errorf("inspect modified the directory (-before +after):\n%.500s", diff)
			}
		})
	}
}

func TestInspectAndRestore_RejectDamagedBackupsWithTheCause(t *testing.T) {
	intact, err := os.ReadFile(repoRoot + "/testdata/backups/level2.backup")
	if err != nil {
		t.Fatal(err)
	}
	newer := append([]byte(nil), intact...)
	newer[8] = 9 // the version of the file format
	gzip := exec.Command("gzip")
	gzip.Stdin = bytes.NewReader(intact)
	compressed, err := gzip.Output()
	if err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct {
		content []byte
		want    string
	}{
		"empty":             {nil, "not a backup"},
		"text":              {[]byte("{\"detail\": \"this needs the role admin\"}"), "not a backup"},
		"compressed":        {compressed, "decompress it first"},
		"truncated header":  {intact[:40], "truncated"},
		"truncated body":    {intact[:len(intact)/2], "cut off"},
		"truncated trailer": {intact[:len(intact)-1], "cut off"},
		"trailing bytes":    {append(append([]byte(nil), intact...), 0), "bytes after the end"},
		"newer format":      {newer, "use the release that wrote it"},
	} {
		file := filepath.Join(t.TempDir(), "b")
		if err := os.WriteFile(file, tt.content, 0o600); err != nil {
			t.Fatal(err)
		}
		dir := filepath.Join(t.TempDir(), "data")
		for _, args := range [][]string{
			{"inspect", file}, {"restore", file, "--data-dir", dir},
			{"restore", file, "--replace", "x", "--addr", "127.0.0.1:1"},
		} {
			code, _, stderr := kvctrld(args...)
			if code == 0 || !strings.Contains(stderr, tt.want) || !strings.Contains(stderr, file) {
				t.Errorf("%s: kvctrld %q: got exit code %d and %q, want a failure with the file name and %q",
					name, args, code, stderr, tt.want)
			}
		}
		if _, err := os.Stat(dir); err == nil {
			t.Errorf("%s: got a data directory, want none after a failed restore", name)
		}
	}
	checkExit(t, exitConfig, "--data-dir", "restore", "x")
}

// A second restore could discard the writes that followed the first one.
func TestRestore_DoesNotFailOverAfterAnUnknownOutcome(t *testing.T) {
	lost := startFakeReplica(t, 503,
		map[string]string{"/admin/restore": `{"detail":"the response was lost","code":"unknown_outcome"}`})
	next := startFakeReplica(t, 200, map[string]string{"/admin/restore": `{"index":9}`})
	code, _, stderr := kvctrld("restore", repoRoot+"/testdata/backups/level2.backup", "--replace", "c", "--addr",
		lost.URL+","+next.URL)
	if code == 0 || len(next.requests) > 0 || !strings.Contains(stderr, "the response was lost") {
		t.Errorf("got exit code %d, stderr %q and %d requests at the next replica, want the error and no retry",
			code, stderr, len(next.requests))
	}
}

func TestInspect_DoesNotKeepThePrefixStoreInMemory(t *testing.T) {
	store := newOfflineState().directory.Prefixes()
	store.SetHash(func(dst, _ []byte, _ []uint32) []byte { return append(dst, 1) })
	store.Learn(nil, []uint32{1, 2, 3})
	if got := store.Stats().LiveBytes; got != 0 {
		t.Errorf("got %d bytes of token IDs in memory, want 0", got)
	}
}
