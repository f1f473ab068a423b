package backup

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/scrape"
)

// Metrics returns the metrics of scheduled backups.
func (s *Schedule) Metrics() prometheus.Collector {
	one := scrape.One[Figures]
	return scrape.New(s.Figures, []scrape.Family[Figures]{
		one("kvctrl_backup_interval_seconds",
			"Interval between scheduled backups (--backup-every); 0 if scheduled backups are disabled.",
			scrape.Gauge, func(f Figures) float64 { return f.Every.Seconds() }),
		one("kvctrl_backup_age_seconds",
			"Age of this replica's newest scheduled backup, or the time since startup if there is no backup yet.",
			scrape.Gauge, func(f Figures) float64 { return f.Age.Seconds() }),
		one("kvctrl_backup_bytes", "Size of this replica's newest scheduled backup.",
			scrape.Gauge, func(f Figures) float64 { return float64(f.Size) }),
		one("kvctrl_backups_total", "Scheduled backups written successfully.",
			scrape.Counter, func(f Figures) float64 { return float64(f.Made) }),
		one("kvctrl_backup_failures_total", "Number of scheduled backups that failed. The replica logs the cause.",
			scrape.Counter, func(f Figures) float64 { return float64(f.Failures) }),
	})
}
