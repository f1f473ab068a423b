// Package evidence judges whether the index reflects what an MP server has done.
//
// Cache events can be lost, and a relay or Kafka can deliver them minutes late. A loss leaves a gap in the sequence
// numbers once the server reports again, but a delay leaves no trace in the index. A Tracker detects both by comparing
// the server's reports with samples of its status, which reveal its clock and its number of keys.
//
// The package is pure. All times are those of the leader's monotonic clock, unless they are said to be by the server's.
// The two clocks are never compared directly.
package evidence
