package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
)

// runKey identifies a run.
type runKey struct {
	Name string  `json:"name"`
	Seed uint64  `json:"seed"`
	Load float64 `json:"load"`
}

type journalEntry struct {
	runKey
	outcome
}

// journal records finished runs in a file, so that an interrupted benchmark can continue.
//
// Concurrency: do may be called from any goroutine.
type journal struct {
	path     string // "" to record nothing
	finished map[runKey]outcome
	mu       sync.Mutex // serializes writes
}

func openJournal(path string) (*journal, error) {
	j := &journal{path: path, finished: map[runKey]outcome{}}
	content, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	for line := range bytes.Lines(content) {
		var entry journalEntry
		if err := json.Unmarshal(line, &entry); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		j.finished[entry.runKey] = entry.outcome
	}
	return j, nil
}

// do returns the recorded outcome of a run, or else performs and records it.
func (j *journal) do(key runKey, run func() (outcome, error)) (outcome, error) {
	if recorded, ok := j.finished[key]; ok {
		return recorded, nil
	}
	result, err := run()
	if err != nil || j.path == "" {
		return result, err
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	file, err := os.OpenFile(j.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o666)
	if err != nil {
		return result, err
	}
	return result, errors.Join(json.NewEncoder(file).Encode(journalEntry{key, result}), file.Close())
}
