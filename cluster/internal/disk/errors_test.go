package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestReadError_CallsOnlyDamageDamaged(t *testing.T) {
	const damageAdvice = "move the directory away"
	for cause, want := range map[error]string{
		syscall.EINVAL:      "shared memory mappings",
		syscall.ENODEV:      "shared memory mappings",
		syscall.ENOLCK:      "file locks",
		syscall.EACCES:      "chown",
		syscall.EMFILE:      "ulimit -n",
		syscall.ENOMEM:      "ulimit -v",
		syscall.EDQUOT:      "quota",
		syscall.EROFS:       "for writing",
		syscall.EIO:         damageAdvice,
		syscall.ENOENT:      damageAdvice,
		io.ErrUnexpectedEOF: damageAdvice,
	} {
		err := ReadError("data", fmt.Errorf("the log: %w", &fs.PathError{Op: "open", Path: BoltFile, Err: cause}))
		if !errors.Is(err, ErrDataDir) || !errors.Is(err, cause) || !strings.Contains(err.Error(), want) ||
			errors.Is(err, ErrDamaged) != (want == damageAdvice) {
			t.Errorf("%v: got %v, want the cause and the advice %q", cause, err, want)
		}
	}
}

func TestOpenLog_DoesNotCallALockedLogDamaged(t *testing.T) {
	t.Parallel()
	dir := &Dir{Path: testutil.MemoryDir(t)}
	store, _, err := dir.OpenLog(Bolt, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	_, _, err = dir.OpenLog(Bolt, hclog.NewNullLogger())
	if !errors.Is(err, ErrDataDir) || errors.Is(err, ErrDamaged) || strings.Contains(err.Error(), "corrupt") ||
		!strings.Contains(err.Error(), filepath.Join(dir.Path, BoltFile)) {
		t.Errorf("got %v, want an error that names the file and no damage", err)
	}
}
