// Package boltlog stores Raft's log and vote in a bbolt file. The file has raft-boltdb's format, except that large
// entries are split into pieces. Unlike raft-boltdb, the package reuses its encoding buffer.
//
// bbolt puts at least two items on a page, however large they are, and rewrites a page for each item that is added to
// it. Without pieces, an entry of 256 KiB is therefore written four and a half times. Pieces that fill their pages are
// written little more than once.
package boltlog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"

	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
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

// The buckets of the file.
var (
	logBucket    = []byte("logs") // key of a piece -> raft.Log in MessagePack
	stableBucket = []byte("conf")
)

// ErrKeyNotFound is returned by Get and GetUint64 for a key that was never set. Raft recognizes it by its text.
var ErrKeyNotFound = errors.New("not found")

var msgpackHandle codec.MsgpackHandle

// encodeBuffers holds the buffers into which StoreLogs encodes.
var encodeBuffers warmpool.Pool[bytes.Buffer]

// Store implements raft.LogStore and raft.StableStore. It is safe for concurrent use; writers wait for each other.
type Store struct{ db *bbolt.DB }

// Open opens the file, or creates it.
func Open(path string, readOnly bool) (Store, error) {
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{
		Timeout:        2 * time.Second, // the default waits forever for another process's lock
		NoFreelistSync: true,            // keeps appends fast after a big truncation
		FreelistType:   bbolt.FreelistMapType,
		ReadOnly:       readOnly,
	})
	if err != nil || readOnly {
		return Store{db}, err
	}
	s := Store{db}
	err = s.transact(true, func(tx *bbolt.Tx) error {
		_, logErr := tx.CreateBucketIfNotExists(logBucket)
		_, stableErr := tx.CreateBucketIfNotExists(stableBucket)
		return errors.Join(logErr, stableErr)
	})
	if err != nil {
		return Store{}, errors.Join(err, db.Close())
	}
	return s, nil
}

// Close closes the file.
func (s Store) Close() error { return s.db.Close() }

// transact runs f in a transaction, and commits a writable one if f succeeds. It replaces bbolt's Update, which
// responds to a panic by scanning the whole file on another goroutine, where a damaged page would crash the process.
func (s Store) transact(writable bool, f func(*bbolt.Tx) error) error {
	tx, err := s.db.Begin(writable)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // It fails only after Commit.
	if err := f(tx); err != nil || !writable {
		return err
	}
	return tx.Commit()
}

// pieceKey returns the key of a piece of the entry with the given index.
func pieceKey(index uint64, piece int) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 0, 8), index<<indexBits|uint64(piece))
}

// indexOf returns the index of the entry to which a key belongs, or 0 for nil.
func indexOf(key []byte) uint64 {
	if key == nil {
		return 0
	}
	return binary.BigEndian.Uint64(key) >> indexBits
}

// FirstIndex returns the index of the oldest entry, or 0 if there is none.
func (s Store) FirstIndex() (uint64, error) { return s.indexAt((*bbolt.Cursor).First) }

// LastIndex returns the index of the newest entry, or 0 if there is none.
func (s Store) LastIndex() (uint64, error) { return s.indexAt((*bbolt.Cursor).Last) }

func (s Store) indexAt(seek func(*bbolt.Cursor) (key, value []byte)) (index uint64, err error) {
	err = s.transact(false, func(tx *bbolt.Tx) error {
		key, _ := seek(tx.Bucket(logBucket).Cursor())
		index = indexOf(key)
		return nil
	})
	return index, err
}

