package pluginwire

import (
	"testing"
	"time"
)

// The plugin parses these texts, so they must not change.
func TestPin(t *testing.T) {
	for field, pin := range map[string]Pin{
		"LocalCPUBackend":               {Location: "LocalCPUBackend"},
		"LocalCPUBackend;ttl=90.5":      {Location: "LocalCPUBackend", TTL: 90500 * time.Millisecond},
		"LocalCPUBackend;ttl=0.001":     {Location: "LocalCPUBackend", TTL: time.Millisecond},
		"LocalCPUBackend;ttl=316224000": {Location: "LocalCPUBackend", TTL: 316224000 * time.Second},
		"LocalDiskBackend;unpin":        {Location: "LocalDiskBackend", Release: true},
		"LocalDiskBackend;clear":        {Location: "LocalDiskBackend", Clear: true},
		";unpin-all":                    {ReleaseAll: true},
		"LocalCPUBackend;ttl=soon":      {Location: "LocalCPUBackend;ttl=soon"},
	} {
		if got := pin.String(); got != field {
			t.Errorf("%#v is encoded as %q, want %q", pin, got, field)
		}
		if got := ParsePin(field); got != pin {
			t.Errorf("ParsePin(%q) = %#v, want %#v", field, got, pin)
		}
	}
}
