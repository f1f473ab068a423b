package executor

import (
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
)

// sendStream sends a command at fixed intervals for half a minute, without waiting for the outcomes. The caller must
// call wait.
func (f *fixture) sendStream(c Command, interval time.Duration) (wait func()) {
	var clients sync.WaitGroup
	for range 30 * time.Second / interval {
		clients.Go(func() { _, _ = f.do(c) })
		time.Sleep(interval)
	}
	return clients.Wait
}

func TestProblems(t *testing.T) {
	const fast, slow = 125 * time.Millisecond, time.Second // intervals; the engine takes 700 ms
	works, fails := replyTokens(4), replyWith(&lmcache.ErrorMsg{Error: "no"})
	peerIsSilent := replyWith(&lmcache.ErrorMsg{Error: "Resource temporarily unavailable"})
	for _, tt := range []struct {
		name     string
		options  Options
		command  Command
		interval time.Duration
		reply    replyFunc
		want     string // "" for no problem
	}{
		{"healthy", Options{}, pinOf("a", 4), slow, works, ""},
		{"commands expire", Options{Deadline: 4 * time.Second}, pinOf("a", 4), fast, works, "refused as busy"},
		{"share is used up", Options{MaxOpen: 20}, pinOf("a", 4), fast, works, "refused as busy"},
		{"commands fail", Options{}, pinOf("a", 4), slow, fails, "the latest with worker_error"},
		{"destination hangs", Options{}, copyOf("a", "b", 4), slow, peerIsSilent, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, tt.options, func(t *testing.T, f *fixture) {
				f.startEngine("a", func(m lmcache.Message) []byte {
					time.Sleep(700 * time.Millisecond)
					return tt.reply(m)
				})
				f.startEngine("b", works)
				wait := f.sendStream(tt.command, tt.interval)
				got := f.exec.Problems()
				if tt.want == "" && len(got) > 0 {
					t.Errorf("got %+v, want no problem", got)
				}
				if tt.want != "" && (len(got) != 1 || got[0].Name != "a" || !strings.Contains(got[0].Detail, tt.want)) {
					t.Errorf("got %+v, want one problem of a, with %q", got, tt.want)
				}
				wait()
				f.stepDown()
				if got := f.exec.Problems(); len(got) > 0 {
					t.Errorf("on a follower: got %+v, want no problem", got)
				}
			})
		})
	}
}
