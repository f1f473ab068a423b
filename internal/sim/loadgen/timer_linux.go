package loadgen

import (
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// timer wakes its goroutine with a precision of a few microseconds. Go's own timers can be
// a millisecond late in an idle process, which is longer than a lookup takes.
type timer struct{ file *os.File }

func newTimer() (*timer, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("timer: %w", err)
	}
	return &timer{os.NewFile(uintptr(fd), "timer")}, nil
}

func (t *timer) wait(until time.Time) error {
	left := time.Until(until)
	if left <= 0 {
		return nil
	}
	raw, err := t.file.SyscallConn()
	if err != nil {
		return err
	}
	var failed error
	err = raw.Control(func(fd uintptr) {
		failed = unix.TimerfdSettime(int(fd), 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(left))}, nil)
	})
	if err == nil {
		err = failed
	}
	if err == nil {
		_, err = t.file.Read(make([]byte, 8)) // returns when the time has come
	}
	return err
}

func (t *timer) close() { t.file.Close() }
