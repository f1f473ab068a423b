package query

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// This file implements the MessagePack protocol of Mooncake's conductor, which vllm-router uses. Two request fields are
// ignored: tenant_id, and block_size, because the response is in tokens.

const (
	// contentTypeMsgpack is the media type of MessagePack requests and responses.
	contentTypeMsgpack = "application/msgpack"
	// uint32Marker is the MessagePack type byte of a 32-bit unsigned integer.
	uint32Marker = 0xce
)

// msgpackEncoding is the protocol for requests with a MessagePack content type.
var msgpackEncoding = encoding{
	contentType:    contentTypeMsgpack,
	decode:         decodeMsgpack,
	appendResponse: appendMsgpackResponse,
	handleError:    handleMsgpackError,
}

// codeInvalidMsgpack is the error code for every invalid MessagePack request. As in the conductor, its status is 400.
var codeInvalidMsgpack = rest.Define("invalid_msgpack", rest.ErrorClass{Status: http.StatusBadRequest})

// decodeMsgpack parses a MessagePack request body. For an invalid body, the error has codeInvalidMsgpack.
func decodeMsgpack(body []byte, into *request) error {
	into.Query = routers.Query{Tokens: into.Tokens[:0]}
	if err := into.decodeMsgpackFields(&msgpack.Reader{Data: body}); err != nil {
		return &rest.Problem{Code: codeInvalidMsgpack, Plain: true, Detail: err.Error()}
	}
	return nil
}

// decodeMsgpackFields reads the request's map into q.Query. It skips unknown fields, and requires model and token_ids.
func (q *request) decodeMsgpackFields(r *msgpack.Reader) error {
	header, err := r.Next()
	if err != nil || header.Kind != msgpack.Map {
		return errors.New("the body must be a map")
	}
	hasTokens := false
	for range header.N {
		name, err := r.Next()
		if err != nil || !name.IsText() {
			return errors.New("field names must be strings")
		}
		switch string(r.Bytes(name)) {
		case "model":
			q.Model, err = readString(r)
		case "cache_salt":
			q.Salt, err = readString(r)
		case "lora_name":
			q.LoRA, err = readString(r)
		case "tags":
			q.Tags, err = readStringMap(r)
		case "token_ids":
			hasTokens = true
			err = q.decodeMsgpackTokens(r)
		default:
			err = r.Skip()
		}
		if err != nil {
			return fmt.Errorf("%.100q: %w", r.Bytes(name), err)
		}
	}
	switch {
	case q.Model == "":
		return errors.New("model is required")
	case !hasTokens:
		return errors.New("token_ids is required")
	}
	return nil
}

// readString reads the next value, which must be a UTF-8 string or nil. It returns "" for nil.
func readString(r *msgpack.Reader) (string, error) {
	v, err := r.Next()
	if err != nil || v.Kind != msgpack.Nil && !v.IsText() || !utf8.Valid(r.Bytes(v)) {
		return "", errors.New("want a string")
	}
	return string(r.Bytes(v)), nil
}

// readStringMap reads the next value, which must be a map of strings or nil. It returns an empty map for nil.
func readStringMap(r *msgpack.Reader) (map[string]string, error) {
	v, err := r.Next()
	if err != nil || v.Kind != msgpack.Nil && v.Kind != msgpack.Map {
		return nil, errors.New("want a map of strings")
	}
	values := map[string]string{}
	for range v.N {
		name, err := readString(r)
		if err != nil {
			return nil, err
		}
		values[name], err = readString(r)
		if err != nil {
			return nil, err
		}
	}
	return values, nil
}

var errNotTokens = errors.New("want a bin of 32-bit integers, little endian, or an array of integers")

// decodeMsgpackTokens reads the value of token_ids into q.Tokens. The value is either binary data with little-endian
// 32-bit integers, or an array of integers.
func (q *request) decodeMsgpackTokens(r *msgpack.Reader) error {
	v, err := r.Next()
	count := v.N
	switch {
	case err != nil:
		return errNotTokens
	case v.Kind == msgpack.Bin && v.N%4 == 0:
		count /= 4
	case v.Kind != msgpack.Array:
		return errNotTokens
	}
	if count > prompt.MaxTokens {
		return errors.New(prompt.LimitMessage("token_ids", prompt.MaxTokens, int(count)))
	}
	q.Tokens = slices.Grow(q.Tokens[:0], min(int(count), len(r.Data)))

	if v.Kind == msgpack.Bin {
		tokens := q.Tokens[:count]
		packed := r.Bytes(v)
		for i := range tokens {
			tokens[i] = binary.LittleEndian.Uint32(packed[4*i : 4*i+4])
		}
		q.Tokens = tokens
		return nil
	}
	var ok bool
	if q.Tokens, ok = r.AppendTokens(q.Tokens, count); !ok {
		return errNotTokens
	}
	return nil
}

// appendMsgpackResponse appends the MessagePack response for q.results. Pods are keyed by URL, which is vllm-router's
// default name for a worker.
func appendMsgpackResponse(b []byte, q *request) []byte {
	pods := q.results
	b = msgpack.AppendMap(b, 1)
	b = appendMapField(b, "instances", len(pods))
	for i := range pods {
		p := &pods[i]
		name := holderName(p)
		if p.Pod != "" {
			name = "http://" + name
		}
		b = appendMapField(b, name, 7)
		b = appendUintField(b, "longest_matched", p.Disk)
		ranks := q.ranksOf(p)
		b = appendMapField(b, "dp", len(ranks))
		for j := range ranks {
			b = appendUintField(b, strconv.Itoa(ranks[j].rank), ranks[j].GPU)
		}
		b = appendMapField(b, "rank_matches", len(ranks))
		for j := range ranks {
			b = appendMapField(b, strconv.Itoa(ranks[j].rank), 4)
			b = appendTiers(b, &ranks[j].PrefixMatch)
		}
		b = appendTiers(b, p)
	}
	return b
}

// appendMapField appends a map key, and the header of a nested map with numFields fields as its value.
func appendMapField(b []byte, name string, numFields int) []byte {
	return msgpack.AppendMap(msgpack.AppendStr(b, name), numFields)
}

// appendTiers appends four map fields with the prefix length of each of the conductor's tiers. kvctrl does not track
// memory that several pods share, so cpu_share equals cpu_local.
func appendTiers(b []byte, p *routers.PrefixMatch) []byte {
	b = appendUintField(b, "device", p.GPU)
	b = appendUintField(b, "cpu_local", p.CPU)
	b = appendUintField(b, "cpu_share", p.CPU)
	return appendUintField(b, "disk", p.Disk)
}

// appendUintField appends a map key and an integer value. The value always takes 32 bits, because `kvctrld bench`
// searches responses for that byte pattern.
func appendUintField(b []byte, name string, v int) []byte {
	return binary.BigEndian.AppendUint32(append(msgpack.AppendStr(b, name), uint32Marker), uint32(v))
}

// handleMsgpackError writes a problem in the conductor's error format, a map with the fields error and reason. It
// returns nil, because the response is then complete.
func handleMsgpackError(s *replica.Server, w http.ResponseWriter, r *http.Request, p rest.Problem) error {
	status, detail := s.PrepareErrorResponse(w, r, &p)
	b := msgpack.AppendMap(nil, 2)
	b = msgpack.AppendStr(msgpack.AppendStr(b, "error"), detail)
	b = msgpack.AppendStr(msgpack.AppendStr(b, "reason"), string(p.Code))
	s.Write(w, status, contentTypeMsgpack, b)
	return nil
}
