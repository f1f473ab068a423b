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
	// HeadersResponse.response, CommonResponse.header_mutation, HeaderMutation.set_headers
	for _, option := range fields(field(headers, 1, 2), 1) {
		if header := field(option, 1); string(field(header, 1)) == "x-gateway-destination-endpoint" {
			return string(field(header, 3)), p, nil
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
		var prefix [5]byte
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
		headerMap = appendField(headerMap, 1, appendField(appendField(nil, 1, []byte(pair[0])), 3, []byte(pair[1])))
	}
	return grpcMessage(number, appendField(nil, 1, headerMap))
}

// bodyMessage returns a gRPC message with an HttpBody.
func bodyMessage(number int, body []byte, isLast bool) []byte {
	content := appendField(nil, 1, body)
	if isLast {
		content = append(content, 2<<3, 1) // end_of_stream
	}
	return grpcMessage(number, content)
}

func grpcMessage(number int, content []byte) []byte {
	message := appendField(make([]byte, 5, len(content)+16), number, content)
	binary.BigEndian.PutUint32(message[1:], uint32(len(message)-5))
	return message
}

// Wire types of Protocol Buffers.
const (
	wireVarint = 0
	wireBytes  = 2
)

func appendField(b []byte, number int, content []byte) []byte {
	return append(binary.AppendUvarint(append(b, byte(number<<3|wireBytes)), uint64(len(content))), content...)
}

// fields returns the occurrences of a length-delimited field. It stops at anything but those and varints.
func fields(message []byte, number int) (found [][]byte) {
	for {
		tag, n := binary.Uvarint(message)
		value, m := binary.Uvarint(message[max(n, 0):])
		if n <= 0 || m <= 0 {
			return found
		}
		message = message[n+m:]
		switch {
		case tag&7 == wireVarint:
		case tag&7 != wireBytes || value > uint64(len(message)):
			return found
		default:
			if int(tag>>3) == number {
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
