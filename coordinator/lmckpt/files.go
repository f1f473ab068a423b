package lmckpt

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
)

// Paths are those of the files, which need not exist, or "".
type Paths struct{ Checkpoint, Metadata string }

// There reports whether there is any file.
func (p Paths) There() bool { return exists(p.Checkpoint) || exists(p.Metadata) }

func exists(path string) bool {
	if path == "" {
		return false
	}
	_, err := os.Stat(path)
	return !errors.Is(err, os.ErrNotExist)
}

// Lacking returns an error if a file is not there, though its name or its volume seems to be meant for
// another one: its directory does not exist, or has other files. An empty one is what LMCache's own
// coordinator finds at its first start.
func (p Paths) Lacking() error {
	for _, path := range []string{p.Checkpoint, p.Metadata} {
		if path == "" || exists(path) {
			continue
		}
		beside, err := os.ReadDir(filepath.Dir(path))
		if err != nil || slices.ContainsFunc(beside, func(f os.DirEntry) bool { return f.Type().IsRegular() }) {
			return &FileError{path, os.ErrNotExist}
		}
	}
	return nil
}

// FileError is returned for a file that cannot be used.
type FileError struct {
	Path string
	Err  error
}

func (e *FileError) Error() string {
	return fmt.Sprintf("%s cannot be read: %v; remove this setting to start the cluster without importing the file",
		e.Path, e.Err)
}

func (e *FileError) Unwrap() error { return e.Err }

// Files are what was read.
type Files struct {
	checkpoint *Checkpoint
	metadata   *Metadata
	sum        [sha256.Size]byte
}

// cut names the way in which a warm start is cut into steps, and changes with it: nobody goes on with the steps of
// another build.
const cut = "3"

// Read reads the files. The error is a *FileError. Whoever starts a new cluster should stop
// then: somebody can still mend the file or leave out the setting, but once the cluster is in
// use, it is too late.
func Read(p Paths) (*Files, error) {
	f, sum := &Files{checkpoint: &Checkpoint{}, metadata: &Metadata{DefaultQuota: directory.None}}, sha256.New()
	io.WriteString(sum, cut)
	err := read(p.Checkpoint, sum, ReadCheckpoint, &f.checkpoint)
	if err == nil {
		err = read(p.Metadata, sum, ReadMetadata, &f.metadata)
	}
	sum.Sum(f.sum[:0])
	return f, err
}

// read reads a file as parse does, if it is there.
func read[T any](path string, sum hash.Hash, parse func(io.Reader) (T, error), into *T) error {
	if !exists(path) {
		return nil
	}
	f, err := os.Open(path)
	if err == nil {
		defer f.Close()
		*into, err = parse(io.TeeReader(f, sum))
	}
	if err != nil {
		return &FileError{path, err}
	}
	return nil
}

// Metadata is what operators had told a coordinator.
type Metadata struct {
	Quotas       []directory.Quota // by tenant
	DefaultQuota int64             // directory.None if there is none
	Pins         []directory.Pin   // in the order in which they were pinned first
}

// ReadMetadata reads the metadata. Its errors say what is wrong with the file.
func ReadMetadata(in io.Reader) (*Metadata, error) {
	text, err := io.ReadAll(in)
	if err != nil {
		return nil, err
	}
	var file struct {
		Version    *int
		Components *struct {
			Pins struct {
				Entries []struct {
					Key struct {
						Hash  string `json:"chunk_hash_hex"`
						Model string `json:"model_name"`
						Rank  int64  `json:"kv_rank"`
						Salt  string `json:"cache_salt"`
						Tags  chunks.Tags
					}
					Count int64
				}
			}
			Quotas struct {
				Limits  map[string]int64
				Default *int64 `json:"default_limit_bytes"`
			}
		}
	}
	err = json.Unmarshal(text, &file)
	var syntax *json.SyntaxError
	switch {
	case len(bytes.TrimSpace(text)) == 0:
		return nil, errors.New("the file is empty")
	case errors.As(err, &syntax) && syntax.Offset >= int64(len(text)):
		return nil, errHalf
	case err != nil:
		return nil, fmt.Errorf("the file is damaged: %w", err)
	case file.Version == nil || file.Components == nil:
		return nil, errors.New("the file is not a metadata file of LMCache's MP coordinator")
	case *file.Version != version:
		return nil, fmt.Errorf("the file has format version %d, and this build reads %d", *file.Version, version)
	}
	m := &Metadata{DefaultQuota: directory.None}
	for salt, limit := range file.Components.Quotas.Limits {
		if len(salt) <= fsm.MaxName {
			m.Quotas = append(m.Quotas, directory.Quota{Salt: salt, Bytes: max(limit, 0)})
		}
	}
	if limit := file.Components.Quotas.Default; limit != nil {
		m.DefaultQuota = max(*limit, 0)
	}
	slices.SortFunc(m.Quotas, func(a, b directory.Quota) int { return strings.Compare(a.Salt, b.Salt) })
	for _, e := range file.Components.Pins.Entries {
		hash, err := hex.DecodeString(e.Key.Hash)
		if err != nil {
			return nil, fmt.Errorf("the file is damaged: pin %q: %w", e.Key.Hash, err)
		}
		k := chunks.Key{Hash: hash, Model: e.Key.Model, Salt: e.Key.Salt, Tags: e.Key.Tags, Rank: e.Key.Rank}
		if e.Count > 0 && storable(&k) {
			m.Pins = append(m.Pins, directory.Pin{Key: k, Count: e.Count})
		}
	}
	return m, nil
}
