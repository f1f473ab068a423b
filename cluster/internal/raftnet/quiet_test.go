package raftnet

import (
	"bytes"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// TestQuietLogger tests that an unreachable peer is logged after 30 s, and then every 30 s. Other errors are logged
// every time.
func TestQuietLogger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		l := QuietLogger(hclog.New(&hclog.LoggerOptions{Output: &out, Level: hclog.Info}))
		for range 200 {
			l.Error("failed to heartbeat to", "peer", raft.ServerAddress("n2:9400"), "backoff time", "250ms",
				"error", "refused")
			l.Error("failed to appendEntries to", "peer", raft.Server{ID: "n2"}, "error", "refused")
			l.Error("failed to appendEntries to", "peer", raft.Server{ID: "n3"}, "error", "refused")
			l.Error("failed to make requestVote RPC", "target", raft.Server{ID: "n2"}, "error", "refused", "term", 3)
			l.Error("failed to make requestVote RPC", "target", raft.Server{ID: "n3"}, "error", "refused", "term", 3)
			l.Info("entering candidate state", "node", "Node at n1:9400 [Candidate]", "term", 3)
			l.Error("failed to take snapshot", "error", "no space")
			time.Sleep(400 * time.Millisecond)
		}
		for part, want := range map[string]int{
			"failed to heartbeat":     2, // after 30 s and 60 s
			"failed to appendEntries": 4, // the same, for two peers
			"peer=\"{Voter n2 }":      2,
			"requestVote":             4,
			"candidate state":         3, // also at the start
			"failed to take snapshot": 200,
		} {
			if got := strings.Count(out.String(), part); got != want {
				t.Errorf("%q: got %d lines in 80s, want %d", part, got, want)
			}
		}
	})
}

// TestQuietLogger_IgnoresPeerRestarts tests that outages of 20 s produce no warnings.
func TestQuietLogger_IgnoresPeerRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		l := QuietLogger(hclog.New(&hclog.LoggerOptions{Output: &out, Level: hclog.Warn}))
		for range 3 {
			l.Error("failed to pipeline appendEntries", "peer", raft.Server{ID: "n2"}, "error", io.EOF)
			for range 20 {
				l.Error("failed to appendEntries to", "peer", raft.Server{ID: "n2"}, "error", "refused")
				l.Warn("failed to contact", "server-id", raft.ServerID("n2"))
				time.Sleep(time.Second)
			}
			l.Warn("appendEntries rejected, sending older logs", "peer", raft.Server{ID: "n2"})
			time.Sleep(time.Minute)
		}
		if out.Len() > 0 {
			t.Errorf("got log %q, want no warnings or errors", &out)
		}
	})
}

// TestQuietLogger_IgnoresCompactedEntries tests that nothing is logged when a restarting follower needs a snapshot, as
// it does after a purge has erased the log.
func TestQuietLogger_IgnoresCompactedEntries(t *testing.T) {
	var out bytes.Buffer
	l := QuietLogger(hclog.New(&hclog.LoggerOptions{Output: &out, Level: hclog.Warn}))
	refused := &net.OpError{Op: "dial", Err: errors.New("connection refused")}
	l.Error("failed to get log", "index", 7, "error", raft.ErrLogNotFound)
	l.Error("failed to install snapshot", "peer", raft.ServerID("n2"), "id", "2-9-1", "error", refused)
	l.Error("failed to send snapshot to", "peer", raft.Server{ID: "n2"}, "error", refused)
	if out.Len() > 0 {
		t.Errorf("got log %q, want no warnings or errors", &out)
	}
	l.Error("failed to get log", "index", 7, "error", errors.New("bad checksum"))
	l.Error("failed to install snapshot", "peer", raft.ServerID("n2"), "error", errors.New("no space"))
	if strings.Count(out.String(), "[ERROR]") != 2 {
		t.Errorf("got %q, want errors for an unreadable entry and a failed transfer", &out)
	}
}

// TestQuietLogger_IgnoresClosedConnections tests that a closed connection is not logged as an error, but a malformed
// message is.
func TestQuietLogger_IgnoresClosedConnections(t *testing.T) {
	for err, logged := range map[error]bool{
		&net.OpError{Op: "read", Err: net.ErrClosed}: false, raft.ErrTransportShutdown: false,
		io.ErrUnexpectedEOF: false, errors.New("unknown rpc type 9"): true,
	} {
		var out bytes.Buffer
		QuietLogger(hclog.New(&hclog.LoggerOptions{Output: &out})).Error("failed to decode incoming command",
			"error", err)
		if (out.Len() > 0) != logged {
			t.Errorf("%v: got log %q, want logged: %t", err, &out, logged)
		}
	}
}
