package executor

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// registryWithPlugins returns a registry with engines of two ranks, which are named after their plugins. On "mixed",
// only the first rank has the current one.
func registryWithPlugins(level int) *registry.Registry {
	reg := registry.New(registry.Options{Shards: 1})
	reg.RaiseLevel(level)
	for i, name := range []string{"none", "older", "current", "mixed"} {
		for rank := range int64(2) {
			port := int64(1000+10*i) + rank
			isFirstOfMixed := name == "mixed" && rank == 0
			isCurrent := name == "current" || isFirstOfMixed
			reg.Register(registry.Registration{
				WorkerRef: workerRef(name, rank), IP: "127.0.0.1", Port: port,
				PeerInitURL: new(fmt.Sprint("127.0.0.1:", 1000+port)),
				Plugin:      isCurrent || name == "older", ReleasesPins: isCurrent,
			})
		}
	}
	return reg
}

func TestPlan_PluginRequired(t *testing.T) {
	for _, tt := range []struct {
		kind         registry.CommandKind
		source, dest string
		ttl          time.Duration
		level        int
		// Whether the command is refused with the setting, and even without it.
		withSetting, always bool
	}{
		{kind: registry.CommandClear, source: "none", withSetting: true},
		{kind: registry.CommandClear, source: "mixed", withSetting: true},
		{kind: registry.CommandClear, source: "older"},
		{kind: registry.CommandClear, source: "current", level: registry.Level8, withSetting: true},
		{kind: registry.CommandCompress, source: "none", withSetting: true},
		{kind: registry.CommandCompress, source: "older"},
		{kind: registry.CommandDecompress, source: "none"},
		{kind: registry.CommandMove, source: "none", dest: "current", withSetting: true},
		{kind: registry.CommandMove, source: "current", dest: "none", withSetting: true},
		{kind: registry.CommandMove, source: "older", dest: "current"},
		{kind: registry.CommandPin, source: "none"},
		{kind: registry.CommandPin, source: "none", ttl: time.Minute, always: true},
		{kind: registry.CommandPin, source: "older", ttl: time.Minute, always: true},
		{kind: registry.CommandPin, source: "mixed", ttl: time.Minute, always: true},
		{kind: registry.CommandPin, source: "current", ttl: time.Minute, level: registry.Level9, always: true},
		{kind: registry.CommandPin, source: "current", ttl: time.Minute},
		{kind: registry.CommandUnpin, source: "older", always: true},
		{kind: registry.CommandUnpin, source: "current"},
	} {
		if tt.level == 0 {
			tt.level = registry.NewestLevel
		}
		for _, setting := range []bool{false, true} {
			c := Command{Kind: tt.kind, Source: cpuOf(tt.source), Dest: cpuOf(tt.dest), TTL: tt.ttl,
				requiresPlugin: setting}
			_, err := plan(registryWithPlugins(tt.level), &c)
			refusal, isRefused := errors.AsType[*PlanError](err)
			isBarredBySetting := setting && tt.withSetting
			want := tt.always || isBarredBySetting
			asksForPlugin := isRefused && refusal.Code == "plugin_required"
			isOtherError := err != nil && !asksForPlugin
			if isRefused != want || isOtherError {
				t.Errorf("%+v, setting %t: got %v, want a refusal: %t", tt, setting, err, want)
			}
		}
	}
}

// Only the plugin moves a prompt from an engine's disk to its own CPU cache.
func TestPlan_MoveWithinAnInstance(t *testing.T) {
	for instance, wantRefusal := range map[string]bool{"none": true, "mixed": true, "older": false, "current": false} {
		c := moveOf(instance, instance, 4)
		c.Source.Location = disk
		if _, err := plan(registryWithPlugins(registry.NewestLevel), &c); (err != nil) != wantRefusal {
			t.Errorf("%s: got %v, want a refusal: %t", instance, err, wantRefusal)
		}
	}
}

// The first warning of a command is its worst effect on those engines.
func TestCaveats_WorstFirst(t *testing.T) {
	reg := registryWithPlugins(registry.NewestLevel)
	for _, tt := range []struct {
		kind         registry.CommandKind
		source, want string
	}{
		{registry.CommandMove, "none", "corrupts later answers"},
		{registry.CommandMove, "older", ""},
		{registry.CommandClear, "none", "corrupts later answers"},
		{registry.CommandClear, "older", "Upgrade"},
		{registry.CommandClear, "current", ""},
		{registry.CommandCompress, "older", "destroys the values of an FP8 cache"},
		{registry.CommandCompress, "none", "destroys the values of an FP8 cache"},
		{registry.CommandCompress, "current", "lossy"},
		{registry.CommandPin, "older", "hangs"},
		{registry.CommandPin, "current", ""},
	} {
		got := Command{Kind: tt.kind, Source: cpuOf(tt.source), Dest: cpuOf("current")}.CaveatsIn(reg)
		isFirstWrong := len(got) > 0 && !strings.Contains(got[0], tt.want)
		if (len(got) == 0) != (tt.want == "") || isFirstWrong {
			t.Errorf("%s on %q: got %q, want %q first", tt.kind, tt.source, got, tt.want)
		}
	}
}
