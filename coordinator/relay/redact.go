package relay

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"

	"github.com/klauspost/compress/gzip"
)

// Dead letters stay until newer ones displace them, and a purge cannot reach them. They are therefore stored without
// their token IDs. The body may not be valid JSON, so it is filtered as text.

// tokenIDsKey precedes the token IDs of a cache event.
const tokenIDsKey = `"token_ids"`

// copyWithoutTokenIDs copies a body, but leaves out the elements of each token_ids array.
func copyWithoutTokenIDs(out io.ByteWriter, in io.ByteReader) error {
	matched := 0 // length of the prefix of tokenIDsKey that was just read
	inArray := false
	for {
		b, err := in.ReadByte()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		switch {
		case inArray && b != ']':
			continue
		case inArray:
			inArray = false
		case matched < len(tokenIDsKey) && b == tokenIDsKey[matched]:
			matched++
		case matched == len(tokenIDsKey) && (b == ':' || b <= ' '):
		case b == '"':
			matched = 1
		default:
			inArray, matched = matched == len(tokenIDsKey) && b == '[', 0
		}
		if err := out.WriteByte(b); err != nil {
			return err
		}
	}
}

// redactDeadLetters removes the token IDs that an earlier release, or a crash, has left in the dead letters. Only the
// consumer may call it.
func (s *spool) redactDeadLetters(ctx context.Context) {
	letters, _ := loadEntries(s.deadLetterDir) // openSpool has reported any error.
	for _, letter := range letters {
		if ctx.Err() != nil {
			return
		}
		_ = redact(entryPath(s.deadLetterDir, letter.seq)) // On failure, the letter is deleted.
	}
}

// redact replaces the spool entry at path with one that has no token IDs. Of a damaged entry, it keeps the readable
// beginning. If the new entry cannot be written, redact deletes the old one.
func redact(path string) (err error) {
	defer func() {
		if err != nil {
			err = errors.Join(err, os.Remove(path))
		}
	}()
	from, err := os.Open(path)
	if err != nil {
		return err
	}
	defer from.Close()
	to, err := os.CreateTemp(filepath.Dir(path), "*"+partialSuffix)
	if err != nil {
		return err
	}
	c := compressors.Get().(*compressor)
	defer compressors.Put(c)
	zipped := c.fast
	zipped.Reset(to)
	out := bufio.NewWriter(zipped)
	if unzipped, err := gzip.NewReader(from); err == nil {
		_ = copyWithoutTokenIDs(out, bufio.NewReader(unzipped)) // Flush repeats a write error.
	}
	if err = errors.Join(out.Flush(), zipped.Close(), to.Sync(), to.Close()); err == nil {
		err = os.Rename(to.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(to.Name()))
	}
	return nil
}
