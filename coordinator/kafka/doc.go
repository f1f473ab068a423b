// Package kafka consumes the cache events of MP servers from a Kafka topic and commits them to the Raft log.
//
// Only the leader consumes. Each partition's offset is committed in the same log entry as the batches that were read up
// to that offset. The next leader resumes exactly there, so every record is applied exactly once. No offsets are
// committed to Kafka.
//
// The consumer assigns all partitions to itself and joins no consumer group. Raft already ensures a single effective
// consumer, because it rejects the entries of a deposed leader.
//
// Usage:
//
//	c, err := kafka.New(kafka.Options{Servers: brokers, Topic: topic, Log: node, Directory: dir})
//	tasks = append(tasks, c.LeaderTask())
//
// Goroutines: each session starts a bounded number of goroutines and waits for them. One refreshes the topic metadata,
// one polls for records, and up to four decode one partition each. An outbox commits the decoded batches. If the log is
// slow or has no quorum, the outbox fills up and polling pauses.
package kafka
