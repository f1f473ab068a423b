package loadgen

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
)

// vocabulary limits the token ids: it is that of Qwen 2.5, whose ids have 5.6 digits on
// average.
const vocabulary = 152_064

// Prompt is an encoded lookup request and, after Lookups.Learn, its expected response.
type Prompt struct {
	Tokens []int64

	path, contentType string
	body              []byte
	request           []byte // the headers and the body; set by encodeRequest
	// layout is the stable part of the expected response. It excludes the event ID and the miss reason, which can
	// change.
	layout []byte
}

// NewPrompts creates prompts with the given number of tokens each, for POST /lookup. The same
// seed gives the same prompts.
func NewPrompts(seed uint64, prompts, tokens int) []*Prompt {
	return newPrompts(seed, prompts, tokens, "/lookup", `{"tokens":[`, "]}")
}

func newPrompts(seed uint64, prompts, tokens int, path, before, after string) []*Prompt {
	rng := rand.New(rand.NewPCG(seed, uint64(tokens)))
	out := make([]*Prompt, prompts)
	for i := range out {
		p := &Prompt{Tokens: make([]int64, tokens), path: path, contentType: "application/json"}
		body := []byte(before)
		for t := range p.Tokens {
			p.Tokens[t] = rng.Int64N(vocabulary)
			body = append(strconv.AppendInt(body, p.Tokens[t], 10), ',')
		}
		p.body = append(bytes.TrimSuffix(body, []byte(",")), after...)
		out[i] = p
	}
	return out
}

func (p *Prompt) encodeRequest(c Credentials) {
	p.request = fmt.Appendf(nil,
		"POST %s HTTP/1.1\r\nHost: controller\r\n%sContent-Type: %s\r\nContent-Length: %d\r\n\r\n%s", p.path,
		c.authorization(), p.contentType, len(p.body), p.body)
}

// learn verifies the first response and stores it as the expected response. The response must show that instance holds
// all tokens or, if instance is empty, that no instance holds any.
func (p *Prompt) learn(status int, response []byte, instance string) error {
	var a struct {
		Layout map[string][2]any `json:"layout_info"`
	}
	if status != http.StatusOK {
		return fmt.Errorf("lookup failed with status %d: %.200s", status, response)
	}
	if err := json.Unmarshal(response, &a); err != nil {
		return fmt.Errorf("invalid lookup response: %w", err)
	}
	if instance == "" && len(a.Layout) > 0 {
		return fmt.Errorf("a lookup found a prompt that was never stored: %.200s", response)
	}
	if found := a.Layout[instance]; instance != "" && found[1] != float64(len(p.Tokens)) {
		return fmt.Errorf("a lookup did not find all of a stored prompt of %d tokens: %.200s", len(p.Tokens), response)
	}
	at := bytes.Index(response, []byte(`"layout_info"`))
	if at < 0 {
		return fmt.Errorf("the lookup response has no layout_info: %.200s", response)
	}
	layout, _, _ := bytes.Cut(response[at:], []byte(`,"miss"`))
	p.layout = bytes.Clone(layout)
	return nil
}

// check compares a response with the expected response.
func (p *Prompt) check(status int, response []byte) error {
	if status == http.StatusOK && bytes.Contains(response, p.layout) {
		return nil
	}
	return fmt.Errorf("a lookup of %d tokens returned status %d and %.200s, but the first response was %.200s",
		len(p.Tokens), status, response, p.layout)
}