// GetLog reads an entry. It reads all pieces in one transaction, because a new leader may be replacing the entry. For
// a missing entry it returns raft.ErrLogNotFound itself, from which Raft learns that a follower needs a snapshot.
func (s Store) GetLog(index uint64, l *raft.Log) error {
	return s.transact(false, func(tx *bbolt.Tx) error {
		bucket, decoder := tx.Bucket(logBucket), codec.NewDecoderBytes(nil, &msgpackHandle)
		read := func(piece int, into *raft.Log) error {
			value := bucket.Get(pieceKey(index, piece))
			if value == nil {
				return raft.ErrLogNotFound
			}
			decoder.ResetBytes(value)
			return decoder.Decode(into)
		}
		*l = raft.Log{} // Decoding would overwrite the previous entry's data in place.
		if err := read(0, l); err != nil {
			return err
		}
		l.Index = index
		var piece raft.Log
		for n := 1; len(l.Data) == n*PieceBytes; n++ {
			if err := read(n, &piece); err != nil {
				return err
			}
			if piece.Term != l.Term {
				return raft.ErrLogNotFound
			}
			l.Data = append(l.Data, piece.Data...)
		}
		return nil
	})
}

// StoreLog appends an entry.
func (s Store) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// StoreLogs appends entries: all of them, or none.
func (s Store) StoreLogs(logs []*raft.Log) error {
	const maxPieceOverhead = 128 // the field names and the other fields
	size := 0
	for _, l := range logs {
		if len(l.Data) > MaxEntry {
			return fmt.Errorf("entry %d has %d bytes, the limit is %d", l.Index, len(l.Data), MaxEntry)
		}
		size += len(l.Data) + len(l.Extensions) + (len(l.Data)/PieceBytes+1)*maxPieceOverhead
	}
	// bbolt refers to the values until the transaction has ended.
	values := encodeBuffers.Get()
	defer func() { encodeBuffers.Put(values, values.Cap()) }()
	values.Reset()
	values.Grow(size)
	encoder := codec.NewEncoder(values, &msgpackHandle)
	return s.transact(true, func(tx *bbolt.Tx) error {
		bucket := tx.Bucket(logBucket)
		bucket.FillPercent = 1 // Keys only ever grow, so no page needs room for insertions.
		var piece raft.Log
		for _, l := range logs {
			piece = *l // The first piece has all fields of the entry, the others only its term.
			for n := range len(l.Data)/PieceBytes + 1 {
				piece.Index = l.Index<<indexBits | uint64(n)
				piece.Data = l.Data[n*PieceBytes : min((n+1)*PieceBytes, len(l.Data))]
				start := values.Len()
				if err := encoder.Encode(&piece); err != nil {
					return err
				}
				if err := bucket.Put(pieceKey(l.Index, n), values.Bytes()[start:]); err != nil {
					return err
				}
				piece = raft.Log{Term: l.Term}
			}
		}
		return nil
	})
}

// DeleteRange deletes the entries from lo to hi.
func (s Store) DeleteRange(lo, hi uint64) error {
	return s.transact(true, func(tx *bbolt.Tx) error {
		cursor := tx.Bucket(logBucket).Cursor()
		// Next may skip a key after a deletion, so the loop seeks.
		for key, _ := cursor.Seek(pieceKey(lo, 0)); key != nil && indexOf(key) <= hi; key, _ = cursor.Seek(key) {
			if err := cursor.Delete(); err != nil {
				return err
			}
		}
		return nil
	})
}

// Set stores a value of the stable store, such as the vote.
func (s Store) Set(key, value []byte) error {
	return s.transact(true, func(tx *bbolt.Tx) error { return tx.Bucket(stableBucket).Put(key, value) })
}

// Get returns a value of the stable store, or ErrKeyNotFound.
func (s Store) Get(key []byte) (value []byte, err error) {
	err = s.transact(false, func(tx *bbolt.Tx) error {
		if value = bytes.Clone(tx.Bucket(stableBucket).Get(key)); value == nil {
			return ErrKeyNotFound
		}
		return nil
	})
	return value, err
}

// SetUint64 is Set for a number.
func (s Store) SetUint64(key []byte, value uint64) error {
	return s.Set(key, binary.BigEndian.AppendUint64(nil, value))
}

// GetUint64 is Get for a number.
func (s Store) GetUint64(key []byte) (uint64, error) {
	value, err := s.Get(key)
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(value), nil
}
