package executor

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/registry"
)

var tenant = promptscope.Of("alice", nil)

// addScopedEngines registers engines whose plugins separate scopes. On "heard once", only one rank has said so.
func addScopedEngines(reg *registry.Registry) {
	for i, name := range []string{"scoped", "scoped too", "heard once"} {
		for rank := range int64(2) {
			port := int64(3000+10*i) + rank
			reg.Register(registry.Registration{
				WorkerRef: workerRef(name, rank), IP: "127.0.0.1", Port: port,
				PeerInitURL: new(fmt.Sprint("127.0.0.1:", 1000+port)),
				Plugin:      true, PluginProtocol: pluginwire.Current,
				SeparatesScopes: name != "heard once" || rank == 0,
			})
		}
	}
}

// accept returns a command's operation as it is when Do hands it over.
func accept(reg *registry.Registry, c Command) *operation {
	e := &Executor{opts: Options{Registry: func() *registry.Registry { return reg }, KeysOf: keysOf}}
	op := &operation{executor: e, command: &c, prompt: c.takePrompt()}
	op.applyScope()
	return op
}

func isPluginRequired(err error) bool {
	refusal, ok := errors.AsType[*PlanError](err)
	return ok && refusal.Code == codePluginRequired
}

func TestScope_ChoosesTheTokens(t *testing.T) {
	const length = 12
	plain, masked := make([]int64, length), make([]int64, length)
	tenant.Apply(masked)
	for _, tt := range []struct {
		command Command
		want    []int64 // nil for a refusal
	}{
		{pinOf("scoped", length), masked},
		{pinOf("scoped", 3), masked[:3]},
		{pinOf("older", length), plain},
		{pinOf("none", length), plain},
		{pinOf("heard once", length), nil},
		{moveOf("scoped", "scoped too", length), masked},
		{moveOf("none", "older", length), plain},
		{moveOf("scoped", "older", length), nil},
		{moveOf("none", "scoped", length), nil},
	} {
		reg := registryWithPlugins()
		addScopedEngines(reg)
		c := tt.command
		name := fmt.Sprintf("%s of %s to %q", c.Kind, c.Source.Instance, c.Dest.Instance)
		if err := accept(reg, c).Plan(); err != nil {
			t.Errorf("%s: got %v without a scope", name, err)
		}
		c.Scope = tenant
		op := accept(reg, c)
		err := op.Plan()
		got, _ := op.prompt.AppendIDs(nil)
		isRight := isPluginRequired(err)
		if tt.want != nil {
			isRight = err == nil && slices.Equal(got, tt.want)
		}
		if !isRight {
			t.Errorf("%s: got the tokens %v and the error %v, want %v", name, got, err, tt.want)
		}
	}
}

// An engine that registered before the level rose must not get the plain tokens, which name another prompt there.
func TestScope_RefusesAnEngineThatHoldsTheMaskedPrompt(t *testing.T) {
	reg := registryWithPlugins()
	c := pinOf("older", chunkSize)
	c.Scope = tenant
	key := keyOf(int64(tenant[0]), int64(tenant[chunkSize-1]), chunkSize)
	stream := registry.StreamRef{WorkerRef: workerRef("older", 0), Location: cpu}
	reg.ApplyOps(registry.Ops{Stream: stream, Keys: []registry.Key{key}})
	if err := accept(reg, c).Plan(); !isPluginRequired(err) {
		t.Errorf("got %v, want plugin_required", err)
	}
}

func TestScope_RefusesAnEngineWhosePluginChangedWhileTheCommandWaited(t *testing.T) {
	for instance, separatesAfterRestart := range map[string]bool{"scoped": false, "older": true} {
		reg := registryWithPlugins()
		addScopedEngines(reg)
		c := pinOf(instance, 8)
		c.Scope = tenant
		op := accept(reg, c)
		for _, w := range reg.Workers(instance) {
			reg.Register(registry.Registration{WorkerRef: w.WorkerRef, IP: w.IP, Port: w.Port, At: 60_000_000,
				SeparatesScopes: separatesAfterRestart})
		}
		if _, err := plan(reg, op.command); !isPluginRequired(err) {
			t.Errorf("%s: got %v, want plugin_required", instance, err)
		}
	}
}

func TestScope_IsPartOfTheFingerprint(t *testing.T) {
	seen := map[[16]byte]bool{}
	for _, scope := range []promptscope.Mask{{}, tenant, promptscope.Of("bob", nil)} {
		seen[Command{Kind: registry.CommandPin, Tokens: new(lmcache.TokensOf(1, 2)), Scope: scope}.Fingerprint()] = true
	}
	if len(seen) != 3 {
		t.Errorf("got %d fingerprints for 3 scopes", len(seen))
	}
}
