// Package reload reloads a value when its files change, so that a renewed certificate or an edited
// list needs no restart.
//
// Callers: cluster, httpapi, routers.
package reload

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Value is the result of loading some files. It is loaded again when one of them has
// changed.
//
// Concurrency: any goroutine.
type Value[T any] struct {
	Every time.Duration // look at the files so often, at most; 0: whenever the value is asked for

	files   []string
	load    func() (T, error)
	failed  func(error)
	patient bool // see File

	mu     sync.Mutex
	looked time.Time
	seen   string // state of the files at the last look
	tried  string // their state when they were last loaded, or that failed
	bad    bool   // it failed
	value  T
}

// New loads the value for the first time. If the files cannot be loaded later, failed is
// called, once for each state of the files. The previous value then stays in use, because a
// pair of files may be half written. They are tried again at each look: some faults pass by themselves.
func New[T any](load func() (T, error), failed func(error), files ...string) (*Value[T], error) {
	v := &Value[T]{files: files, load: load, failed: failed}
	v.tried = v.stampNow() // taken before loading, so that later changes are loaded too
	var err error
	v.value, err = load()
	return v, err
}

// File is New for a file that people write, half of which may be valid. A change counts only if the next look finds the
// same.
func File[T any](name string, parse func([]byte) (T, error), failed func(error)) (*Value[T], error) {
	v, err := New(func() (value T, err error) {
		text, err := os.ReadFile(name)
		if err != nil {
			return value, err
		}
		if value, err = parse(text); err != nil {
			err = fmt.Errorf("%s: %w", name, err)
		}
		return value, err
	}, failed, name)
	v.patient = true
	return v, err
}

// Get returns the value for the current files. It costs one stat per file.
func (v *Value[T]) Get() T {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.Every > 0 && time.Since(v.looked) < v.Every {
		return v.value
	}
	now, before := v.stampNow(), v.seen
	v.seen, v.looked = now, time.Now()
	changed := now != v.tried
	if !changed && !v.bad || v.patient && now != before {
		return v.value
	}
	value, err := v.load()
	v.tried, v.bad = now, err != nil
	if err == nil {
		v.value = value
	} else if changed {
		v.failed(err)
	}
	return v.value
}

// stampNow returns a string that identifies the current state of the files. Links are
// followed, because Kubernetes changes a mounted secret through links. Time and size of the content are
// not enough: NixOS, rsync -a and cp -p give new content the old time. What the system notes of the file
// itself (Ctim) nobody can set.
func (v *Value[T]) stampNow() string {
	var b strings.Builder
	for _, name := range v.files {
		var f unix.Stat_t
		if unix.Stat(name, &f) != nil {
			f = unix.Stat_t{} // it is gone
		}
		fmt.Fprintln(&b, f.Dev, f.Ino, f.Size, f.Mtim, f.Ctim)
	}
	return b.String()
}
