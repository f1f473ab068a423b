package directory

import "github.com/kvctrl/kvctrl/internal/telemetry/limits"

// LimitUsage returns the usage of the cluster-wide limits of the coordinator plane.
func (d *Directory) LimitUsage() []limits.Usage {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.pinLimitUsage()
}
