package executor

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// Detached commands hold no connection, so only the executor bounds them.
func TestHungEngine_LeavesRoomForOthers(t *testing.T) {
	for name, tt := range map[string]struct{ tokens, wantOpen int }{
		"commands": {tokens: 8, wantOpen: 896},
		"tokens":   {tokens: 1 << 20, wantOpen: 28},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
				f.startEngine("hung", noReply)
				f.startEngine("healthy", replyTokens(8))
				pin := pinOf("hung", tt.tokens)
				for range tt.wantOpen {
					f.detach(pin)
				}
				began := time.Now()
				if _, err := f.do(pin); !errors.Is(err, ErrBusy) || !strings.Contains(err.Error(), `"hung"`) {
					t.Errorf("got %v, want ErrBusy with the engine's name", err)
				}
				f.wantDone(pinOf("healthy", tt.tokens), 8)
				if took := time.Since(began); took > 0 {
					t.Errorf("the commands took %v, want no wait", took)
				}
			})
		})
	}
}

// Only the first of many moves to a hung destination holds up their source.
func TestHungDestination_ReleasesTheSource(t *testing.T) {
	const transferTimeout = 30 * time.Second // LMCache's
	for name, tt := range map[string]struct {
		greets   bool
		wantWait time.Duration
	}{
		"frozen process": {greets: false, wantWait: partnerPatience},
		"hung engine":    {greets: true, wantWait: transferTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
				var recovered atomic.Bool
				f.exec.opts.PeerAnswers = func(ctx context.Context, _, _ string) error {
					if !tt.greets && !recovered.Load() {
						<-ctx.Done()
					}
					return ctx.Err()
				}
				f.startEngine("a", func(m lmcache.Message) []byte {
					if _, isMove := m.(*lmcache.MoveWorkerMsg); isMove && !recovered.Load() {
						time.Sleep(transferTimeout)
						return lmcache.Append(nil, &lmcache.ErrorMsg{Error: "no response from the peer"})
					}
					return replyTokens(8)(m)
				})
				f.startEngine("b", func(m lmcache.Message) []byte {
					if !recovered.Load() {
						return nil
					}
					return replyTokens(8)(m)
				})
				var last Command
				for range 20 {
					last = f.detach(moveOf("a", "b", 8))
					synctest.Wait()
				}
				began := time.Now()
				f.wantDone(pinOf("a", 8), 8)
				if took := time.Since(began); took != tt.wantWait {
					t.Errorf("a pin on the source took %v, want %v", took, tt.wantWait)
				}
				f.wantFailure(last, registry.EventFailed, CauseUnreachable, `"b"`)

				synctest.Wait()
				recovered.Store(true)
				f.wantDone(moveOf("a", "b", 8), 8)
			})
		})
	}
}
