package cli

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// startLeader starts a fake leader n1. followers returns the rest of its member list for each request, counting from 1.
func startLeader(t *testing.T, followers func(request int32) string) string {
	var requests atomic.Int32
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"node_id":"n1","cluster_id":"c","role":"leader","leader":{"node_id":"n1"},"problems":[],`+
			`"nodes":[{"node_id":"n1","url":"http://%s","reachable":true},%s]}`, r.Host, followers(requests.Add(1)))
	}))
	t.Cleanup(s.Close)
	return s.URL
}

func memberJSON(id, url string, reachable any) string {
	return fmt.Sprintf(`{"node_id":%q,"url":%q,"reachable":%v}`, id, url, reachable)
}

// startBreakingServer returns the address of a server that reads from each connection, calls end, and closes it.
func startBreakingServer(t *testing.T, end func(*net.TCPConn)) string {
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.AcceptTCP(); err == nil; conn, err = l.AcceptTCP() {
			_, _ = conn.Read(make([]byte, 1<<16))
			end(conn)
			conn.Close()
		}
	}()
	return l.Addr().String()
}

func setRestartNoticeTime(t *testing.T, d time.Duration) {
	previous := restartNoticeTime
	restartNoticeTime = d
	t.Cleanup(func() { restartNoticeTime = previous })
}

// checkUnusable checks whether the status command reports an unusable address.
func checkUnusable(t *testing.T, want bool, addrs string, flags ...string) {
	t.Helper()
	_, stdout, stderr := kvctrld(append([]string{"status", "--json", "--addr", addrs}, flags...)...)
	if got := strings.Contains(stdout, "address_unusable"); got != want || stdout == "" {
		t.Errorf("got %s%s, want an unusable address: %t", stdout, stderr, want)
	}
}

func TestStatus_ARestartingReplicaIsNotAnUnusableAddress(t *testing.T) {
	closes := startBreakingServer(t, func(*net.TCPConn) {})
	resets := startBreakingServer(t, func(c *net.TCPConn) { _ = c.SetLinger(0) })
	truncates := startBreakingServer(t, func(c *net.TCPConn) {
		_, _ = io.WriteString(c, "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{")
	})
	for name, addr := range map[string]string{
		"refused":          closedPortURL(t),
		"closed":           "http://" + closes,
		"reset":            "http://" + resets,
		"handshake closed": "https://" + closes,
		"handshake reset":  "https://" + resets,
		"truncated":        "http://" + truncates,
		"no cluster yet":   startCountingReplica(t, `{"node_id":"n2"}`).URL,
		"503":              startFakeReplica(t, 503, map[string]string{"/admin/status": `{"code":"starting"}`}).URL,
	} {
		t.Run(name, func(t *testing.T) {
			setRestartNoticeTime(t, time.Second)
			noticed := startLeader(t, func(int32) string { return memberJSON("n2", addr, false) })
			checkUnusable(t, false, noticed+","+addr)
			noticesLate := startLeader(t, func(request int32) string { return memberJSON("n2", addr, request == 1) })
			checkUnusable(t, false, noticesLate+","+addr)
		})
	}
}

func TestStatus_ASlowReplicaIsNotAnUnusableAddress(t *testing.T) {
	setRestartNoticeTime(t, time.Second)
	var requests atomic.Int32
	slow := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if requests.Add(1) == 1 {
			<-r.Context().Done()
		}
		_, _ = io.WriteString(w, `{"node_id":"n2","cluster_id":"c"}`)
	}))
	defer slow.Close()
	leader := startLeader(t, func(int32) string { return memberJSON("n2", slow.URL, true) })
	checkUnusable(t, false, leader+","+slow.URL, "--timeout", "2s")
}

func TestStatus_TheNextReplicaMayStopBetweenTwoProbes(t *testing.T) {
	setRestartNoticeTime(t, time.Second)
	startFollower := func(id string, downAt int32) string {
		var requests atomic.Int32
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if requests.Add(1) == downAt {
				_, _ = io.WriteString(w, `{}`) // starting
				return
			}
			fmt.Fprintf(w, `{"node_id":%q,"cluster_id":"c"}`, id)
		}))
		t.Cleanup(s.Close)
		return s.URL
	}
	n2, n3 := startFollower("n2", 1), startFollower("n3", 2)
	leader := startLeader(t, func(int32) string {
		return memberJSON("n2", n2, true) + "," + memberJSON("n3", n3, "null")
	})
	code, stdout, _ := kvctrld("status", "--strict", "--addr", leader+","+n2+","+n3)
	if want := "No problem yet: " + n3 + " is not responding"; code != exitFailed || !strings.HasPrefix(stdout, want) {
		t.Errorf("got exit code %d and %q, want %d and %q", code, stdout, exitFailed, want)
	}
}

func TestStatus_AddressesThatCannotBeMatchedToMembers(t *testing.T) {
	stopped := closedPortURL(t)

	// Without a leader, the members are unknown, so the address may belong to one.
	starting := startCountingReplica(t, statusJSON("c", "", ""))
	checkUnusable(t, false, starting.URL+","+stopped)

	// --addr uses the leader's advertised URL, but no member advertises the other address.
	leader := startLeader(t, func(int32) string { return memberJSON("n2", "http://n2.invalid:9300", false) })
	checkUnusable(t, true, leader+","+stopped)

	// --addr reaches the leader under another name, so the other address may be that of the unreachable n2.
	tunnel := startCountingReplica(t, statusJSON("c", "n1", `,"nodes":[`+
		memberJSON("n1", "http://n1.invalid:9300", true)+","+memberJSON("n2", "http://n2.invalid:9300", false)+"]"))
	checkUnusable(t, false, tunnel.URL+","+stopped)
}

func TestStatus_ReportsAMisconfiguredAddress(t *testing.T) {
	setRestartNoticeTime(t, 20*time.Millisecond)
	secure, files := startMutualTLSServer(t, "{}")
	for _, tt := range []struct {
		name, addr string
		reachable  bool
		flags      []string
	}{
		{name: "unknown CA", addr: secure},
		{name: "no client certificate", addr: secure, reachable: true, flags: []string{"--cacert", files.caFile}},
		{name: "no TLS", addr: strings.Replace(startCountingReplica(t, "{}").URL, "http:", "https:", 1)},
		{name: "another cluster", addr: startCountingReplica(t, statusJSON("other", "", "")).URL},
		{name: "another program", addr: startCountingReplica(t, "<html>").URL},
		{name: "blocked port", addr: closedPortURL(t), reachable: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			leader := startLeader(t, func(int32) string { return memberJSON("n2", tt.addr, tt.reachable) })
			checkUnusable(t, true, leader+","+tt.addr, tt.flags...)
		})
	}
}
