package executor

import (
	"context"
	"testing"
	"testing/synctest"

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
