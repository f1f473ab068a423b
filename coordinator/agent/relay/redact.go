package relay

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"

	"github.com/klauspost/compress/gzip"

	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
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
			continue // Drop the elements.
		case inArray:
			inArray = false
		case matched < len(tokenIDsKey) && b == tokenIDsKey[matched]:
			matched++
		case matched == len(tokenIDsKey) && (b == ':' || b <= ' '):
			// A colon and white space separate the key from its value.
		case b == '"':
			matched = 1 // The match has failed, but this quote may begin the key.
		default:
			inArray = matched == len(tokenIDsKey) && b == '['
			matched = 0
		}
		if err := out.WriteByte(b); err != nil {
			return err
		}
	}
}

// redactDeadLetters removes the token IDs that an earlier release has left in the dead letters. Only the consumer may
// call it.
func (s *spool) redactDeadLetters(ctx context.Context) {
	letters, _ := loadEntries(s.deadLetterDir) // openSpool has reported any error.
	for _, letter := range letters {
		if ctx.Err() != nil {
			return
		}
		if _, err := s.writeDeadLetter(letter, s.deadLetterDir); err != nil {
			os.Remove(letter.path(s.deadLetterDir))
		}
	}
}

// writeDeadLetter copies an entry in dir to the dead-letter directory, without its token IDs. Of a damaged entry, it
// keeps the readable beginning. Dead letters use gzip, which operators can read on any machine.
func (s *spool) writeDeadLetter(entry spoolEntry, dir string) (path string, err error) {
	if err := os.MkdirAll(s.deadLetterDir, 0o700); err != nil {
		return "", err
	}
	to, err := os.CreateTemp(s.deadLetterDir, "*"+partialSuffix)
	if err != nil {
		return "", err
	}
	zipped, _ := gzip.NewWriterLevel(to, gzip.BestSpeed) // The level is valid.
	out := bufio.NewWriter(zipped)
	if body, err := entry.open(dir); err == nil {
		defer body.Close()
		if in, err := body.expanded(contentcoding.NewDecoder()); err == nil {
			_ = copyWithoutTokenIDs(out, bufio.NewReader(in)) // Flush repeats a write error.
		}
	}
	if err := errors.Join(out.Flush(), zipped.Close()); err != nil {
		return "", errors.Join(err, atomicfile.Discard(to))
	}
	path = spoolEntry{seq: entry.seq, isGzip: true}.path(s.deadLetterDir)
	if err := atomicfile.Commit(to, path); err != nil {
		return "", err
	}
	return path, nil
}
