package backup

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// Metrics returns a Prometheus collector for the schedule's Stats.
func (s *Schedule) Metrics() prometheus.Collector {
	one := scrape.One[Stats]
	return scrape.New(s.Stats, []scrape.Family[Stats]{
		one("kvctrl_backup_interval_seconds",
			"Interval between scheduled backups (--backup-every); 0 if scheduled backups are disabled.",
			scrape.Gauge, func(stats Stats) float64 { return stats.Interval.Seconds() }),
		one("kvctrl_backup_age_seconds",
			"Age of this replica's newest scheduled backup, or the time since startup if there is no backup yet.",
			scrape.Gauge, func(stats Stats) float64 { return stats.Age.Seconds() }),
		one("kvctrl_backup_bytes", "Size of this replica's newest scheduled backup.",
			scrape.Gauge, func(stats Stats) float64 { return float64(stats.Size) }),
		one("kvctrl_backups_total", "Scheduled backups written successfully.",
			scrape.Counter, func(stats Stats) float64 { return float64(stats.Made) }),
		one("kvctrl_backup_failures_total", "Number of scheduled backups that failed. The replica logs the cause.",
			scrape.Counter, func(stats Stats) float64 { return float64(stats.Failures) }),
	})
}
