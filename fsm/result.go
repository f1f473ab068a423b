package fsm

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// BatchResult is the result of applying a worker batch. A duplicate was applied before,
// under the same session and number: it changes nothing, and its results were returned
// the first time.
type BatchResult struct {
	Duplicate bool
	Records   []RecordResult // by the record numbers that Batch returned; nil for a duplicate
}

// RecordResult is the registry's answer to one record; the record's kind says
// which field holds it.
type RecordResult struct {
	Register     registry.RegisterResult
	Ops          registry.OpsResult
	SyncStart    registry.SyncStartResult
	Sync         registry.SyncResult // of a SyncBatch or SyncEnd
	Deregistered bool                // the worker was known
}

// The rest of this file encodes results for the replica that forwarded an entry to the
// leader. fsm/FORMATS.md, "Results", is the normative text.

// ResultVersion is the version of the results that this build writes and reads.
const ResultVersion = 1

const (
	// MaxResult bounds an encoded result: maxTexts texts, and four bytes for each
	// record of the largest entry.
	MaxResult = 1 << 20

	// maxTexts bounds the different texts of one result: a batch of refused records
	// must not be answered with many times its size.
	maxTexts = 256
	// moreTexts stands for the texts beyond maxTexts.
	moreTexts = "refused; this batch has too many different reasons to list them all"

	resultBatch   = 1
	resultError   = 2 // any error: its words
	resultRefused = 3 // a RefusedError
	resultPlane   = 4 // a PlaneResult
)

// RemoteError is an error that another replica returned: its text, and the RefusedError
// in it, if there was one (errors.As finds it).
type RemoteError struct {
	Words   string
	refused error
}

func (e *RemoteError) Error() string { return e.Words }
func (e *RemoteError) Unwrap() error { return e.refused }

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
		var refused *RefusedError
		if !errors.As(r, &refused) {
			return codec.AppendText(append(dst, resultError), r.Error()), nil
		}
		f := codec.Fields{Out: append(dst, resultRefused)}
		refused.fields(&f)
		return codec.AppendText(f.Out, r.Error()), nil
	}
	return dst[:len(dst)-1], fmt.Errorf("bug: a result of type %T has no encoding", result)
}

// DecodeResult reads a result: a BatchResult, a PlaneResult or a *RemoteError. It shares no memory
// with its bytes.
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
	case resultRefused:
		refused := &RefusedError{}
		refused.fields(&codec.Fields{In: &c})
		result = &RemoteError{Words: c.Text("error"), refused: refused}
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

func (e *RefusedError) fields(f *codec.Fields) {
	f.Byte((*uint8)(&e.Type))
	f.Byte(&e.Version)
	f.Flags(&e.Unknown)
	f.Uint(&e.Index)
	f.Text("reason", &e.Reason)
	f.Text("advice", &e.advice)
}

// appendBatchResult writes the records' texts before them, each once.
func appendBatchResult(dst []byte, r BatchResult) []byte {
	var texts codec.Table[string]
	records := codec.Fields{Out: codec.AppendUint(make([]byte, 0, len(r.Records)+8), uint64(len(r.Records)))}
	for i := range r.Records { // not codec.List, which gives way to others: a replica waits for this
		r.Records[i].fields(&records, &texts)
	}
	if len(texts.All) >= maxTexts {
		texts.All = append(texts.All[:maxTexts-1], moreTexts)
	}
	f := codec.Fields{Out: dst}
	f.Flags(&r.Duplicate)
	codec.List(&f, "texts", 2, &texts.All, func(s *string) { f.Text("text", s) })
	return append(f.Out, records.Out...)
}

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

// fields begin with a number that has a bit for each part that is not zero, the frequent ones in its first byte. The
// texts and numbers among them follow.
func (r *RecordResult) fields(f *codec.Fields, texts *codec.Table[string]) {
	var bits uint64
	if f.In != nil {
		if bits = f.In.Uint(); bits == 0 { // nearly all are empty
			return
		}
	} else if *r == (RecordResult{}) {
		f.Out = append(f.Out, 0)
		return
	}
	opsRefused, registerRefused, startRefused := r.Ops.Refused != "", r.Register.Refused != "", r.SyncStart.Reason != ""
	late := r.Ops.Late > 0
	parts := []*bool{
		&r.Ops.Gap, &r.Ops.Unknown, &opsRefused, &r.Register.Known, &registerRefused, &r.SyncStart.Accepted,
		&startRefused, &r.Sync.Ignored, &r.Sync.Complete, &r.Deregistered, &late,
	}
	if f.In == nil {
		f.Out = codec.AppendUint(f.Out, codec.Pack(parts...))
	} else if !codec.Unpack(bits, parts...) {
		f.In.Fail("result bits %x, this build knows %d", bits, len(parts))
	}
	text := func(has bool, s *string) {
		if has && f.In != nil {
			codec.Ref(f, "text", texts, s)
		} else if has {
			at, _ := texts.Place(codec.CutText(*s))
			f.Out = codec.AppendUint(f.Out, min(at, maxTexts-1)) // the last is moreTexts
		}
	}
	text(opsRefused, &r.Ops.Refused)
	text(registerRefused, &r.Register.Refused)
	text(startRefused, &r.SyncStart.Reason)
	if late {
		f.Small("late operations", MaxEntry/keyWidth, &r.Ops.Late)
	}
}
