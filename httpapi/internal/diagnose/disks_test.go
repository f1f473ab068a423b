package diagnose

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
)

func TestReportFailingDisks(t *testing.T) {
	for name, tt := range map[string]struct {
		disk *pluginwire.Disk
		want []string
	}{
		"no disk":          {},
		"healthy":          {disk: &pluginwire.Disk{Persistent: true}},
		"a brief failure":  {disk: &pluginwire.Disk{FailedWrites: 500, FirstFailureMs: 50_000}},
		"one failure":      {disk: &pluginwire.Disk{FailedWrites: 1, FirstFailureMs: 90_000, LastFailureMs: 90_000}},
		"idle for a while": {disk: &pluginwire.Disk{FailedWrites: 9, FirstFailureMs: 900_000, LastFailureMs: 700_000}},
		"a burst, and then idle": {disk: &pluginwire.Disk{FailedWrites: 3, FirstFailureMs: 120_000,
			LastFailureMs: 119_000}},
		"failing, and then idle": {disk: &pluginwire.Disk{FailedWrites: 3, FirstFailureMs: 180_000,
			LastFailureMs: 119_000}, want: []string{"a disk_writes_fail problem"}},
		"failing over time": {disk: &pluginwire.Disk{FailedWrites: 9, FirstFailureMs: 61_000},
			want: []string{"a disk_writes_fail problem"}},
	} {
		withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
			f.start("a", 0, "builtin@0", 256).disk = &pluginwire.Disk{}
			f.start("a", 1, "builtin@0", 256).disk = tt.disk
			f.start("a", 2, "builtin@0", 256).disk = tt.disk
			f.run(10*time.Second, noTraffic)
			var found []problem.Finding
			add := func(finding problem.Finding) { found = append(found, finding) }
			ReportFailingDisks(f.collector, f.reg.Load().Instances(), add)
			wantUnseen(t, name, found, tt.want...)
		})
	}
}

func TestExplain_SaysWhetherADiskSurvives(t *testing.T) {
	kept := &pluginwire.Disk{Persistent: true}
	for want, tt := range map[string]struct {
		before, after *pluginwire.Disk
		isBack        bool
		isUnknown     bool
	}{
		"return only with the plugin of 0.18": {isUnknown: true},
		"reports no disk that survives":       {},
		"this one reports no disk":            {before: &pluginwire.Disk{}},
		"return when an engine with the same": {before: kept},
		"recovered nothing from its disk":     {before: kept, isBack: true, after: kept},
		"no disk that survives a restart":     {before: kept, isBack: true},
		"still recovering its disk": {before: kept, isBack: true,
			after: &pluginwire.Disk{Persistent: true, Recovery: pluginwire.Recovering}},
		"has recovered 3 chunks": {before: kept, isBack: true,
			after: &pluginwire.Disk{Persistent: true, RecoveredChunks: 3}},
	} {
		withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
			w := f.start("a", 0, "builtin@0", 256)
			w.sent, w.disk, w.hasOldPlugin = 4, tt.before, tt.isUnknown
			f.deliver(w)
			f.run(10*time.Second, noTraffic)
			f.reg.Load().Deregister(w.ref, virtualMicros())
			if tt.isBack {
				f.start("a", 0, "builtin@0", 256).disk = tt.after
				f.run(10*time.Second, noTraffic)
			}
			prompt := promptkeys.Prompt{Tokens: make([]int64, 512)}
			var advice string
			for _, r := range Explain(f.finder, f.reg.Load(), f.collector, prompt, 0, time.Now()).Reasons {
				if r.Code == "worker_deregistered" {
					advice = r.Advice
				}
			}
			if !strings.Contains(advice, want) {
				t.Errorf("got the advice %q, want one with %q", advice, want)
			}
		})
	}
}
