package reload

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

var errMismatch = errors.New("the key does not match the certificate")

// keyPair imitates a certificate and its key: two files that can be loaded only if their contents are equal.
type keyPair struct {
	t                 *testing.T
	certFile, keyFile string
	value             *Value[string]

	modTime  time.Time // of the last write
	loads    int
	reported []error // the failures that value has reported
}

// newKeyPair writes the content "old" to both files, and loads them.
func newKeyPair(t *testing.T) *keyPair {
	t.Helper()
	dir := t.TempDir()
	p := &keyPair{t: t, certFile: filepath.Join(dir, "cert"), keyFile: filepath.Join(dir, "key"), modTime: time.Now()}
	p.write(p.certFile, "old")
	p.write(p.keyFile, "old")
	report := func(err error) { p.reported = append(p.reported, err) }
	var err error
	p.value, err = New(p.load, report, p.certFile, p.keyFile)
	testutil.Must(t, err)
	return p
}

func (p *keyPair) load() (string, error) {
	p.loads++
	cert, certErr := os.ReadFile(p.certFile)
	key, keyErr := os.ReadFile(p.keyFile)
	if err := errors.Join(certErr, keyErr); err != nil {
		return "", err
	}
	if string(cert) != string(key) {
		return "", errMismatch
	}
	return string(cert), nil
}

// write advances the modification time explicitly, because two quick writes may otherwise get the same one.
func (p *keyPair) write(name, content string) {
	p.t.Helper()
	p.modTime = p.modTime.Add(time.Second)
	writeFile(p.t, name, content, p.modTime)
}

// outcome is the result of two consecutive calls of Get.
type outcome struct {
	value    string  // what both calls return
	loads    int     // how often they load the files
	reported []error // the failures that they report
}

// getTwice calls Get twice, which shows what is repeated although the files have not changed in between.
func (p *keyPair) getTwice(want outcome) {
	p.t.Helper()
	p.loads = 0
	p.reported = nil
	for range 2 {
		if got := p.value.Get(); got != want.value {
			p.t.Errorf("Get returned %q, want %q", got, want.value)
		}
	}
	if p.loads != want.loads {
		p.t.Errorf("loaded the files %d times, want %d", p.loads, want.loads)
	}
	if !slices.EqualFunc(p.reported, want.reported, errors.Is) {
		p.t.Errorf("reported the failures %v, want %v", p.reported, want.reported)
	}
}

func writeFile(t *testing.T, name, content string, modTime time.Time) {
	t.Helper()
	testutil.Must(t, os.WriteFile(name, []byte(content), 0o600))
	testutil.Must(t, os.Chtimes(name, modTime, modTime))
}

func TestValue_DoesNotReloadUnchangedFiles(t *testing.T) {
	p := newKeyPair(t)
	p.getTwice(outcome{value: "old", loads: 0})
}

func TestValue_KeepsTheOldValueUntilBothFilesHaveChanged(t *testing.T) {
	p := newKeyPair(t)

	// Every Get repeats the failed load, but only the first reports it.
	p.write(p.certFile, "new")
	p.getTwice(outcome{value: "old", loads: 2, reported: []error{errMismatch}})

	p.write(p.keyFile, "new")
	p.getTwice(outcome{value: "new", loads: 1})
}

func TestValue_KeepsTheOldValueWhileAFileIsMissing(t *testing.T) {
	p := newKeyPair(t)

	testutil.Must(t, os.Remove(p.keyFile))
	p.getTwice(outcome{value: "old", loads: 2, reported: []error{os.ErrNotExist}})

	p.write(p.keyFile, "old")
	p.getTwice(outcome{value: "old", loads: 1})
}

func TestValue_ReportsTheFailureOfEachVersion(t *testing.T) {
	p := newKeyPair(t)
	for _, content := range []string{"second", "third"} {
		p.write(p.certFile, content)
		p.getTwice(outcome{value: "old", loads: 2, reported: []error{errMismatch}})
	}
}

func TestNew_FailsIfTheFirstLoadFails(t *testing.T) {
	load := func() (string, error) { return "", errMismatch }
	if _, err := New(load, nil); !errors.Is(err, errMismatch) {
		t.Errorf("got the error %v, want %v", err, errMismatch)
	}
}

// rsync -a, cp -p and NixOS can change a file's content without changing its size or its modification time.
func TestValue_NoticesAChangeWithTheSameSizeAndTime(t *testing.T) {
	modTime := time.Now().Add(-time.Hour)
	for name, update := range map[string]func(t *testing.T, file string){
		"overwritten in place": func(t *testing.T, file string) {
			awaitLaterChangeTime(t, file)
			writeFile(t, file, "new", modTime)
		},
		"replaced by a rename": func(t *testing.T, file string) {
			writeFile(t, file+".new", "new", modTime)
			testutil.Must(t, os.Rename(file+".new", file))
		},
		"replaced by a symbolic link": func(t *testing.T, file string) {
			writeFile(t, file+".new", "new", modTime)
			testutil.Must(t, os.Remove(file))
			testutil.Must(t, os.Symlink(file+".new", file))
		},
	} {
		t.Run(name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "file")
			writeFile(t, file, "old", modTime)
			load := func() (string, error) {
				content, err := os.ReadFile(file)
				return string(content), err
			}
			value, err := New(load, func(err error) { t.Error(err) }, file)
			testutil.Must(t, err)

			update(t, file)
			if got := value.Get(); got != "new" {
				t.Errorf(`Get returned %q, want "new"`, got)
			}
		})
	}
}

// awaitLaterChangeTime waits until a write would give a file another inode change time. The clock of a file system
// advances in steps of several milliseconds.
func awaitLaterChangeTime(t *testing.T, file string) {
	t.Helper()
	var before, probe unix.Stat_t
	testutil.Must(t, unix.Stat(file, &before))
	for probe.Ctim.Nano() <= before.Ctim.Nano() {
		testutil.Must(t, os.WriteFile(file+".probe", []byte("probe"), 0o600))
		testutil.Must(t, unix.Stat(file+".probe", &probe))
	}
}
