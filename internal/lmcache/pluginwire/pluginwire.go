// Package pluginwire defines what the engine plugin, kvctrl-lmcache, adds to LMCache's worker protocol.
package pluginwire

import (
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// The protocol versions that an engine announces in its registration and heartbeats. Each includes the earlier ones.
const (
	ReleasesPins    = 2 // only shown in the API
	SeparatesScopes = 3 // keys depend on the request's scope
	OldestSupported = 6 // version 0.15; an engine with an older plugin gets only the commands of an unmodified one
	Fences          = 7 // the engine checks an lmcache.Fence, and a move or a compression spares other prompts' pins
	Reports         = 8 // heartbeats have the engine's report, and the handshake of P2P executes nothing
	KeepsLongerPins = 9 // a pin does not shorten its prompt's earlier one

	// Current is the version that the plugin of this release announces.
	Current = KeepsLongerPins
)

// IsOutdated reports whether a protocol version is known, and lacks a repair of wrong answers. 0 is unknown.
// supported.Plugin is the first version of the plugin that is not.
func IsOutdated(protocol int64) bool { return protocol > 0 && protocol < Reports }

// OutdatedAdvice tells an operator what to do about an outdated plugin, and why.
const OutdatedAdvice = "upgrade kvctrl-lmcache in vLLM's environment on every node of the engine, and restart it. " +
	"With a plugin older than " + supported.Plugin + ", cache hits can give wrong answers, and anyone who reaches " +
	"the engine's P2P port can run code in it"

// Pin is the location field of a PinWorkerMsg. Each option is a suffix of the location, so an engine that does not
// understand it finds no such location and pins nothing. It would ignore an additional field, and pin forever.
type Pin struct {
	Location string
	TTL      time.Duration // 0 if the pin does not expire
	Release  bool          // ends the prompt's pin instead
	// ReleaseID ends the pin whose ListedPin.Prompt it is. Only a plugin that lists the Length of a pin can do that.
	ReleaseID string
	// ReleaseAll ends all pins in the location, or in all locations if it is empty.
	ReleaseAll bool
	// Clear removes the prompt's unpinned chunks instead. A ClearWorkerMsg cannot do that, because LMCache ignores its
	// tokens and empties the whole location.
	Clear bool
}

const ttlSuffix, releaseSuffix, releaseAllSuffix, clearSuffix = ";ttl=", ";unpin", ";unpin-all", ";clear"

// String returns the field's value.
func (p Pin) String() string {
	switch {
	case p.Clear:
		return p.Location + clearSuffix
	case p.ReleaseAll:
		return p.Location + releaseAllSuffix
	case p.ReleaseID != "":
		return p.Location + releaseSuffix + "=" + p.ReleaseID
	case p.Release:
		return p.Location + releaseSuffix
	case p.TTL > 0:
		return p.Location + ttlSuffix + strconv.FormatFloat(p.TTL.Seconds(), 'f', -1, 64)
	}
	return p.Location
}

// ParsePin is the inverse of Pin.String.
func ParsePin(field string) Pin {
	if location, ok := strings.CutSuffix(field, clearSuffix); ok {
		return Pin{Location: location, Clear: true}
	}
	if location, ok := strings.CutSuffix(field, releaseAllSuffix); ok {
		return Pin{Location: location, ReleaseAll: true}
	}
	if location, id, ok := strings.Cut(field, releaseSuffix+"="); ok {
		return Pin{Location: location, ReleaseID: id}
	}
	if location, ok := strings.CutSuffix(field, releaseSuffix); ok {
		return Pin{Location: location, Release: true}
	}
	location, seconds, _ := strings.Cut(field, ttlSuffix)
	if ttl, err := time.ParseDuration(seconds + "s"); err == nil && ttl > 0 {
		return Pin{Location: location, TTL: ttl}
	}
	return Pin{Location: field}
}
