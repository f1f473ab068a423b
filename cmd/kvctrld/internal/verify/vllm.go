package verify

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// This file sends single requests to a vLLM server, and explains their errors.

const (
	dialTimeout      = 10 * time.Second
	maxResponseBytes = 16 << 20 // /metrics has about 100 KB for each data-parallel rank
)

const (
	modelsPath      = "/v1/models"
	completionsPath = "/v1/completions"
)

// server is the API of one vLLM server.
type server struct {
	http   *http.Client
	url    string
	apiKey string
	rank   *int // the data-parallel rank that gets the requests, if there are several
}

func newHTTPClient(timeout time.Duration) *http.Client {
	return &http.Client{Timeout: timeout, Transport: &http.Transport{
		Proxy:       http.ProxyFromEnvironment,
		DialContext: (&net.Dialer{Timeout: dialTimeout}).DialContext,
		// With one connection, a TCP load balancer would look like a single engine.
		DisableKeepAlives: true,
	}}
}

// statusError is a response whose status is not 200.
type statusError struct {
	status  int
	message string
}

func (e *statusError) Error() string { return fmt.Sprintf("%s (%d)", e.message, e.status) }

// asStatusError returns the statusError that err wraps, or one with the status 0.
func asStatusError(err error) statusError {
	if e, ok := errors.AsType[*statusError](err); ok {
		return *e
	}
	return statusError{}
}

// errNotVLLM is returned for a successful response that vLLM would not have sent.
var errNotVLLM = errors.New("the response is not that of a vLLM server")

// send posts a request as JSON, or sends a GET request if it is nil, and returns the body of the response.
func (s *server) send(ctx context.Context, path string, request any) ([]byte, error) {
	method := http.MethodGet
	var body []byte
	if request != nil {
		var err error
		if body, err = json.Marshal(request); err != nil {
			return nil, err
		}
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	if s.apiKey != "" {
		req.Header.Set("Authorization", "Bearer "+s.apiKey)
	}
	if s.rank != nil {
		req.Header.Set("X-Data-Parallel-Rank", strconv.Itoa(*s.rank))
	}
	resp, err := s.http.Do(req)
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		return nil, urlErr.Err // The report has the URL already.
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	if err == nil && resp.StatusCode != http.StatusOK {
		err = &statusError{resp.StatusCode, cmp.Or(errorMessage(response), http.StatusText(resp.StatusCode))}
	}
	return response, err
}

// call is send for a route that responds with JSON.
func (s *server) call(ctx context.Context, path string, request, response any) error {
	body, err := s.send(ctx, path, request)
	if err == nil && json.Unmarshal(body, response) != nil {
		return errNotVLLM
	}
	return err
}

// errorMessage returns the message in one of vLLM's error responses, or "" for any other body.
func errorMessage(body []byte) string {
	var response struct {
		Error   struct{ Message string }
		Message string
		Detail  string
	}
	_ = json.Unmarshal(body, &response) // Fields of other types stay empty.
	return fmt.Sprintf("%.300s", strings.TrimSpace(cmp.Or(response.Error.Message, response.Message, response.Detail)))
}

// explain returns the finding for a failed request to path.
func (s *server) explain(path string, err error) *finding {
	status := asStatusError(err).status
	opErr, _ := errors.AsType[*net.OpError](err)
	netErr, _ := errors.AsType[net.Error](err)
	switch {
	case opErr != nil && opErr.Op == "dial":
		return doubt("cannot connect: %v", err).
			advise("Check the URL, that vLLM has finished starting, and that this machine may connect to its port.")
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return doubt("cannot connect: %v", err).
			advise("Use the host name in the server's certificate, and set SSL_CERT_FILE to the file of its CA.")
	case netErr != nil && netErr.Timeout():
		return doubt("no response to %s within %s", path, s.http.Timeout).
			advise("If the engine is busy, raise --timeout. Otherwise, check whether it hangs, sleeps or is paused.")
	case (status == http.StatusUnauthorized || status == http.StatusForbidden) && s.apiKey == "":
		return doubt("the server requires an API key").advise("Set VLLM_API_KEY to the engine's --api-key.")
	case status == http.StatusUnauthorized || status == http.StatusForbidden:
		return doubt("the server rejects the API key in VLLM_API_KEY").
			advise("Set VLLM_API_KEY to the engine's --api-key.")
	case status == http.StatusTooManyRequests || status == http.StatusServiceUnavailable:
		return doubt("%s was turned away: %v", path, err).
			advise("Try again when the engine is ready and less busy.")
	case status == http.StatusNotFound || errors.Is(err, errNotVLLM):
		return doubt("%s failed: %v", path, err).
			advise("Pass the base URL of a vLLM server that generates text, such as http://10.0.0.5:8000.")
	case path != modelsPath: // The server has responded to that one.
		return doubt("%s failed: %v", path, err).advise("See the engine's log for the cause.")
	}
	return doubt("%s failed: %v", path, err).advise("Check the URL's scheme and port, and see the engine's log.")
}

// model describes the base model of a server.
type model struct {
	Name      string `json:"id"`
	Path      string `json:"root"`   // what vLLM has loaded, which is the name in LMCache's keys
	Parent    string `json:"parent"` // set only for a LoRA adapter
	MaxTokens int    `json:"max_model_len"`
}

func (s *server) baseModel(ctx context.Context) (model, *finding) {
	var response struct{ Data []model }
	err := s.call(ctx, modelsPath, nil, &response)
	for _, m := range response.Data {
		if err == nil && m.Name != "" && m.Parent == "" {
			return m, nil
		}
	}
	return model{}, s.explain(modelsPath, cmp.Or(err, errNotVLLM))
}

// startOfPrompt returns the token with which the model's prompts begin, if it has one. Some models behave erratically
// without it. A server that cannot tokenize can still be checked.
func (s *server) startOfPrompt(ctx context.Context, m model) []int64 {
	var response struct{ Tokens []int64 }
	if s.call(ctx, "/tokenize", map[string]any{"model": m.Name, "prompt": ""}, &response) != nil {
		return nil
	}
	return response.Tokens[:min(len(response.Tokens), 1)]
}
