package e2e

import (
	"fmt"
	"os/exec"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// Outdated plugins block neither the upgrade from 0.12.0 nor the rollback, although the plugin is required. They become
// a problem when the format level rises, until their engines restart with the current plugin.
func TestUpgrade_OutdatedPlugins(t *testing.T) {
	testutil.SkipUnlessLong(t)
	old, today := Released(t, twelfthRelease), Binary(t)
	args := []string{"--require-engine-plugin", "--raft-multiplier", "5"}
	c := StartCluster(t, 3, ClusterOptions{Args: args, Binary: old})
	c.awaitLevel(registry.Level11)
	addrs := c.urls()
	start := func(instance string, protocol int64, heartbeat time.Duration) *simworker.Worker {
		return engine(t, c.replicas[0], simworker.Options{Instance: instance, Plugin: protocol,
			HeartbeatEvery: heartbeat, AnswerTimeout: 2 * time.Second, RegisterTimeout: formTimeout})
	}
	outdated := start("a", pluginwire.SeparatesScopes, time.Second)
	start("b", pluginwire.Current, time.Second)
	start("silent", pluginwire.SeparatesScopes, 0)
	awaitHealthy := func(binary string) {
		t.Helper()
		Eventually(t, formTimeout, "kvctrld status --strict", func() error {
			cmd := exec.CommandContext(t.Context(), binary, "status", "--strict", "--addr", addrs)
			cmd.Env = cleanEnv()
			if out, err := cmd.CombinedOutput(); err != nil {
				return fmt.Errorf("%w: %s", err, out)
			}
			return nil
		})
	}
	awaitPlugin := func(instance, cell string) {
		t.Helper()
		awaitCLI(t, addrs, 0, []string{"  " + cell + "  "}, "instances", instance)
	}

	// The workstation is upgraded first.
	awaitHealthy(old)
	awaitHealthy(today)
	awaitPlugin("a", "version unknown")

	c.rollIdle(today, "--format-level", strconv.Itoa(registry.Level11))
	c.awaitLevel(registry.Level11)
	awaitHealthy(today)
	awaitCLI(t, addrs, 0, []string{"outdated engine plugins"}, "status")
	awaitPlugin("a", "version unknown")
	awaitPlugin("b", "version unknown")

	c.rollIdle(old)
	awaitHealthy(old)

	c.rollIdle(today)
	c.awaitLevel(registry.NewestLevel)
	awaitPlugin("a", "outdated (0.12)")
	awaitPlugin("b", pluginwire.Release(pluginwire.Current))
	awaitPlugin("silent", "version unknown")
	awaitCLI(t, addrs, 0, []string{"outdated on 1 engine", "wrong answers"}, "instances")
	awaitCLI(t, addrs, 1, []string{"the engine plugin is outdated (0.12)"}, "status", "--strict")
	outdated.Store(prompt(0))
	wantCLI(t, addrs, 0, []string{"cleared"}, "clear", "a")

	if err := outdated.Kill(); err != nil {
		t.Fatal(err)
	}
	start("a", pluginwire.Current, time.Second)
	awaitPlugin("a", pluginwire.Release(pluginwire.Current))
	awaitHealthy(today)
}
