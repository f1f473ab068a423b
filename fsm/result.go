package fsm

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// BatchResult is the result of applying a worker batch. A batch is a duplicate if a batch with the same session and
// number was applied before. A duplicate changes nothing and has no record results.
type BatchResult struct {
	Duplicate bool
	Records   []RecordResult // indexed by the record numbers that Batch returned; nil for a duplicate
}

// RecordResult is the result of applying one record of a worker batch. Only the field for the record's kind is set.
type RecordResult struct {
	Register     registry.RegisterResult
	Ops          registry.OpsResult
	SyncStart    registry.SyncStartResult
	Sync         registry.SyncResult // result of a SyncBatch or SyncEnd record
	Deregistered bool                // true if a Deregistration found the worker
}

// The rest of this file encodes results for the replica that forwarded an entry to the
// leader. fsm/FORMATS.md, "Results", is the normative text.

// ResultVersion is the version of the results that this build writes and reads.
const ResultVersion = 1

const (
	// MaxResult is the maximum size in bytes of an encoded result. It leaves room for maxTexts messages, plus four
	// bytes for each record of the largest entry.
	MaxResult = 1 << 20

	// maxTexts is the maximum number of distinct rejection messages in one result. Without a limit, the result of a
	// batch of rejected records could be many times larger than the batch.
	maxTexts = 256
	// overflowText replaces the messages that do not fit into maxTexts.
	overflowText = "refused; this batch has too many different reasons to list them all"

	// Result kinds, stored in the byte after the version.
	resultBatch    = 1 // a BatchResult
	resultError    = 2 // any other error, as its message
	resultRejected = 3 // a RejectedError
	resultPlane    = 4 // a PlaneResult
)

// RemoteError is an error that another replica returned. If the original error wrapped a RejectedError, errors.As
// finds that RejectedError here too.
type RemoteError struct {
	Words    string // the original error's message
	rejected error
}

// Error returns the message of the original error.
func (e *RemoteError) Error() string { return e.Words }

// Unwrap returns the RejectedError that the original error on the other replica wrapped, or nil if it wrapped none.
func (e *RemoteError) Unwrap() error { return e.rejected }

// AppendResult appends a BatchResult, a PlaneResult or an error, in the form that
// DecodeResult reads. Other results have no encoding, because only such entries are
// forwarded. Texts are cut to MaxText. It appends nothing when it returns an error.
func AppendResult(dst []byte, result any) ([]byte, error) {
	dst = append(dst, ResultVersion)
	switch r := result.(type) {
	case BatchResult:
		return appendBatchResult(append(dst, resultBatch), r), nil
	case PlaneResult:
		return append(append(dst, resultPlane), r...), nil
	case error:
		var refused *RejectedError
		if !errors.As(r, &refused) {
			return codec.AppendText(append(dst, resultError), r.Error()), nil
		}
		f := codec.Fields{Out: append(dst, resultRejected)}
		refused.fields(&f)
		return codec.AppendText(f.Out, r.Error()), nil
	}
	return dst[:len(dst)-1], fmt.Errorf("bug: a result of type %T has no encoding", result)
}

// DecodeResult decodes the output of AppendResult into a BatchResult, a PlaneResult or a *RemoteError. The result
// shares no memory with b.
func DecodeResult(b []byte) (any, error) {
	if len(b) > MaxResult {
		return nil, fmt.Errorf("result of %d bytes, limit %d", len(b), MaxResult)
	}
	c := codec.Reader{Data: b}
	if v := c.Byte(); c.Err == nil && v != ResultVersion {
		return nil, fmt.Errorf("result of version %d, this build reads version %d", v, ResultVersion)
	}
	var result any
	switch kind := c.Byte(); kind {
	case resultBatch:
		result = readBatchResult(&c)
	case resultError:
		result = &RemoteError{Words: c.Text("error")}
	case resultRejected:
		refused := &RejectedError{}
		refused.fields(&codec.Fields{In: &c})
		result = &RemoteError{Words: c.Text("error"), rejected: refused}
	case resultPlane:
		result = PlaneResult(bytes.Clone(c.Bytes(c.Left())))
	default:
		c.Fail("result kind %d, this build knows 1 to 4", kind)
	}
	c.End()
	if c.Err != nil {
		return nil, fmt.Errorf("result: %w", c.Err)
	}
	return result, nil
}

