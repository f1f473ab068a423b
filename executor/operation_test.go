package executor

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

type panickingDialer struct{}

func (panickingDialer) Request(context.Context, string, []byte) ([]byte, error) { panic("planted bug") }

// A panic interrupts one command, and leaves its workers available.
func TestDo_Panic(t *testing.T) {
	for name, plant := range map[string]func(*Options){
		"in the command": func(o *Options) {
			o.KeysOf = func(*registry.Registry, string, []int64) (func(int) (registry.Key, bool), bool) {
				panic("planted bug")
			}
		},
		"in a request": func(o *Options) { o.Dialer = panickingDialer{} },
		"in a probe":   func(o *Options) { o.PeerResponds = nil },
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, 4)
			healthy := f.exec.opts
			plant(&f.exec.opts)
			f.wantFailure(moveOf("a", "b", 4), registry.EventInterrupted, CauseInterrupted, "internal error")
			synctest.Wait() // The probes read the options.
			f.exec.opts = healthy
			f.wantDone(moveOf("a", "b", 4), 4)
			wantNoOpenOperations(t, f.log.Registry())
		})
	}
}

// A pause lets the running commands finish, and holds back new ones until it ends.
func TestPause(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		release := make(chan struct{})
		time.AfterFunc(time.Second, func() { close(release) })
		w := f.startEngine("a", replyAfter(release, 4))[0]
		f.detach(pinOf("a", 4))
		resume := f.exec.LeaderTasks()[0].Pause(t.Context())
		wantNoOpenOperations(t, f.log.Registry())

		held := f.start(pinOf("a", 4))
		time.Sleep(time.Second)
		w.wantRequests(t, 1)
		resume()
		wantError(t, <-held, nil)
	})
}
