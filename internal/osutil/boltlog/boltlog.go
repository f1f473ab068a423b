// Package boltlog stores Raft's log and vote with raft-boltdb, and splits large entries into pieces.
//
// bbolt puts at least two items on a page, however large they are, and rewrites a page for each item that is added to
// it. Without pieces, an entry of 256 KiB is therefore written four and a half times. Pieces that fill their pages are
// written little more than once.
package boltlog

import (
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
)

const (
	// PieceBytes is the size of the data in a piece: two pieces with their headers fill
	// eight pages of 4 KiB. An entry's last piece is shorter, so the number of pieces need
	// not be stored.
	PieceBytes = 16200
	// indexBits is how many bits an entry's index is shifted to make room for the numbers
	// of its pieces.
	indexBits = 8
	maxPieces = 1 << indexBits

	// MaxEntry is the size of the data in the largest entry that the log accepts: about 4
	// MB. A larger one is an error of the store, which ends the node, so it must be
	// rejected before it is proposed.
	MaxEntry = maxPieces*PieceBytes - 1
)

// Store implements raft.LogStore and raft.StableStore. It is safe for concurrent use; writers wait for each other.
type Store struct{ *raftboltdb.BoltStore }

// Open opens the file, or creates it.
func Open(path string, readOnly bool) (Store, error) {
	s, err := raftboltdb.New(raftboltdb.Options{
		Path: path,
		BoltOptions: &bbolt.Options{
			Timeout:        2 * time.Second, // the default waits forever for another process's lock
			NoFreelistSync: true,            // keeps appends fast after a big truncation
			FreelistType:   bbolt.FreelistMapType,
			ReadOnly:       readOnly,
		},
		MsgpackUseNewTimeFormat: true,
	})
	return Store{s}, err
}

// FirstIndex returns the index of the oldest entry, or 0 if there is none.
func (s Store) FirstIndex() (uint64, error) {
	index, err := s.BoltStore.FirstIndex()
	return index >> indexBits, err
}

// LastIndex returns the index of the newest entry, or 0 if there is none.
func (s Store) LastIndex() (uint64, error) {
	index, err := s.BoltStore.LastIndex()
	return index >> indexBits, err
}

// GetLog reads an entry. For a missing one it returns raft.ErrLogNotFound unwrapped, from which Raft learns that a
// follower needs a snapshot.
//
// Each piece is read in its own transaction, so a new leader can replace the entry during the read. The pieces then
// differ in their terms, and the entry counts as missing.
func (s Store) GetLog(index uint64, l *raft.Log) error {
	*l = raft.Log{} // Decoding would overwrite the previous entry's data in place.
	at := index << indexBits
	if err := s.BoltStore.GetLog(at, l); err != nil {
		return err
	}
	l.Index = index
	if len(l.Data) < PieceBytes {
		return nil
	}
	pieces := [][]byte{l.Data}
	for len(pieces[len(pieces)-1]) == PieceBytes {
		at++
		var piece raft.Log
		if err := s.BoltStore.GetLog(at, &piece); err != nil {
			return err
		}
		if piece.Term != l.Term {
			return raft.ErrLogNotFound
		}
		pieces = append(pieces, piece.Data)
	}
	l.Data = slices.Concat(pieces...)
	return nil
}

// StoreLog appends an entry.
func (s Store) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// StoreLogs appends entries: all of them, or none.
func (s Store) StoreLogs(logs []*raft.Log) error {
	pieces := make([]*raft.Log, 0, len(logs))
	for _, l := range logs {
		if len(l.Data) > MaxEntry {
			return fmt.Errorf("entry %d has %d bytes, the limit is %d", l.Index, len(l.Data), MaxEntry)
		}
		head := *l // the first piece has all fields of the entry, the others only its term
		data := l.Data
		for at := l.Index << indexBits; ; at++ {
			piece := head
			piece.Index = at
			piece.Data = data[:min(len(data), PieceBytes)]
			pieces = append(pieces, &piece)
			if len(piece.Data) < PieceBytes {
				break
			}
			head = raft.Log{Term: l.Term}
			data = data[PieceBytes:]
		}
	}
	return s.BoltStore.StoreLogs(pieces)
}

// DeleteRange deletes the entries from lo to hi.
func (s Store) DeleteRange(lo, hi uint64) error {
	return s.BoltStore.DeleteRange(lo<<indexBits, hi<<indexBits|(maxPieces-1))
}
