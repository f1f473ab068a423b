package disk

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
)

// CommittedFile holds the newest entry that the replica knew to be committed. Its text has
// a fixed length: index, term and a checksum.
const CommittedFile = "committed"

// EntryID identifies an entry. The log has the same entries up to there as the
// leader had, if it has an entry with this index and term.
type EntryID struct{ Index, Term uint64 }

// Before reports whether a log that ends with e is less up to date, in Raft's sense, than one that ends with other.
func (e EntryID) Before(other EntryID) bool {
	isEarlierInTerm := e.Term == other.Term && e.Index < other.Index
	return e.Term < other.Term || isEarlierInTerm
}

// Committed stores the ID of the newest committed entry in a data directory. Writes are not synced, because an fsync
// here would double the cost of the log's own fsync.
type Committed struct {
	file *os.File
	text []byte
}

// OpenCommitted opens the directory's record, which may be empty.
func (d *Dir) OpenCommitted() (*Committed, error) {
	f, err := os.OpenFile(d.File(CommittedFile), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, DirError(d.Path, "%w", err)
	}
	return &Committed{file: f}, nil
}

// Load returns the stored entry ID, or the zero value if there is none.
func (c *Committed) Load() (EntryID, error) { return readCommitted(c.file.Name()) }

func readCommitted(path string) (e EntryID, err error) {
	text, err := os.ReadFile(path)
	if err != nil || len(text) == 0 {
		return EntryID{}, err
	}
	_, err = fmt.Sscanf(string(text), "%d %d", &e.Index, &e.Term)
	if err != nil || !bytes.Equal(text, e.appendText(nil)) {
		return EntryID{}, fmt.Errorf("%s contains %.64q, want an index, a term and their checksum", CommittedFile, text)
	}
	return e, nil
}

func (e EntryID) appendText(b []byte) []byte {
	b = fmt.Appendf(b, "%020d %020d", e.Index, e.Term)
	return fmt.Appendf(b, " %08x\n", crc32.ChecksumIEEE(b))
}

// Save replaces the stored entry ID.
func (c *Committed) Save(e EntryID) error {
	c.text = e.appendText(c.text[:0])
	_, err := c.file.WriteAt(c.text, 0)
	if err != nil { // what was there is too old for the next start
		err = errors.Join(err, c.file.Truncate(0))
	}
	return err
}

// Sync makes the stored entry ID durable.
func (c *Committed) Sync() error { return c.file.Sync() }

// Close syncs the file and closes it.
func (c *Committed) Close() error {
	err := errors.Join(c.file.Sync(), c.file.Close())
	if errors.Is(err, fs.ErrClosed) {
		return nil
	}
	return err
}
