package executor

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
	"github.com/kvctrl/kvctrl/registry"
)

// pinLister is a Dialer for the two ranks of engine "a". If it returns nil, the rank does not respond.
type pinLister func(rank int, request pluginwire.ListPins) lmcache.Message

func (l pinLister) Request(ctx context.Context, addr string, request []byte) ([]byte, error) {
	m, err := lmcache.Decode(request)
	if err != nil {
		return nil, err
	}
	listing, _ := pluginwire.ParseListPins(m.(*lmcache.PinWorkerMsg).Location)
	if response := l(slices.Index([]string{"10.0.0.1:1", "10.0.0.1:2"}, addr), listing); response != nil {
		return lmcache.Append(nil, response), nil
	}
	<-ctx.Done()
	return nil, ctx.Err()
}

// pins lists the pins of an engine that has the current plugin on rank 0, and perhaps on rank 1.
func (l pinLister) pins(t *testing.T, isUpgraded bool) ([]Pin, error) {
	reg := registry.New(registry.Options{Shards: 1})
	reg.RaiseLevel(registry.NewestLevel)
	for rank := range int64(2) {
		protocol := int64(pluginwire.Current)
		if rank == 1 && !isUpgraded {
			protocol = pluginwire.OldestSupported - 1
		}
		reg.Register(registry.Registration{Instance: "a", Worker: rank, IP: "10.0.0.1",
			Port: rank + 1, Plugin: true, PluginProtocol: protocol})
	}
	e, err := New(Options{Log: struct{ lifecycle.Log }{}, Registry: func() *registry.Registry { return reg }, Dialer: l,
		Now: time.Now})
	if err != nil {
		t.Fatal(err)
	}
	return e.Pins(t.Context(), "a", 0)
}

func pinPage(more bool, pins ...pluginwire.ListedPin) lmcache.Message {
	text, _ := json.Marshal(pluginwire.PinPage{Pins: pins, More: more})
	return &lmcache.PinWorkerRetMsg{Pins: string(text)}
}

func TestPins_MergesTheRanks(t *testing.T) {
	lister := pinLister(func(rank int, request pluginwire.ListPins) lmcache.Message {
		idPrefix := fmt.Sprint("Worker", rank)
		if request.Location == diskBackend {
			// Each rank's pin is from another operation, "0" or "1", so the two stay apart.
			return pinPage(false,
				pluginwire.ListedPin{Prompt: "a", CommandID: idPrefix + fmt.Sprint(rank), Tokens: 1024})
		}

		short := pluginwire.ListedPin{Prompt: "a", CommandID: idPrefix + "short", Tokens: 256, Created: 7.5}
		long := pluginwire.ListedPin{Prompt: "b", CommandID: idPrefix + "long", Tokens: 768, TTL: new(60.5), Created: 9}
		if rank == 1 { // The merged pin has these lower values.
			long.Tokens = 512
			long.Created = 8
			long.TTL = new(59.5)
		}
		return pinPage(false, short, long)
	})
	got, err := lister.pins(t, true)

	want := []Pin{ // Those whose time is unknown come first.
		{Location: diskBackend, EventID: "0", Tokens: 1024, Ranks: []int64{0}, prompt: "a"},
		{Location: diskBackend, EventID: "1", Tokens: 1024, Ranks: []int64{1}, prompt: "a"},
		{Location: cpuBackend, EventID: "short", Tokens: 256, Created: 7_500_000, Ranks: []int64{0, 1}, prompt: "a"},
		{Location: cpuBackend, EventID: "long", Tokens: 512, Created: 8_000_000, Expires: true,
			Remaining: 59500 * time.Millisecond, Ranks: []int64{0, 1}, prompt: "b"},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v (%v), want %+v", got, err, want)
	}
}

func TestPins_ReadsPagesUpToTheLimit(t *testing.T) {
	for held, want := range map[int]int{0: 0, 1000: 1000, 1001: 1001, 20_000: pluginwire.MaxPins} {
		all := make([]pluginwire.ListedPin, held)
		for i := range all {
			all[i].Prompt = fmt.Sprintf("%05d", i)
		}
		got, err := pinLister(func(rank int, request pluginwire.ListPins) lmcache.Message {
			if rank != 0 || request.Location != cpuBackend {
				return pinPage(false)
			}
			last := slices.IndexFunc(all, func(p pluginwire.ListedPin) bool { return p.Prompt == request.After })
			rest := all[last+1:]
			return pinPage(len(rest) > pluginwire.PageSize, rest[:min(len(rest), pluginwire.PageSize)]...)
		}).pins(t, true)
		if err != nil || len(got) != want {
			t.Errorf("of %d pins, got %d (%v), want %d", held, len(got), err, want)
		}
	}
}

// A rank whose pins are unknown must not look like one without pins.
func TestPins_FailsUnlessEveryRankLists(t *testing.T) {
	for _, tt := range []struct {
		name       string
		older      bool
		response   lmcache.Message // of rank 1
		code, text string
	}{
		{name: "older plugin", older: true, code: "plugin_required", text: "version " + supported.Plugin},
		{name: "hung", code: "timeout", text: `"a"/1 did not respond`},
		{name: "error", response: &lmcache.ErrorMsg{Error: "broken"}, code: "worker_error", text: "broken"},
		{name: "no list", response: &lmcache.PinWorkerRetMsg{}, code: "bad_answer", text: "missing"},
		{name: "other message", response: &lmcache.ClearWorkerRetMsg{}, code: "bad_answer", text: "ClearWorkerRetMsg"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, err := pinLister(func(rank int, _ pluginwire.ListPins) lmcache.Message {
					if rank == 0 {
						return pinPage(false)
					}
					return tt.response
				}).pins(t, !tt.older)
				got, ok := errors.AsType[*PlanError](err)
				if !ok || got.Code != tt.code || !strings.Contains(got.Detail, tt.text) {
					t.Errorf("got %#v, want the code %s and %q", err, tt.code, tt.text)
				}
			})
		})
	}
}
