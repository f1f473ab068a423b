package pluginwire

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
)

// maxTTLSeconds exceeds every TTL that a pin can have, and still fits in a time.Duration.
const maxTTLSeconds = 1e9

// Forever is the lmcache.PinWorkerRetMsg.LongerTTL of a pin that does not expire.
const Forever = -1

// The plugin's limits on the pins of one cache, and on a page of their listing.
const (
	MaxPins  = 10_000
	PageSize = 1000
)

// ListPins is the location field of a PinWorkerMsg that asks for a PinPage.
type ListPins struct {
	Location string
	After    string // the Prompt of the last pin on the previous page, or ""
}

const listSuffix = ";list="

// String returns the field's value.
func (l ListPins) String() string { return l.Location + listSuffix + l.After }

// ParseListPins is the inverse of ListPins.String. ok is false for any other command.
func ParseListPins(field string) (l ListPins, ok bool) {
	l.Location, l.After, ok = strings.Cut(field, listSuffix)
	return l, ok
}

// PinPage is a part of the pins of one cache, sorted by Prompt. A PinWorkerRetMsg carries it as JSON.
type PinPage struct {
	Pins []ListedPin `json:"pins"`
	More bool        `json:"more"`
}

// ListedPin is the pin of one prompt.
type ListedPin struct {
	Prompt    string `json:"prompt"` // a digest of its tokens
	CommandID string `json:"id"`     // the worker_event_id of the command that has set the pin's expiry
	Tokens    int64  `json:"tokens"` // the length of the pinned prefix
	// TTL is the number of seconds that are left on the engine's clock, or nil if the pin does not expire.
	TTL *float64 `json:"ttl"`
	// Length is that of the whole prompt. It is 0 before version 0.17 of the plugin.
	Length int64 `json:"length"`
	// Created is when the prompt was first pinned, in Unix seconds on the engine's clock. It is 0 before version 0.18.
	Created float64 `json:"created,omitempty"`
}

// ParsePinPage decodes and validates the response to a ListPins.
func ParsePinPage(text string, request ListPins) (page PinPage, err error) {
	if text == "" {
		return page, errors.New("the list of pins is missing")
	}
	if err := json.Unmarshal([]byte(text), &page); err != nil {
		return page, fmt.Errorf("list of pins: %w", err)
	}
	if n := len(page.Pins); n > PageSize || page.More && n < PageSize {
		return page, fmt.Errorf("a page has %d pins, want %d, or fewer on the last one", n, PageSize)
	}
	previous := request.After
	for _, pin := range page.Pins {
		switch {
		case pin.Prompt <= previous:
			return page, errors.New("the pins are out of order")
		case min(pin.Tokens, pin.Length) < 0 || pin.TTL != nil && (*pin.TTL < 0 || *pin.TTL > maxTTLSeconds):
			return page, errors.New("a pin's length or TTL is out of range")
		}
		previous = pin.Prompt
	}
	return page, nil
}

// PromptDigest returns the name under which the plugin keeps a prompt's pin.
func PromptDigest(tokens []int64) string {
	encoded := make([]byte, 0, 8*len(tokens))
	for _, token := range tokens {
		encoded = binary.LittleEndian.AppendUint64(encoded, uint64(token))
	}
	sum := sha256.Sum256(encoded)
	return hex.EncodeToString(sum[:16])
}
