package main

import (
	"bytes"
	"context"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

const goldenBackup = "../../testdata/backups/level2.backup"

// startBackups starts a replica that has a backup and nothing else, and that fails the test if it is to change
// anything.
func startBackups(t *testing.T) (url string, backup []byte) {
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
			t.Errorf("the replica got %s %s", r.Method, r.URL)
		}
	}))
	t.Cleanup(s.Close)
	return s.URL, backup
}

func newFIFO(t *testing.T) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "fifo")
	if err := unix.Mkfifo(name, 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

// writerFunc is standard output or error that does something.
type writerFunc func([]byte)

func (f writerFunc) Write(b []byte) (int, error) {
	f(b)
	return len(b), nil
}

// interrupted runs a command that somebody interrupts, and wants it to end with 130.
func interrupted(t *testing.T, ctx context.Context, args []string, stdout, stderr io.Writer) {
	t.Helper()
	code := make(chan int, 1)
	go func() { code <- runWith(ctx, args, stdout, stderr) }()
	select {
	case code := <-code:
		if code != exitInterrupted {
			t.Errorf("kvctrld %s: exit %d", args, code)
		}
	case <-time.After(time.Minute):
		t.Fatalf("kvctrld %s does not end", args)
	}
}

// TestInterrupt_Question: Ctrl-C is as good as "no".
func TestInterrupt_Question(t *testing.T) {
	url, _ := startBackups(t)
	defer func(was *os.File) { os.Stdin = was }(os.Stdin)
	_, os.Stdin = openTerminal(t)
	ctx, ctrlC := context.WithCancel(t.Context())
	defer ctrlC()
	interrupted(t, ctx, []string{"chunk-size", "512", "--addr", url}, os.Stdin, writerFunc(func(said []byte) {
		if bytes.Contains(said, []byte("Continue?")) {
			ctrlC()
		}
	}))
}

// TestInterrupt_Input: a command ends although its input does not, and does nothing with the part that it has.
func TestInterrupt_Input(t *testing.T) {
	url, _ := startBackups(t)
	defer func(was *os.File) { os.Stdin = was }(os.Stdin)
	for _, line := range []string{
		"lookup --tokens - --addr URL",
		"diagnose --text - --tokenize-url URL --addr URL",
		"unpin --tokens - --addr URL",
		"simulate --prompt - --coordinator URL",
	} {
		from, to, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		os.Stdin = from
		ctx, ctrlC := context.WithCancel(t.Context())
		go func() {
			_, _ = to.WriteString(strings.Repeat("1,", 1<<20)) // more than a pipe holds: the command is reading
			ctrlC()
		}()
		interrupted(t, ctx, strings.Fields(strings.ReplaceAll(line, "URL", url)), io.Discard, io.Discard)
		from.Close()
		to.Close()
	}
}

// TestInterrupt_Backups: nothing is made of a backup whose check was interrupted.
func TestInterrupt_Backups(t *testing.T) {
	url, _ := startBackups(t)
	dir := filepath.Join(t.TempDir(), "data")
	ctx, ctrlC := context.WithCancel(t.Context())
	ctrlC()
	for _, args := range [][]string{
		{"inspect", goldenBackup},
		{"restore", goldenBackup, "--data-dir", dir},
		{"restore", goldenBackup, "--replace", "c", "--addr", url},
	} {
		interrupted(t, ctx, args, io.Discard, io.Discard)
	}
	if _, err := os.Stat(dir); err == nil {
		t.Error("the backup was restored")
	}
}

// TestBackup_NoFile: what is no plain file stays what it is.
func TestBackup_NoFile(t *testing.T) {
	url, want := startBackups(t)
	stays := func(name string, kind fs.FileMode) {
		t.Helper()
		if is, err := os.Lstat(name); err != nil || is.Mode().Type() != kind {
			t.Fatalf("%s is %v (%v)", name, is, err)
		}
	}

	fifo, read := newFIFO(t), make(chan []byte, 1)
	go func() {
		b, _ := os.ReadFile(fifo)
		read <- b
	}()
	if code, out, errs := kvctrld("backup", fifo, "--addr", url); code != 0 || out != "" {
		t.Fatalf("into a pipe: exit %d, %s%s", code, out, errs)
	}
	stays(fifo, fs.ModeNamedPipe)
	if got := <-read; !bytes.Equal(got, want) {
		t.Errorf("the pipe had %d bytes, want %d", len(got), len(want))
	}

	dir := t.TempDir()
	file, link := filepath.Join(t.TempDir(), "elsewhere"), filepath.Join(dir, "latest")
	if os.WriteFile(file, nil, 0o600) != nil || os.Symlink(file, link) != nil {
		t.Fatal("no link")
	}
	code, _, errs := kvctrld("backup", link, "--addr", url)
	if got, _ := os.ReadFile(file); code != 0 || !bytes.Equal(got, want) {
		t.Errorf("through a link: exit %d, %d bytes, %s", code, len(got), errs)
	}
	stays(link, fs.ModeSymlink)
	nowhere := filepath.Join(dir, "nowhere")
	if err := os.Symlink("unmounted/x", nowhere); err != nil {
		t.Fatal(err)
	}
	defer stays(nowhere, fs.ModeSymlink)

	for _, tt := range []struct {
		args []string
		says string
	}{
		{[]string{"backup", dir, "--addr", url}, "is a directory"},
		{[]string{"backup", nowhere, "--addr", url}, "link to unmounted/x, which does not exist"},
		{[]string{"backup", "", "--addr", url}, "FILE is empty"},
		{[]string{"events", "", "--addr", url}, "ID is empty"},
		{[]string{"quota", "", "1", "--addr", url}, "TENANT is empty"},
		{[]string{"restore", dir, "--data-dir", t.TempDir()}, "is a directory"},
		{[]string{"restore", fifo, "--data-dir", t.TempDir()}, "not a regular file"},
		{[]string{"restore", "-", "--replace", "c", "--addr", url}, "not a regular file"},
		{[]string{"inspect", fifo}, "not a regular file"},
	} {
		if code, _, errs := kvctrld(tt.args...); code != exitConfig || !strings.Contains(errs, tt.says) {
			t.Errorf("kvctrld %s: exit %d, %s", tt.args, code, errs)
		}
	}
}

// TestBackup_OwnOutput: a name for standard output, such as /dev/stdout, is standard output, also if that is a file.
func TestBackup_OwnOutput(t *testing.T) {
	url, want := startBackups(t)
	out, err := os.Create(filepath.Join(t.TempDir(), "out"))
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	defer func(was *os.File) { os.Stdout = was }(os.Stdout)
	os.Stdout = out
	if code, got, errs := kvctrld("backup", out.Name(), "--addr", url); code != 0 || got != string(want) {
		t.Errorf("exit %d, %d bytes, %s", code, len(got), errs)
	}
}

// TestBackup_FaultHere: no replica is blamed for it.
func TestBackup_FaultHere(t *testing.T) {
	url, _ := startBackups(t)
	for _, file := range []string{filepath.Join(t.TempDir(), "none", "x"), goldenBackup + "/x"} {
		if code, _, errs := kvctrld("backup", file, "--addr", url); code != exitFailed || strings.Contains(errs, url) {
			t.Errorf("%s: exit %d, %s", file, code, errs)
		}
	}
}

// TestBackup_DiskFull: the backup is not blamed for it.
func TestBackup_DiskFull(t *testing.T) {
	url, _ := startBackups(t)
	const want = "kvctrld: write /dev/full: no space left on device\n"
	if code, _, errs := kvctrld("backup", "/dev/full", "--addr", url); code != exitFailed || errs != want {
		t.Errorf("exit %d, %s", code, errs)
	}
}

// endsAfter is a context that ends when it has been asked so many times.
type endsAfter struct {
	context.Context
	asked *atomic.Int32
	times int32
}

func (c endsAfter) Err() error {
	if c.asked.Add(1) > c.times {
		return context.Canceled
	}
	return nil
}

// TestInterrupt_Restore: wherever Ctrl-C comes, the backup is not called damaged, and the same command works
// afterwards.
func TestInterrupt_Restore(t *testing.T) {
	args := []string{"restore", goldenBackup, "--data-dir", t.TempDir()}
	for times := int32(0); ; times++ {
		var said strings.Builder
		code := runWith(endsAfter{context.Background(), new(atomic.Int32), times}, args, io.Discard, &said)
		if code == 0 && times > 0 {
			return
		}
		if code != exitInterrupted || said.String() != "kvctrld: interrupted\n" {
			t.Fatalf("after %d: exit %d, %s", times, code, &said)
		}
	}
}

// TestBackup_NobodyReads: --timeout also limits the wait for whoever is to take a backup, and no replica is blamed.
func TestBackup_NobodyReads(t *testing.T) {
	url, _ := startBackups(t)
	unopened, full := newFIFO(t), newFIFO(t)
	defer func() { // lets go of what still opens it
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
			var said strings.Builder
			code := runWith(ctx, []string{"backup", file, "--timeout", "3s", "--addr", url}, stdout, &said)
			if code != exitFailed ||
				!strings.HasSuffix(said.String(), name+": no data was read from it for 3s (--timeout)\n") ||
				strings.Contains(said.String(), url) || strings.Contains(said.String(), "cut off") {
				t.Errorf("%s: exit %d, %s", name, code, &said)
			}
		})
	}
	all.Wait()
}

// TestBackup_StreamJSON: --json also counts where the backup is no file, and does not get into it.
func TestBackup_StreamJSON(t *testing.T) {
	url, want := startBackups(t)
	const says = `"digest": "`
	if code, out, errs := kvctrld("backup", "-", "--json", "--addr", url); code != 0 || out != string(want) ||
		!strings.Contains(errs, says) {
		t.Errorf("to standard output: exit %d, %d bytes, %s", code, len(out), errs)
	}
	fifo := newFIFO(t)
	go func() { _, _ = os.ReadFile(fifo) }()
	code, out, errs := kvctrld("backup", fifo, "--json", "--addr", url)
	if code != 0 || !strings.Contains(out, says) || errs != "" {
		t.Errorf("into a pipe: exit %d, %s%s", code, out, errs)
	}
}
