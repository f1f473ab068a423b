package cli

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

const goldenBackup = repoRoot + "/testdata/backups/level2.backup"

// startBackupServer starts a fake replica that serves goldenBackup and its chunk size, and fails the test on any write.
// It also returns the content of the backup.
func startBackupServer(t *testing.T) (url string, backup []byte) {
	t.Helper()
	backup, err := os.ReadFile(goldenBackup)
	if err != nil {
		t.Fatal(err)
	}
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Method + " " + r.URL.Path {
		case "GET /admin/status":
			_, _ = io.WriteString(w, `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"}}`)
		case "GET /admin/backup":
			_, _ = w.Write(backup)
		case "GET /admin/chunk-size":
			_, _ = io.WriteString(w, `{"chunk_size":256}`)
		default:
			t.Errorf("got the unexpected request %s %s", r.Method, r.URL)
		}
	}))
	t.Cleanup(s.Close)
	return s.URL, backup
}

// newFIFO creates a named pipe and returns its path.
func newFIFO(t *testing.T) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "fifo")
	if err := unix.Mkfifo(name, 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

func TestBackup_NeverReplacesPipesLinksOrDirectories(t *testing.T) {
	url, want := startBackupServer(t)
	checkFileType := func(name string, kind fs.FileMode) {
		t.Helper()
		if info, err := os.Lstat(name); err != nil || info.Mode().Type() != kind {
			t.Fatalf("%s: got %v and error %v, want file type %v", name, info, err, kind)
		}
	}

	fifo, read := newFIFO(t), make(chan []byte, 1)
	go func() {
		b, _ := os.ReadFile(fifo)
		read <- b
	}()
	if code, stdout, stderr := kvctrld("backup", fifo, "--addr", url); code != 0 || stdout != "" {
		t.Fatalf("pipe: got exit code %d, stdout %q and stderr %q, want 0 and no stdout", code, stdout, stderr)
	}
	checkFileType(fifo, fs.ModeNamedPipe)
	if got := <-read; !bytes.Equal(got, want) {
		t.Errorf("got %d bytes from the pipe, want %d", len(got), len(want))
	}

	dir := t.TempDir()
	file, link := filepath.Join(t.TempDir(), "elsewhere"), filepath.Join(dir, "latest")
	if err := errors.Join(os.WriteFile(file, nil, 0o600), os.Symlink(file, link)); err != nil {
		t.Fatal(err)
	}
	code, _, stderr := kvctrld("backup", link, "--addr", url)
	if got, _ := os.ReadFile(file); code != 0 || !bytes.Equal(got, want) {
		t.Errorf("link: got exit code %d, %d bytes and %q, want 0 and %d bytes", code, len(got), stderr, len(want))
	}
	checkFileType(link, fs.ModeSymlink)
	danglingLink := filepath.Join(dir, "nowhere")
	if err := os.Symlink("unmounted/x", danglingLink); err != nil {
		t.Fatal(err)
	}
	defer checkFileType(danglingLink, fs.ModeSymlink)

	for _, tt := range []struct {
		args       []string
		wantStderr string
	}{
		{[]string{"backup", dir, "--addr", url}, "is a directory"},
		{[]string{"backup", danglingLink, "--addr", url}, "link to unmounted/x, which does not exist"},
		{[]string{"backup", "", "--addr", url}, "FILE is empty"},
		{[]string{"events", "", "--addr", url}, "ID is empty"},
		{[]string{"quota", "", "1", "--addr", url}, "TENANT is empty"},
		{[]string{"restore", dir, "--data-dir", t.TempDir()}, "is a directory"},
		{[]string{"restore", fifo, "--data-dir", t.TempDir()}, "not a regular file"},
		{[]string{"restore", "-", "--replace", "c", "--addr", url}, "not a regular file"},
		{[]string{"inspect", fifo}, "not a regular file"},
	} {
		checkExit(t, exitConfig, tt.wantStderr, tt.args...)
	}
}

// A path such as /dev/stdout must be streamed to, even if stdout is redirected to a regular file.
func TestBackup_StreamsToAPathThatIsStdout(t *testing.T) {
	url, want := startBackupServer(t)
	out, err := os.Create(filepath.Join(t.TempDir(), "out"))
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	defer func(original *os.File) { os.Stdout = original }(os.Stdout)
	os.Stdout = out
	if code, got, stderr := kvctrld("backup", out.Name(), "--addr", url); code != 0 || got != string(want) {
		t.Errorf("got exit code %d, %d bytes and %q, want 0 and %d bytes", code, len(got), stderr, len(want))
	}
}

func TestBackup_LocalFileErrorDoesNotBlameTheReplica(t *testing.T) {
	url, _ := startBackupServer(t)
	for _, file := range []string{filepath.Join(t.TempDir(), "none", "x"), goldenBackup + "/x"} {
		code, _, stderr := kvctrld("backup", file, "--addr", url)
		if code != exitFailed || strings.Contains(stderr, url) {
			t.Errorf("%s: got exit code %d and %q, want 1 and an error without the replica's URL", file, code, stderr)
		}
	}
}

func TestBackup_FullDiskIsNotReportedAsADamagedBackup(t *testing.T) {
	url, _ := startBackupServer(t)
	const want = "kvctrld: write /dev/full: no space left on device\n"
	if code, _, stderr := kvctrld("backup", "/dev/full", "--addr", url); code != exitFailed || stderr != want {
		t.Errorf("got exit code %d and %q, want 1 and %q", code, stderr, want)
	}
}

func TestBackup_TimesOutIfTheOutputIsNotRead(t *testing.T) {
	t.Parallel()
	url, _ := startBackupServer(t)
	unopened, full := newFIFO(t), newFIFO(t)
	defer func() { // Unblock the goroutine that is still opening the pipe.
		if f, err := os.OpenFile(unopened, os.O_RDONLY|unix.O_NONBLOCK, 0); err == nil {
			f.Close()
		}
	}()
	fd, err := unix.Open(full, unix.O_RDWR|unix.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	for err == nil {
		_, err = unix.Write(fd, make([]byte, 4096))
	}
	unread, stdout := io.Pipe()
	defer unread.Close()

	var all sync.WaitGroup
	for file, name := range map[string]string{unopened: unopened, full: full, "-": "standard output"} {
		all.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			var output strings.Builder
			code := runCommandLine(ctx, []string{"backup", file, "--timeout", "3s", "--addr", url}, stdout, &output)
			if code != exitFailed ||
				!strings.HasSuffix(output.String(), name+": no data was read from it for 3s (--timeout)\n") ||
				strings.Contains(output.String(), url) || strings.Contains(output.String(), "cut off") {
				t.Errorf("%s: got exit code %d and %q, want 1 and only a timeout of the output", name, code, &output)
			}
		})
	}
	all.Wait()
}

func TestBackup_KeepsTheJSONSummaryOutOfTheStream(t *testing.T) {
	url, want := startBackupServer(t)
	const digestField = `"digest": "`
	if code, stdout, stderr := kvctrld("backup", "-", "--json", "--addr", url); code != 0 || stdout != string(want) ||
		!strings.Contains(stderr, digestField) {
		t.Errorf("stdout: got exit code %d, %d bytes and stderr %q, want 0, the backup, and JSON on stderr",
			code, len(stdout), stderr)
	}
	fifo := newFIFO(t)
	go func() { _, _ = os.ReadFile(fifo) }()
	code, stdout, stderr := kvctrld("backup", fifo, "--json", "--addr", url)
	if code != 0 || !strings.Contains(stdout, digestField) || stderr != "" {
		t.Errorf("pipe: got exit code %d, stdout %q and stderr %q, want 0 and JSON on stdout", code, stdout, stderr)
	}
}
