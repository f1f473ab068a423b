package rest

import (
	"bytes"
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
)

// ReadReservedBody reads a request body that counts toward the caller's budget instead of MaxBodies. The result belongs
// to the caller.
//
// Before it reads beyond the first headSize bytes, it calls reserve with them, which are valid during that call, and
// the body's size. If the size is not declared, it does so whenever the buffer has to grow. If reserve fails, the rest
// of the body is discarded, because many clients read no response until they have sent it all.
func (s *Server) ReadReservedBody(w http.ResponseWriter, r *http.Request, headSize int64,
	reserve func(head []byte, size int64) error) ([]byte, error) {
	if err := refuseEncoding(w, r); err != nil {
		return nil, err
	}
	if r.ContentLength > s.MaxBody {
		return nil, errBodyTooLarge(s.MaxBody)
	}
	in := http.MaxBytesReader(w, r.Body, s.MaxBody)
	limit := headSize
	body, err := appendAtMost(bufferFor(min(max(r.ContentLength, 0), limit)), in, limit+1)
	for err == nil && int64(len(body)) > limit {
		if r.ContentLength > limit {
			limit = r.ContentLength
		} else {
			limit = min(2*limit, s.MaxBody)
		}
		if err := reserve(body[:headSize], limit); err != nil {
			_, _ = io.Copy(io.Discard, in) // After an error, net/http closes the connection.
			return nil, err
		}
		larger := append(bufferFor(limit), body...)
		RecycleBody(body)
		body, err = appendAtMost(larger, in, limit+1)
	}
	if err != nil {
		return nil, explainReadError(err, s.MaxBody)
	}
	s.setReadDeadline(w, time.Time{}) // See withRawBody.
	if err := contentcoding.CheckPlain(body); err != nil {
		return nil, &UnparsableBodyError{Why: err.Error()}
	}
	return body, nil
}

// bufferFor returns an empty buffer into which appendAtMost can read one byte more than size.
func bufferFor(size int64) []byte { return recycledBody(int(size) + 1 + bytes.MinRead) }

// appendAtMost reads until the input ends or dst has the given size. It allocates only if dst comes within
// bytes.MinRead of its capacity.
func appendAtMost(dst []byte, in io.Reader, size int64) ([]byte, error) {
	buf := bytes.NewBuffer(dst)
	_, err := buf.ReadFrom(io.LimitReader(in, size-int64(len(dst))))
	return buf.Bytes(), err
}
