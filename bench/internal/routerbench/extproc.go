package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
)

// This file is the part of Envoy that calls an endpoint picker: a client of the gRPC service
// envoy.service.ext_proc.v3.ExternalProcessor. It needs few fields, which do not justify gRPC and Envoy's API as
// dependencies.

// Fields of ProcessingRequest.
const (
	requestHeaders  = 2
	responseHeaders = 3
	requestBody     = 4
	responseBody    = 5
)

// Fields of ProcessingResponse.
const (
	requestHeadersReply = 1
	responseBodyReply   = 4
	immediateResponse   = 7
)

// Fields of the nested messages, each named after its message.
const (
	httpHeadersMap          = 1
	headerMapHeaders        = 1
	headerValueKey          = 1
	headerValueRaw          = 3
	httpBodyContent         = 1
	httpBodyEndOfStream     = 2
	headersResponseCommon   = 1
	commonResponseMutation  = 2
	headerMutationSet       = 1
	headerValueOptionHeader = 1
)

// grpcPrefixBytes is the length of the prefix of a gRPC message: a compression flag, and the length in four bytes.
const grpcPrefixBytes = 5

// processing is the gRPC stream of one HTTP request. It implements response.
type processing struct {
	requests *io.PipeWriter
	replies  io.ReadCloser
	began    bool // the response headers were sent
}

func newExtProcClient() *http.Client {
	transport := &http.Transport{Protocols: new(http.Protocols), DisableCompression: true}
	transport.Protocols.SetUnencryptedHTTP2(true)
	return &http.Client{Transport: transport}
}

// pickEndpoint sends a request to an endpoint picker, and returns the address that it chose. extraHeaders are pairs of
// a name and a value.
func pickEndpoint(
	ctx context.Context, client *http.Client, picker string, body []byte, extraHeaders ...string,
) (string, *processing, error) {
	pairs := []string{":method", "POST", ":path", "/v1/completions", "content-type", "application/json"}
	first := slices.Concat(
		headersMessage(requestHeaders, append(pairs, extraHeaders...)...), bodyMessage(requestBody, body, true))
	rest, requests := io.Pipe()
	url := "http://" + picker + "/envoy.service.ext_proc.v3.ExternalProcessor/Process"
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, rest)
	if err != nil {
		return "", nil, err
	}
	request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	go func() { _, _ = requests.Write(first) }() // The client closes the pipe if it fails.
	response, err := client.Do(request)
	if err != nil {
		return "", nil, err
	}
	p := &processing{requests: requests, replies: response.Body}
	headers, err := p.await(requestHeadersReply)
	if err != nil {
		return "", nil, errors.Join(fmt.Errorf("%w %s", err, response.Header.Get("Grpc-Message")), p.close())
	}
	mutation := field(headers, headersResponseCommon, commonResponseMutation)
	for _, option := range fields(mutation, headerMutationSet) {
		header := field(option, headerValueOptionHeader)
		if string(field(header, headerValueKey)) == "x-gateway-destination-endpoint" {
			return string(field(header, headerValueRaw)), p, nil
		}
	}
	return "", nil, errors.Join(errors.New("the endpoint picker chose no endpoint"), p.close())
}

func (p *processing) sendFirstToken() error { return p.sendBody(firstTokenChunk, false) }

func (p *processing) end() error {
	chunk := lastChunk
	if !p.began {
		chunk = firstTokenChunk + lastChunk
	}
	return errors.Join(p.sendBody(chunk, true), p.close())
}

func (p *processing) close() error { return errors.Join(p.requests.Close(), p.replies.Close()) }

func (p *processing) sendBody(chunk string, isLast bool) error {
	var messages []byte
	if !p.began {
		p.began = true
		messages = headersMessage(responseHeaders, ":status", "200", "content-type", "text/event-stream")
	}
	if _, err := p.requests.Write(append(messages, bodyMessage(responseBody, []byte(chunk), isLast)...)); err != nil {
		return err
	}
	_, err := p.await(responseBodyReply)
	return err
}

// await skips replies until one has a field, and returns that field.
func (p *processing) await(number int) ([]byte, error) {
	for {
		var prefix [grpcPrefixBytes]byte
		if _, err := io.ReadFull(p.replies, prefix[:]); err != nil {
			return nil, fmt.Errorf("reply of the endpoint picker: %w", err)
		}
		reply := make([]byte, min(binary.BigEndian.Uint32(prefix[1:]), maxMessageBytes))
		if _, err := io.ReadFull(p.replies, reply); err != nil {
			return nil, fmt.Errorf("reply of the endpoint picker: %w", err)
		}
		if rejections := fields(reply, immediateResponse); len(rejections) > 0 {
			return nil, fmt.Errorf("the endpoint picker rejected a request: %q", rejections[0])
		}
		if found := fields(reply, number); len(found) > 0 {
			return found[0], nil
		}
	}
}

// headersMessage returns a gRPC message with HttpHeaders, from pairs of a name and a value.
func headersMessage(number int, pairs ...string) []byte {
	var headerMap []byte
	for pair := range slices.Chunk(pairs, 2) {
		header := appendField(nil, headerValueKey, []byte(pair[0]))
		header = appendField(header, headerValueRaw, []byte(pair[1]))
		headerMap = appendField(headerMap, headerMapHeaders, header)
	}
	return grpcMessage(number, appendField(nil, httpHeadersMap, headerMap))
}

// bodyMessage returns a gRPC message with an HttpBody.
func bodyMessage(number int, body []byte, isLast bool) []byte {
	content := appendField(nil, httpBodyContent, body)
	if isLast {
		content = append(content, httpBodyEndOfStream<<wireTypeBits|wireVarint, 1)
	}
	return grpcMessage(number, content)
}

func grpcMessage(number int, content []byte) []byte {
	message := appendField(make([]byte, grpcPrefixBytes, len(content)+16), number, content)
	binary.BigEndian.PutUint32(message[1:], uint32(len(message)-grpcPrefixBytes))
	return message
}

// A field of Protocol Buffers begins with a tag, which has the wire type in its low bits and the number above them.
const (
	wireTypeBits = 3
	wireTypeMask = 1<<wireTypeBits - 1

	wireVarint = 0
	wireBytes  = 2
)

// appendField appends a length-delimited field.
func appendField(b []byte, number int, content []byte) []byte {
	b = append(b, byte(number<<wireTypeBits|wireBytes))
	b = binary.AppendUvarint(b, uint64(len(content)))
	return append(b, content...)
}

// fields returns the occurrences of a length-delimited field. It skips varints, and stops at any other wire type and
// at a truncated field.
func fields(message []byte, number int) (found [][]byte) {
	for {
		tag, n := binary.Uvarint(message)
		value, m := binary.Uvarint(message[max(n, 0):])
		if n <= 0 || m <= 0 {
			return found
		}
		message = message[n+m:]
		switch wireType := tag & wireTypeMask; {
		case wireType == wireVarint:
		case wireType != wireBytes || value > uint64(len(message)):
			return found
		default: // value is the length of the content.
			if int(tag>>wireTypeBits) == number {
				found = append(found, message[:value])
			}
			message = message[value:]
		}
	}
}

// field follows a path of field numbers, and returns nil if one is missing.
func field(message []byte, path ...int) []byte {
	for _, number := range path {
		found := fields(message, number)
		if len(found) == 0 {
			return nil
		}
		message = found[0]
	}
	return message
}
