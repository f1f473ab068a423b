// Package reload reloads a value when its files change, so that a renewed certificate or an edited
// list needs no restart.
//
// Callers: cluster, httpapi, routers.
package reload

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// Value is the result of loading some files. It is loaded again when one of them has
// changed.
//
// Concurrency: any goroutine.
type Value[T any] struct {
	Every time.Duration // look at the files so often, at most; 0: whenever the value is asked for

	look    func() version
	load    func(version) (T, error)
	failed  func(error)
	patient bool // see File

	mu     sync.Mutex
	looked time.Time
	seen   version // at the last look
	tried  version // that was loaded last
	bad    bool    // that failed
	value  T

	lastError atomic.Pointer[error] // of the last reload
}

// version is what a look finds: a text that changes with the files, or why there is none.
type version struct{ text, fault string }

// New loads the value for the first time. If the files cannot be loaded later, failed is
// called, once for each version of the files. The previous value then stays in use, because a
// pair of files may be half written. They are tried again at each look: some faults pass by themselves.
// A look costs one stat per file.
func New[T any](load func() (T, error), failed func(error), files ...string) (*Value[T], error) {
	v := &Value[T]{failed: failed, load: func(version) (T, error) { return load() }}
	v.look = func() version { return version{text: stamp(files)} }
	return v, v.open()
}

// File is New for a file that people write, half of which may be valid. A look reads all of it, and a change counts
// only if the next look finds the same. That very text is parsed, since the file may be written again by then.
func File[T any](name string, parse func([]byte) (T, error), failed func(error)) (*Value[T], error) {
	v := &Value[T]{failed: failed, patient: true}
	v.look = func() version {
		text, err := os.ReadFile(name)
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
	v.tried = v.look() // before loading, so that later changes are loaded too
	v.seen = v.tried
	v.value, err = v.load(v.tried)
	return err
}

// Get returns the value for the current files.
func (v *Value[T]) Get() T {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.Every > 0 && time.Since(v.looked) < v.Every {
		return v.value
	}
	now, before := v.look(), v.seen
	v.seen, v.looked = now, time.Now()
	changed := now != v.tried
	if !changed && !v.bad || v.patient && now != before {
		return v.value
	}
	value, err := v.load(now)
	v.tried, v.bad = now, err != nil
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

// stamp returns a string that identifies the current state of the files. Links are
// followed, because Kubernetes changes a mounted secret through links. Time and size of the content are
// not enough: NixOS, rsync -a and cp -p give new content the old time. What the system notes of the file
// itself (Ctim) nobody can set.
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
