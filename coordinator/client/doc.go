// Package client sends all HTTP requests to MP servers, and decodes their responses.
//
//   - client.go: connections, limits and the checks before every request
//   - requests.go, prefetch.go, deleter.go: deletes, listings and prefetches
//   - status.go, sampler.go, status_decode.go: GET /status, which all readers share
//   - l1.go, disks.go: what repairs and the disk tracker read from it
//   - metrics.go: GET /metrics
//   - prober*.go: background checks of the servers' HTTP ports, for kvctrld status
//   - pacer.go: the pauses between periodic requests
package client
