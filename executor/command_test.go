package executor

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// The limit on event IDs counts characters, not bytes, and the longest ID fits in a log entry.
func TestCommand_EventIDIsCountedInCharacters(t *testing.T) {
	for _, letter := range []string{"x", "é", "界", "🜁"} {
		id := strings.Repeat(letter, MaxEventID)
		if len(id) > fsm.MaxName {
			t.Errorf("got an ID of %d bytes, want at most %d", len(id), fsm.MaxName)
		}
		c := Command{Kind: registry.CommandClear, EventID: id}
		if err := c.validate(); err != nil {
			t.Errorf("%d times %q: got %v, want nil", MaxEventID, letter, err)
		}
		c.EventID += letter
		if err := c.validate(); err == nil || !strings.Contains(err.Error(), "129 characters, want at most 128") {
			t.Errorf("129 times %q: got %v, want a length error", letter, err)
		}
	}
}

// Fingerprints are stored in the log, so they must not change between releases.
func TestCommand_FingerprintIsStable(t *testing.T) {
	tokens, keep := lmcache.TokensOf(1, 300), true
	c := Command{Kind: registry.CommandMove, Source: registry.Target{Instance: "a", Location: "cpu"},
		Dest: registry.Target{Instance: "b", Location: "disk"}, Tokens: &tokens, Copy: &keep}
	if got, want := fmt.Sprintf("%x", c.Fingerprint()), "57bc114840556b2662f716cf0e5f5d1c"; got != want {
		t.Errorf("got fingerprint %s, want %s", got, want)
	}
}
