package executor

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// registryWithPlugins returns a registry with engines of two ranks, which are named after their plugins. On "mixed",
// only the first rank has one.
func registryWithPlugins() *registry.Registry {
	reg := registry.New(registry.Options{Shards: 1})
	reg.RaiseLevel(registry.NewestLevel)
	const previous, current = pluginwire.OldestSupported, pluginwire.Current
	port := int64(1000)
	for name, protocols := range map[string][]int64{
		"none": {0, 0}, "older": {1, previous - 1}, "previous": {previous, previous}, "current": {current, current},
		"mixed": {current, 0},
	} {
		for rank, protocol := range protocols {
			port++
			reg.Register(registry.Registration{
				WorkerRef: workerRef(name, int64(rank)), IP: "127.0.0.1", Port: port,
				PeerInitURL: new(fmt.Sprint("127.0.0.1:", 1000+port)),
				Plugin:      protocol > 0, ReleasesPins: protocol >= pluginwire.ReleasesPins, PluginProtocol: protocol,
			})
		}
	}
	return reg
}

// Each command is refused, sent and warned about in one way below the threshold, and in another from it on.
func TestPlan_PluginsHaveOneThreshold(t *testing.T) {
	reg := registryWithPlugins()
	treatment := func(name string, isRequired bool) (lines []string) {
		expiring, unpin := pinOf(name, oneChunk), pinOf(name, oneChunk)
		expiring.TTL, unpin.Kind = time.Minute, registry.CommandUnpin
		for _, c := range []Command{
			clearOf(name), onDisk(clearOf(name)), clearPromptOf(name, oneChunk),
			pinOf(name, oneChunk), expiring, unpin, {Kind: registry.CommandUnpin, Source: cpuOf(name), All: true},
			compressOf(name, oneChunk), decompressOf(name, oneChunk),
			moveOf(name, "mixed", oneChunk), moveOf("mixed", name, oneChunk), onDisk(moveOf(name, name, oneChunk)),
		} {
			c.requiresPlugin = isRequired
			tasks, err := plan(reg, &c)
			op := &operation{executor: &Executor{}, command: &c, tasks: tasks}
			isFenced := err == nil && fenceOf(tasks[0].source, 1).Term != noTerm
			line := fmt.Sprint(c.Kind, err, isFenced, op.mayHarmRequests(), c.CaveatsIn(reg))
			lines = append(lines, strings.ReplaceAll(line, strconv.Quote(name), "NAME"))
		}
		return lines
	}
	for name, like := range map[string]string{"older": "none", "previous": "current"} {
		for _, isRequired := range []bool{false, true} {
			want := treatment(like, isRequired)
			for i, got := range treatment(name, isRequired) {
				if got != want[i] {
					t.Errorf("%s: got %q, want %q", name, got, want[i])
				}
			}
		}
	}
}

func TestPlan_PluginRequired(t *testing.T) {
	for _, tt := range []struct {
		kind         registry.CommandKind
		source, dest string
		ttl          time.Duration
		// Whether the command is refused with the setting, and even without it.
		withSetting, always bool
	}{
		{kind: registry.CommandClear, source: "none", withSetting: true},
		{kind: registry.CommandClear, source: "mixed", withSetting: true},
		{kind: registry.CommandClear, source: "current"},
		{kind: registry.CommandCompress, source: "none", withSetting: true},
		{kind: registry.CommandCompress, source: "current"},
		{kind: registry.CommandDecompress, source: "none"},
		{kind: registry.CommandMove, source: "none", dest: "current", withSetting: true},
		{kind: registry.CommandMove, source: "current", dest: "none", withSetting: true},
		{kind: registry.CommandMove, source: "previous", dest: "current"},
		{kind: registry.CommandPin, source: "none"},
		{kind: registry.CommandPin, source: "none", ttl: time.Minute, always: true},
		{kind: registry.CommandPin, source: "mixed", ttl: time.Minute, always: true},
		{kind: registry.CommandPin, source: "current", ttl: time.Minute},
		{kind: registry.CommandUnpin, source: "none", always: true},
		{kind: registry.CommandUnpin, source: "current"},
	} {
		for _, setting := range []bool{false, true} {
			c := Command{Kind: tt.kind, Source: cpuOf(tt.source), Dest: cpuOf(tt.dest), TTL: tt.ttl,
				requiresPlugin: setting}
			_, err := plan(registryWithPlugins(), &c)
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
	for instance, wantRefusal := range map[string]bool{"none": true, "mixed": true, "current": false} {
		c := moveOf(instance, instance, 4)
		c.Source.Location = disk
		if _, err := plan(registryWithPlugins(), &c); (err != nil) != wantRefusal {
			t.Errorf("%s: got %v, want a refusal: %t", instance, err, wantRefusal)
		}
	}
}

// The first warning of a command is its worst effect on those engines.
func TestCaveats_WorstFirst(t *testing.T) {
	reg := registryWithPlugins()
	for _, tt := range []struct {
		kind         registry.CommandKind
		source, want string
	}{
		{registry.CommandMove, "none", "corrupts later answers"},
		{registry.CommandMove, "previous", ""},
		{registry.CommandClear, "none", "corrupts later answers"},
		{registry.CommandClear, "current", ""},
		{registry.CommandCompress, "none", "destroys the values of an FP8 cache"},
		{registry.CommandCompress, "current", "lossy"},
		{registry.CommandPin, "none", "hangs"},
		{registry.CommandPin, "current", ""},
	} {
		got := Command{Kind: tt.kind, Source: cpuOf(tt.source), Dest: cpuOf("current")}.CaveatsIn(reg)
		isFirstWrong := len(got) > 0 && !strings.Contains(got[0], tt.want)
		if (len(got) == 0) != (tt.want == "") || isFirstWrong {
			t.Errorf("%s on %q: got %q, want %q first", tt.kind, tt.source, got, tt.want)
		}
	}
}
