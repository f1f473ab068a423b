package rest

import (
	"bytes"
	"errors"
	"net/http"

	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
)

// maxTrustedSize is the most memory that a compressed body can claim with its header alone. A larger body is verified
// first, so that a damaged or oversized one costs little.
const maxTrustedSize = 32 << 20

// WithCompressibleBody is like WithBodyUpTo, but also accepts Content-Encoding: zstd. f gets such a body as it was
// sent, and passes it to WithExpandedBody.
func (s *Server) WithCompressibleBody(
	w http.ResponseWriter, r *http.Request, maxBytes int64, f func(body []byte, isCompressed bool) error,
) error {
	switch coding := contentcoding.Of(r); coding {
	case "":
		return s.WithBodyUpTo(w, r, maxBytes, func(body []byte) error { return f(body, false) })
	case contentcoding.Zstd:
		return s.withRawBody(w, r, maxBytes, func(body []byte) error { return f(body, true) })
	default:
		w.Header().Set("Accept-Encoding", contentcoding.Zstd)
		return Problemf(codeUnsupportedEncoding, "%v, or use zstd", contentcoding.Unsupported(coding))
	}
}

// WithExpandedBody expands a zstd body, and calls f with the result, to which maxBytes and MaxBodies apply.
//
// Ownership: body is valid only until f returns.
func (s *Server) WithExpandedBody(compressed []byte, maxBytes int64, f func(body []byte) error) error {
	if size := contentcoding.DeclaredSize(compressed); size >= 0 && size <= min(maxTrustedSize, maxBytes) {
		if isMismatch, err := s.withBodyOfSize(compressed, size, f); !isMismatch {
			return err
		}
	}
	size, err := s.expander.Measure(compressed, maxBytes)
	switch {
	case errors.Is(err, contentcoding.ErrTooLarge):
		return Problemf(codeTooLarge, "the body expands to more than %d bytes (--max-body)", maxBytes)
	case err != nil:
		return errBadZstd(err)
	}
	_, err = s.withBodyOfSize(compressed, size, f)
	return err
}

// withBodyOfSize calls f with the expanded body. isMismatch is true if the body is damaged, or has another size.
func (s *Server) withBodyOfSize(compressed []byte, size int64, f func([]byte) error) (isMismatch bool, err error) {
	defer s.Bodies.Add(-size)
	if total := s.Bodies.Add(size); total > s.MaxBodies {
		return false, errTooManyBodies(total, s.MaxBodies)
	}
	buf := getBodyFor(size)
	defer PutBody(buf)
	if needed := int(size) + bytes.MinRead; needed > buf.Cap() {
		capacity := bodyCapacity(needed)
		if needed > KeepBody && needed <= maxTrustedSize { // Sizes vary widely, and new memory costs more than parsing.
			capacity = min(2*needed, maxTrustedSize)
		}
		*buf = *bytes.NewBuffer(make([]byte, 0, capacity))
	}
	body := buf.AvailableBuffer()[:size]
	if err := s.expander.Expand(body, compressed); err != nil {
		return true, errBadZstd(err)
	}
	return false, f(body)
}

func errBadZstd(cause error) error {
	return Problemf(CodeBadBody, "cannot decompress the zstd body: %v", cause)
}
