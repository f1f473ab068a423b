package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// The parts of a streamed response.
const (
	firstTokenChunk = `data: {"id": "1", "object": "text_completion", "choices": [{"index": 0, "text": "a"}]}` + "\n\n"
	lastChunk       = "data: [DONE]\n\n"
)

// eventPollInterval is how often vllm-router looks for KV events: every 10 ms, plus the rounding of its timers.
const eventPollInterval = 13 * time.Millisecond

// launcher does what the command vllm-router does, without importing the web framework of its debugging mode, which
// would take a large part of a run's CPU time.
const launcher = `
import argparse
from vllm_router.router import Router
from vllm_router.router_args import RouterArgs
parser = argparse.ArgumentParser()
RouterArgs.add_cli_args(parser)
Router.from_args(RouterArgs.from_cli_args(parser.parse_args())).start()
`

// vllmRouters are replicas of vllm-router. They proxy each request to the HTTP port of a pod.
type vllmRouters struct {
	env *environment
	experiment

	urls      []string
	processes []*process
	arrivals  chan *proxiedResponse
}

func (v *vllmRouters) addPod(e *engine) (p *pod, err error) {
	if v.arrivals == nil {
		v.arrivals = make(chan *proxiedResponse, 1)
	}
	p = &pod{engine: e}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /health", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /v1/models", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"object": "list", "data": [{"id": %q, "object": "model"}]}`, model)
	})
	mux.HandleFunc("POST /v1/completions", func(w http.ResponseWriter, r *http.Request) { v.complete(p, w, r) })
	if p.address, err = v.env.serve(mux); err != nil {
		return nil, err
	}
	if v.events != noEvents {
		p.events, err = listenOutlet(v.env)
	}
	return p, err
}

// complete hands a request's response to the simulation, and keeps it open until the simulation ends it.
func (v *vllmRouters) complete(p *pod, w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body) // If the router is gone, the client reports it.
	w.Header().Set("Content-Type", "text/event-stream")
	response := &proxiedResponse{pod: p, parts: make(chan string, 2)}
	v.arrivals <- response
	for {
		select {
		case part := <-response.parts:
			_, _ = io.WriteString(w, part)
			if strings.HasSuffix(part, lastChunk) {
				return
			}
			_ = http.NewResponseController(w).Flush()
		case <-r.Context().Done():
			return
		}
	}
}

func (v *vllmRouters) start(ctx context.Context, pods []*pod) error {
	flags := slices.Concat(strings.Fields(v.flags), []string{
		"--host", "127.0.0.1", "--prometheus-host", "127.0.0.1", "--log-level", "error", "--disable-retries",
		"--worker-startup-check-interval", "1", "--worker-urls",
	})
	for _, p := range pods {
		flags = append(flags, "http://"+p.address)
	}
	if v.events != noEvents {
		flags = append(flags, "--kv-event-model", model, "--kv-event-block-size", strconv.Itoa(chunkSize))
		for _, p := range pods {
			flags = append(flags, "--kv-event-source", "http://"+p.address+"=tcp://"+p.events.address)
		}
	}
	for range v.routers {
		ports, err := freePorts(2)
		if err != nil {
			return err
		}
		own := []string{"-c", launcher, "--port", ports[0], "--prometheus-port", ports[1]}
		p, err := v.env.launch(v.env.python, append(own, flags...)...)
		if err != nil {
			return err
		}
		v.processes = append(v.processes, p)
		v.urls = append(v.urls, "http://127.0.0.1:"+ports[0])
	}
	for _, url := range v.urls {
		if err := retry(ctx, func() error { return v.env.call(ctx, http.MethodGet, url+"/health", nil) }); err != nil {
			return err
		}
	}
	for _, p := range pods {
		if p.events != nil {
			if err := p.events.awaitSubscribers(ctx, v.routers); err != nil {
				return err
			}
		}
	}
	return nil
}

// replace does what the router's service discovery would. The new pod gets no event source.
func (v *vllmRouters) replace(ctx context.Context, old, fresh *pod) error {
	for _, url := range v.urls {
		err := errors.Join(v.env.call(ctx, http.MethodPost, url+"/add_worker?url=http://"+fresh.address, nil),
			v.env.call(ctx, http.MethodPost, url+"/remove_worker?url=http://"+old.address, nil))
		if err != nil {
			return err
		}
	}
	return nil
}

// awaitEvents waits for the next poll of every replica. A replica that sleeps until then looks idle to route, and a
// fast machine would send it many requests, and so many seconds of virtual time, before it has seen the events.
func (v *vllmRouters) awaitEvents(ctx context.Context) error {
	for _, p := range v.processes {
		if err := p.settle(ctx); err != nil {
			return err
		}
	}
	backoff.Sleep(ctx, eventPollInterval)
	return context.Cause(ctx)
}

func (v *vllmRouters) route(ctx context.Context, replica int, c *call) (*pod, response, error) {
	body := bytes.NewReader(completionRequest(appendTokenIDs(nil, c.tokens)))
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, v.urls[replica]+"/v1/completions", body)
	if err != nil {
		return nil, nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("X-Session-Id", strconv.Itoa(c.conversation)) // Only the policies with affinity use it.
	if err := v.processes[replica].settle(ctx); err != nil {
		return nil, nil, err
	}
	relayed := make(chan relayedBody, 1)
	v.env.goroutines.Go(func() { relayed <- v.send(request) })
	select {
	case response := <-v.arrivals:
		response.relayed = relayed
		return response.pod, response, nil
	case r := <-relayed:
		return nil, nil, errors.Join(errors.New("the router sent a request to no engine"), r.err)
	}
}

// relayedBody is a response as the router's client gets it.
type relayedBody struct {
	io.ReadCloser
	err error
}

func (v *vllmRouters) send(request *http.Request) relayedBody {
	response, err := v.env.client.Do(request)
	if err != nil {
		return relayedBody{err: err}
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(response.Body, 1000))
		return relayedBody{err: fmt.Errorf("%s: %s", response.Status, text)}
	}
	return relayedBody{ReadCloser: response.Body}
}

// proxiedResponse has both ends of a response that passes through vllm-router.
type proxiedResponse struct {
	pod     *pod
	parts   chan string // to the pod's handler
	relayed chan relayedBody
	body    *relayedBody // nil until the first token was sent
}

func (r *proxiedResponse) begin(part string) error {
	r.parts <- part
	body := <-r.relayed
	r.body = &body
	return body.err
}

func (r *proxiedResponse) sendFirstToken() error {
	if err := r.begin(firstTokenChunk); err != nil {
		return err
	}
	_, err := io.ReadFull(r.body, make([]byte, 1))
	return err
}

func (r *proxiedResponse) end() error {
	if r.body != nil {
		r.parts <- lastChunk
	} else if err := r.begin(firstTokenChunk + lastChunk); err != nil {
		return err
	}
	_, err := io.Copy(io.Discard, r.body)
	return errors.Join(err, r.body.Close())
}

// completionRequest returns the body of a request, for a prompt in JSON.
func completionRequest(prompt []byte) []byte {
	return slices.Concat([]byte(`{"model":"`+model+`","stream":true,"prompt":`), prompt, []byte("}"))
}

func appendTokenIDs(b []byte, tokens []int64) []byte {
	b = append(b, '[')
	for _, token := range tokens {
		b = append(strconv.AppendInt(b, token, 10), ',')
	}
	return append(b[:len(b)-1], ']')
}
