package api

import (
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// errEventsComeFromKafka is the response of POST /events while the Kafka transport is enabled. The text reproduces
// LMCache's.
var errEventsComeFromKafka = &rest.Problem{Code: rest.CodeNotFound, Plain: true,
	Detail: "POST /events is disabled: this coordinator consumes cache events from Kafka (--event-transport kafka)"}

// eventSourceStatus is the event_source section of GET /status, which names the transport of cache events.
type eventSourceStatus struct {
	Name   string       `json:"source_name"`       // "http" or "kafka"
	Replay string       `json:"replay_capability"` // "seekable" if old events can be read again, otherwise "none"
	Reads  *kafka.Stats `json:"reads,omitempty"`   // the Kafka consumer's statistics
}

// newEventSourceStatus describes the Kafka transport, or the HTTP transport if kafkaStats is nil.
func newEventSourceStatus(kafkaStats *kafka.Stats) eventSourceStatus {
	if kafkaStats == nil {
		return eventSourceStatus{Name: "http", Replay: "none"}
	}
	return eventSourceStatus{Name: "kafka", Replay: "seekable", Reads: kafkaStats}
}

// EventsBlocked implements servers.Options.EventsBlocked. It requires the Kafka transport.
func (s *Server) EventsBlocked(until time.Time) bool {
	return s.kafkaBlocks(s.opts.Kafka.Health(), s.opts.Kafka.AppliedUntil().Before(until))
}

// kafkaBlocks reports whether events may be held back. A topic that does not exist yet has no backlog.
func (s *Server) kafkaBlocks(health kafka.Health, mayHaveBacklog bool) bool {
	if len(s.kafkaProblems(health)) > 0 {
		return true
	}
	return mayHaveBacklog && !health.TopicMissing
}

// kafkaProblems returns a problem if the health of the leader's consumer shows that cache events cannot arrive. The
// first event creates the topic, so a missing one counts only if a server holds chunks or has reported before.
func (s *Server) kafkaProblems(health kafka.Health) []problem.Finding {
	hasEvents := func(server directory.Server) bool {
		if hasReported := s.opts.Directory.Incarnation(server.ID) >= 0; hasReported {
			return true
		}
		return s.opts.Probe != nil && s.opts.Probe(server.ID).HasL1Keys
	}
	switch {
	case health.Blocked():
		return []problem.Finding{problem.KafkaUnreadable.
			Newf("cannot read cache events from Kafka (%s), so lookups are out of date", health.Error)}
	case health.TopicMissing && slices.ContainsFunc(s.opts.Directory.State().Servers, hasEvents):
		return []problem.Finding{problem.KafkaUnreadable.
			New("the Kafka topic does not exist, so lookups are out of date").
			WithAdvice("check --kafka-topic, or create the topic; " + kafkaSettingsAdvice)}
	}
	return nil
}

// kafkaSettingsAdvice is for servers whose events do not arrive although the brokers respond.
const kafkaSettingsAdvice = "the servers need --coordinator-event-reporting, --coordinator-event-transport kafka, " +
	"and the same brokers and topic as the replicas"

// kafkaFeature returns the metrics of the Kafka consumer, if there is one. Only the leader consumes the topic, so
// followers report no partitions.
func (s *Server) kafkaFeature() feature {
	if s.opts.Kafka == nil {
		return feature{}
	}
	partitionGauge := func(name, help string, values func(*kafka.Stats) map[int32]int64) metricFamily {
		return gaugeVec(name, "partition", help, func(sample *planeSample) map[string]int64 {
			byPartition := map[string]int64{}
			for partition, value := range values(sample.kafka) {
				byPartition[strconv.Itoa(int(partition))] = value
			}
			return byPartition
		})
	}
	return feature{metrics: []metricFamily{
		counterVec("lmcache_coordinator_kafka_records_read_total", "result",
			"Cache-event records read from Kafka, by outcome: applied, or skipped as undecodable or failed.",
			func(sample *planeSample) map[string]uint64 {
				return map[string]uint64{
					"applied":     sample.kafka.Applied,
					"undecodable": sample.kafka.Undecodable,
					"failed":      sample.kafka.Failed,
				}
			}),
		gauge("lmcache_coordinator_kafka_partitions_assigned",
			"Partitions of the cache-event topic that this replica reads: all of them on the leader, 0 on followers.",
			func(sample *planeSample) int { return sample.kafka.Partitions }),
		partitionGauge("lmcache_coordinator_kafka_unread_records",
			"Cache-event records not yet read, per partition. Reported only by the leader, and not while "+
				"the brokers are unreachable.",
			func(f *kafka.Stats) map[int32]int64 { return f.Unread }),
		partitionGauge("kvctrl_coordinator_kafka_lost_records",
			"Total cache-event records that Kafka deleted before they were read, per partition. "+
				"Reported only by the leader.",
			func(f *kafka.Stats) map[int32]int64 { return f.Lost }),
	}}
}
