package executor

import (
	"context"
	"os"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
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

// Each command fails, once per second or once per minute.
func TestProblems_NameTheEngineAtFault(t *testing.T) {
	const refused = "the destination stored nothing: "
	move := copyOf("plugin-a", "plugin-b", 4)
	toDeadEngine := copyOf("plugin-a", "dead", 4)
	for name, tt := range map[string]struct {
		command Command
		error   string // of the source's worker
		want    string // "" for no engine
		code    Cause
	}{
		"pin fails":           {pinOf("plugin-a", 4), "no", "plugin-a", CauseWorkerError},
		"source fails":        {move, "no", "plugin-a", CauseWorkerError},
		"source is full":      {move, "no room in the source's CPU cache to load a chunk", "plugin-a", CauseNoRoom},
		"source is dead":      {copyOf("dead", "plugin-b", 4), "", "dead", CauseUnreachable},
		"destination is full": {move, refused + "no room in its CPU cache", "plugin-b", CauseNoRoom},
		"destination fails":   {move, refused + "its CPU cache is disabled", "plugin-b", CauseWorkerError},
		"destination hangs":   {move, "Resource temporarily unavailable", "plugin-b", CauseWorkerError},
		"destination is dead": {toDeadEngine, "", "dead", CauseUnreachable},
		"models differ":       {move, refused + "it cannot use the chunks", "", CauseWorkerError},
	} {
		for _, interval := range []time.Duration{time.Second, time.Minute} {
			t.Run(name+" every "+interval.String(), func(t *testing.T) {
				inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
					f.startEngine("plugin-a", replyWith(&lmcache.ErrorMsg{Error: tt.error}))
					f.startEngine("plugin-b", replyTokens(4))
					const closedPort = "127.0.0.1:99"
					f.register("dead", 0, 99, closedPort)
					f.exec.opts.PeerResponds = func(_ context.Context, url, _ string) error {
						if url == closedPort {
							return syscall.ECONNREFUSED
						}
						return nil
					}
					for range 20 {
						time.Sleep(interval)
						f.wantFailure(tt.command, registry.EventFailed, tt.code, "")
					}
					var got []string
					for _, finding := range f.exec.Problems() {
						got = append(got, finding.Name)
					}
					if strings.Join(got, " ") != tt.want {
						t.Errorf("got problems of %q, want %q", got, tt.want)
					}

					f.log.Registry().Deregister(workerRef(tt.want, 0), registry.Micros(time.Now().UnixMicro()))
					if got := f.exec.Problems(); len(got) > 0 {
						t.Errorf("got %+v after the engine has left, want no problem", got)
					}
				})
			})
		}
	}
}

// A new cause needs a decision about whose fault it is.
func TestCauses_HaveAPartyAtFault(t *testing.T) {
	source, err := os.ReadFile("errors.go")
	if err != nil {
		t.Fatal(err)
	}
	causes := regexp.MustCompile(`Cause = "(\w+)"`).FindAllSubmatch(source, -1)
	if len(causes) == 0 {
		t.Fatal("found no cause")
	}
	for _, cause := range causes {
		if _, isListed := fault.Of(&registry.Event{Cause: string(cause[1])}); !isListed {
			t.Errorf("package fault does not list %q", cause[1])
		}
	}
}