// fields encodes or decodes the error as part of a result.
func (e *RejectedError) fields(f *codec.Fields) {
	f.Byte((*uint8)(&e.Type))
	f.Byte(&e.Version)
	f.Flags(&e.Unknown)
	f.Uint(&e.Index)
	f.Text("reason", &e.Reason)
	f.Text("advice", &e.advice)
}

// appendBatchResult appends the duplicate flag, a table of the distinct rejection messages, and the record results,
// which refer to the messages by index.
func appendBatchResult(dst []byte, r BatchResult) []byte {
	var texts codec.Table[string]
	records := codec.Fields{Out: codec.AppendUint(make([]byte, 0, len(r.Records)+8), uint64(len(r.Records)))}
	// Avoid codec.List here: it yields the processor periodically, and the forwarding replica is waiting for this
	// result.
	for i := range r.Records {
		r.Records[i].fields(&records, &texts)
	}
	if len(texts.All) >= maxTexts {
		texts.All = append(texts.All[:maxTexts-1], overflowText)
	}
	f := codec.Fields{Out: dst}
	f.Flags(&r.Duplicate)
	codec.List(&f, "texts", 2, &texts.All, func(s *string) { f.Text("text", s) })
	return append(f.Out, records.Out...)
}

// readBatchResult decodes the output of appendBatchResult. Errors are recorded in c.
func readBatchResult(c *codec.Reader) (r BatchResult) {
	var texts codec.Table[string]
	f := codec.Fields{In: c}
	f.Flags(&r.Duplicate)
	codec.List(&f, "texts", 2, &texts.All, func(s *string) {
		f.Require(len(texts.All) <= maxTexts, "more than %d texts", maxTexts)
		f.Text("text", s)
		f.Require(*s != "", "text is empty")
	})
	if n := c.Count("records", 1); n > 0 || !r.Duplicate {
		r.Records = make([]RecordResult, n)
	}
	for i := range r.Records {
		r.Records[i].fields(&f, &texts)
	}
	f.Require(!r.Duplicate || len(texts.All)+len(r.Records) == 0, "a duplicate has %d texts and %d records, want none",
		len(texts.All), len(r.Records))
	return r
}

// fields encodes or decodes a record result. The encoding starts with a presence bitmap, a varint with one bit for
// each field that is not zero. The most common fields have the lowest bits, so the bitmap usually takes one byte.
// The values of the string and integer fields that are present follow. Strings are encoded as indexes into texts.
func (r *RecordResult) fields(f *codec.Fields, texts *codec.Table[string]) {
	var bitmap uint64
	if f.In != nil {
		bitmap = f.In.Uint()
		if bitmap == 0 { // nearly all record results are empty
			return
		}
	} else if *r == (RecordResult{}) {
		f.Out = append(f.Out, 0)
		return
	}
	opsRefused := r.Ops.Rejected != ""
	registerRefused := r.Register.Rejected != ""
	startRefused := r.SyncStart.Reason != ""
	late := r.Ops.Late > 0
	present := []*bool{
		&r.Ops.Gap, &r.Ops.Unknown, &opsRefused, &r.Register.Known, &registerRefused, &r.SyncStart.Accepted,
		&startRefused, &r.Sync.Ignored, &r.Sync.Complete, &r.Deregistered, &late,
	}
	if f.In == nil {
		f.Out = codec.AppendUint(f.Out, codec.Pack(present...))
	} else if !codec.Unpack(bitmap, present...) {
		f.In.Fail("result bits %x, this build knows %d", bitmap, len(present))
	}
	codeText := func(isPresent bool, s *string) {
		if isPresent && f.In != nil {
			codec.Ref(f, "text", texts, s)
		} else if isPresent {
			index, _ := texts.Place(codec.CutText(*s))
			f.Out = codec.AppendUint(f.Out, min(index, maxTexts-1)) // the last index is overflowText
		}
	}
	codeText(opsRefused, &r.Ops.Rejected)
	codeText(registerRefused, &r.Register.Rejected)
	codeText(startRefused, &r.SyncStart.Reason)
	if late {
		f.Small("late operations", MaxEntry/keyWidth, &r.Ops.Late)
	}
}
