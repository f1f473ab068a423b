package query

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
	"github.com/kvctrl/kvctrl/routers"
)

// This file speaks as Mooncake's conductor does, which vllm-router asks. Fields that mean nothing
// here are skipped: block_size, because the answer is in tokens, and tenant_id.

const typeMsgpack = "application/msgpack"

var inMsgpack = encoding{typeMsgpack, readMsgpack, appendMsgpack, failMsgpack}

// codeBadMsgpack is the conductor's status for every invalid request.
var codeBadMsgpack = rest.Define("invalid_msgpack", rest.ErrorClass{Status: http.StatusBadRequest})

func readMsgpack(body []byte, into *request) error {
	into.Question = routers.Question{Tokens: into.Tokens[:0]}
	if err := into.unpack(&msgpack.Reader{Data: body}); err != nil {
		return &rest.Problem{Code: codeBadMsgpack, Plain: true, Detail: err.Error()}
	}
	return nil
}

func (q *request) unpack(r *msgpack.Reader) error {
	whole, err := r.Next()
	if err != nil || whole.Kind != msgpack.Map {
		return errors.New("the body must be a map")
	}
	tokens := false
	for range whole.N {
		name, err := r.Next()
		if err != nil || !name.IsText() {
			return errors.New("field names must be strings")
		}
		switch string(r.Bytes(name)) {
		case "model":
			q.Model, err = textOf(r)
		case "cache_salt":
			q.Salt, err = textOf(r)
		case "lora_name":
			q.LoRA, err = textOf(r)
		case "tags":
			q.Tags, err = textsOf(r)
		case "token_ids":
			tokens, err = true, q.unpackTokens(r)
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
	case !tokens:
		return errors.New("token_ids is required")
	}
	return nil
}

// textOf reads a string, or "" for nil.
func textOf(r *msgpack.Reader) (string, error) {
	v, err := r.Next()
	if err != nil || v.Kind != msgpack.Nil && !v.IsText() || !utf8.Valid(r.Bytes(v)) {
		return "", errors.New("want a string")
	}
	return string(r.Bytes(v)), nil
}

// textsOf reads a map of strings, or nil.
func textsOf(r *msgpack.Reader) (map[string]string, error) {
	v, err := r.Next()
	if err != nil || v.Kind != msgpack.Nil && v.Kind != msgpack.Map {
		return nil, errors.New("want a map of strings")
	}
	all := map[string]string{}
	for range v.N {
		name, err := textOf(r)
		if err != nil {
			return nil, err
		}
		if all[name], err = textOf(r); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func (q *request) unpackTokens(r *msgpack.Reader) error {
	v, err := r.Next()
	q.Tokens = q.Tokens[:0]
	ok := err == nil && v.Kind == msgpack.Bin && v.N%4 == 0
	if ok {
		for b := r.Bytes(v); len(b) > 0; b = b[4:] {
			q.Tokens = append(q.Tokens, binary.LittleEndian.Uint32(b))
		}
	} else if v.Kind == msgpack.Array {
		q.Tokens, ok = r.AppendTokens(q.Tokens, v.N)
	}
	if !ok {
		return errors.New("want a bin of 32-bit integers, little endian, or an array of integers")
	}
	return nil
}

// appendMsgpack appends the answer. A pod has the name that vllm-router gives to a worker without one:
// its URL. Nothing is known of memory that several pods share, so cpu_share adds nothing to cpu_local.
func appendMsgpack(b []byte, q *request) []byte {
	pods := q.pods
	b = msgpack.AppendMap(msgpack.AppendStr(msgpack.AppendMap(b, 1), "instances"), len(pods))
	for i := range pods {
		p := &pods[i]
		name := nameOf(p)
		if p.Pod != "" {
			name = "http://" + name
		}
		b = msgpack.AppendMap(msgpack.AppendStr(b, name), 7)
		b = appendField(b, "longest_matched", p.Disk)
		ranks := q.ranksOf(p)
		b = msgpack.AppendMap(msgpack.AppendStr(b, "dp"), len(ranks))
		for j := range ranks {
			b = appendField(b, strconv.Itoa(ranks[j].rank), ranks[j].GPU)
		}
		b = msgpack.AppendMap(msgpack.AppendStr(b, "rank_matches"), len(ranks))
		for j := range ranks {
			b = msgpack.AppendMap(msgpack.AppendStr(b, strconv.Itoa(ranks[j].rank)), 4)
			b = appendTiers(b, &ranks[j].Reach)
		}
		b = appendTiers(b, p)
	}
	return b
}

func appendTiers(b []byte, p *routers.Reach) []byte {
	b = appendField(b, "device", p.GPU)
	b = appendField(b, "cpu_local", p.CPU)
	b = appendField(b, "cpu_share", p.CPU)
	return appendField(b, "disk", p.Disk)
}

// appendField writes all numbers with 32 bits, because `kvctrld bench` looks for them.
func appendField(b []byte, name string, v int) []byte {
	return binary.BigEndian.AppendUint32(append(msgpack.AppendStr(b, name), 0xce), uint32(v))
}

// failMsgpack answers with an error as the conductor does.
func failMsgpack(s *replica.Server, w http.ResponseWriter, r *http.Request, p rest.Problem) error {
	status, detail := s.PrepareErrorResponse(w, r, &p)
	b := msgpack.AppendStr(msgpack.AppendStr(msgpack.AppendMap(nil, 2), "error"), detail)
	b = msgpack.AppendStr(msgpack.AppendStr(b, "reason"), string(p.Code))
	s.Write(w, status, typeMsgpack, b)
	return nil
}
