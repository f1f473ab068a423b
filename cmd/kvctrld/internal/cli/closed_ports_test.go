package cli

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
)

func TestClosedEnginePorts_AreNamed(t *testing.T) {
	for _, closed := range []bool{false, true} {
		url := startFakeReplica(t, 200, map[string]string{
			"/admin/status": fmt.Sprintf(`{"node_id":"n1","leader":{"node_id":"n1"},"engine_ports_closed":%t}`, closed),
			"/instances":    `{"instances":[]}`,
			"/lookup":       `{"layout_info":{},"miss":"no_workers"}`,
		}).URL
		for _, args := range [][]string{
			{"init", filepath.Join(t.TempDir(), "c"), "--replica", "n1=127.0.0.1",
				"--set", fmt.Sprint("in-process=", !closed)},
			{"status", "--addr", url},
			{"instances", "--addr", url},
			{"lookup", "--tokens", "0..255", "--addr", url},
		} {
			if _, stdout, stderr := kvctrld(args...); strings.Contains(stdout, "are closed") != closed {
				t.Errorf("%s: got %q and %q, want a mention of closed ports: %t", args[0], stdout, stderr, closed)
			}
		}
	}
}
