// Package reload reloads a value when its files change, so that a renewed certificate or an edited
// list needs no restart.
package reload

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

// Value is the result of loading some files. It is loaded again when one of them has
// changed.
//
// Concurrency: any goroutine.
type Value[T any] struct {
	Interval time.Duration // minimum interval between two checks of the files; 0 checks on every Get

	readVersion func() version
	load        func(version) (T, error)
	failed      func(error)
	debounce    bool // a change must be seen twice before it is loaded; see File

	mu     sync.Mutex
	looked time.Time
	seen   version // version at the last check
	tried  version // version of the last load attempt
	bad    bool    // the last load attempt failed
	value  T

	lastError atomic.Pointer[error] // of the last reload
}

// version identifies a state of the files: a string that changes with the files, or the error that prevented reading
// them.
type version struct{ text, fault string }

// New loads the value for the first time. If a later reload fails, the previous value stays in use, because a pair of
// files may be half written. failed is then called once per version of the files. The reload is retried at each check,
// because some errors are transient. A check costs one stat per file.
func New[T any](load func() (T, error), failed func(error), files ...string) (*Value[T], error) {
	v := &Value[T]{failed: failed, load: func(version) (T, error) { return load() }}
	v.readVersion = func() version { return version{text: stamp(files)} }
	return v, v.open()
}

// File is like New, but for a handwritten file, of which a partially written version may be valid. Each check reads the
// whole file, and a change takes effect only if the next check reads the same content. That content is then parsed,
// without reading the file again.
func File[T any](name string, parse func([]byte) (T, error), failed func(error)) (*Value[T], error) {
	v := &Value[T]{failed: failed, debounce: true}
	v.readVersion = func() version {
		text, err := textfile.Read(name, textfile.ConfigMiB)
		if err != nil {
			return version{fault: err.Error()}
		}
		return version{text: string(text)}
	}
	v.load = func(found version) (value T, err error) {
		if found.fault != "" {
			return value, errors.New(found.fault)
		}
		if value, err = parse([]byte(found.text)); err != nil {
			err = fmt.Errorf("%s: %w", name, err)
		}
		return value, err
	}
	return v, v.open()
}

func (v *Value[T]) open() (err error) {
	v.tried = v.readVersion() // before loading, so that later changes are loaded too
	v.seen = v.tried
	v.value, err = v.load(v.tried)
	return err
}

// Get returns the value for the current files.
func (v *Value[T]) Get() T {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.Interval > 0 && time.Since(v.looked) < v.Interval {
		return v.value
	}
	now := v.readVersion()
	before := v.seen
	v.seen = now
	v.looked = time.Now()
	changed := now != v.tried
	needsLoad := changed || v.bad
	mayBeIncomplete := v.debounce && now != before
	if !needsLoad || mayBeIncomplete {
		return v.value
	}
	value, err := v.load(now)
	v.tried = now
	v.bad = err != nil
	v.lastError.Store(&err)
	if err == nil {
		v.value = value
	} else if changed {
		v.failed(err)
	}
	return v.value
}

// Err returns why the last reload failed, or nil if Get returns the value of the latest files. It does not block.
func (v *Value[T]) Err() error {
	if err := v.lastError.Load(); err != nil {
		return *err
	}
	return nil
}

// stamp returns a string that identifies the current state of the files. It follows symbolic links, because Kubernetes
// updates a mounted secret through links. It includes the inode change time (Ctim), because NixOS, rsync -a and cp -p
// give new content the old modification time.
func stamp(files []string) string {
	var b strings.Builder
	for _, name := range files {
		var f unix.Stat_t
		if unix.Stat(name, &f) != nil {
			f = unix.Stat_t{} // it is gone
		}
		fmt.Fprintln(&b, f.Dev, f.Ino, f.Size, f.Mtim, f.Ctim)
	}
	return b.String()
}
