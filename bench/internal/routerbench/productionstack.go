package main

import (
	"bufio"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
)

//go:embed productionstack.py
var stackDriver string

// stackRouters are replicas of production-stack's routing logic. Its statistics depend on the time, so
// productionstack.py calls it with the virtual time, in place of the router's HTTP server.
type stackRouters struct {
	env *environment
	experiment
	index *modelIndex

	pods     []*pod
	links    []stackLink // by replica
	requests int
}

// stackLink is the connection to one replica. Only a request flushes its buffer.
type stackLink struct {
	out *bufio.Writer
	in  *json.Decoder
}

// stackMessage is one line of productionstack.py's input.
type stackMessage struct {
	Event   string  `json:"event"` // request, first_token or end
	ID      int     `json:"id"`
	Seconds float64 `json:"time"`

	Session int            `json:"session"`
	Tokens  int32          `json:"tokens,omitempty"`
	Cached  []cachedPrefix `json:"cached,omitempty"` // by engine
}

func (l stackLink) send(m stackMessage) error { return json.NewEncoder(l.out).Encode(m) }

func (s *stackRouters) addPod(e *engine) (*pod, error)            { return &pod{engine: e}, nil }
func (s *stackRouters) replace(context.Context, *pod, *pod) error { return errors.ErrUnsupported }
func (s *stackRouters) awaitEvents(context.Context) error         { return nil }

func (s *stackRouters) start(_ context.Context, pods []*pod) error {
	s.pods = pods
	listener, err := s.env.listen()
	if err != nil {
		return err
	}
	args := []string{"-c", stackDriver, "--connect", listener.Addr().String(), "--engines", fmt.Sprint(len(pods))}
	for range s.routers {
		if _, err := s.env.launch(s.env.python, append(args, strings.Fields(s.flags)...)...); err != nil {
			return err
		}
		conn, err := listener.Accept()
		if err != nil {
			return err
		}
		s.env.closeAtEnd(func() { conn.Close() })
		s.links = append(s.links, stackLink{bufio.NewWriter(conn), json.NewDecoder(conn)})
	}
	return nil
}

func (s *stackRouters) route(_ context.Context, replica int, c *call) (*pod, response, error) {
	s.requests++
	request := stackMessage{
		Event: "request", ID: s.requests, Seconds: c.sentAt.Seconds(), Session: c.conversation, Tokens: c.Length,
	}
	for _, p := range s.pods {
		request.Cached = append(request.Cached, s.index.lookup(p.engine, c.prompt))
	}
	link := s.links[replica]
	if err := errors.Join(link.send(request), link.out.Flush()); err != nil {
		return nil, nil, err
	}
	var chosen int
	if err := link.in.Decode(&chosen); err != nil {
		<-s.env.ctx.Done() // The process is exiting, and its log will be the cause.
		return nil, nil, err
	}
	return s.pods[chosen], stackResponse{link, request.ID, c}, nil
}

type stackResponse struct {
	link stackLink
	id   int
	call *call
}

func (r stackResponse) sendFirstToken() error {
	return r.link.send(stackMessage{Event: "first_token", ID: r.id, Seconds: r.call.firstTokenAt.Seconds()})
}

func (r stackResponse) end() error {
	return r.link.send(stackMessage{Event: "end", ID: r.id, Seconds: (r.call.firstTokenAt + decodeTime).Seconds()})
}
