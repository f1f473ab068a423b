package lmckpt

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
)

// Metadata is a parsed metadata file: the quotas and pins that operators set in LMCache's coordinator.
type Metadata struct {
	Quotas       []directory.Quota // sorted by salt
	DefaultQuota int64             // bytes, or directory.NoQuota if there is no default quota
	Pins         []directory.Pin   // in the order of their creation
}

// ReadMetadata parses a metadata file. Errors describe the defect in the file and are meant for operators.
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
	switch {
	case len(bytes.TrimSpace(text)) == 0:
		return nil, errors.New("the file is empty")
	case err != nil && isTruncatedJSON(text):
		return nil, errTruncated
	case err != nil:
		return nil, fmt.Errorf("the file is damaged: %w", err)
	case file.Version == nil || file.Components == nil:
		return nil, errors.New("the file is not a metadata file of LMCache's MP coordinator")
	case *file.Version != formatVersion:
		return nil, fmt.Errorf("the file has format version %d, and this build reads %d", *file.Version, formatVersion)
	}
	m := &Metadata{DefaultQuota: directory.NoQuota}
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
		k.Model, k.Tags = chunks.FromServer(k.Model, k.Tags)
		if e.Count > 0 && isStorable(&k) {
			m.Pins = append(m.Pins, directory.Pin{Key: k, Count: e.Count})
		}
	}
	return m, nil
}

// isTruncatedJSON reports whether text ends in the middle of a JSON value. json.Unmarshal reports that as an ordinary
// syntax error.
func isTruncatedJSON(text []byte) bool {
	return errors.Is(json.NewDecoder(bytes.NewReader(text)).Decode(new(json.RawMessage)), io.ErrUnexpectedEOF)
}
