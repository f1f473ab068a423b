package loadgen

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/lmcache"
)

const chunkSize = lmcache.DefaultChunkSize

// reportedTiers is the number of tiers in which each chunk is reported: L1 and L2.
const reportedTiers = 2

// Stores generates the load of MP servers that report new chunks to a coordinator.
type Stores struct {
	Credentials
	URLs    []string // http(s)://host:port of the coordinator's replicas; the servers are spread over them
	Name    string   // prefix of the instance names; a number follows
	Servers int      // each sends one request at a time, over a connection of its own
	Entries int      // entries per request: half for L1, and the same chunks again for L2
	Ranks   int      // world size of the engine; each rank reports all chunks
	// TokenIDs is the number of token IDs per chunk, which every rank and tier repeats. If it is the chunk size,
	// each request stores one new prompt with correctly chained BLAKE3 hashes. Otherwise the hashes are random.
	TokenIDs int

	Placements uint64        // limit for the total. 0: no limit
	Duration   time.Duration // 0: until all Placements are sent
	Rate       float64       // requests per second and server; 0 for a closed loop

	// Beats is the number of heartbeats per second that are sent alongside the reports. Their latency is measured from
	// their scheduled time.
	Beats float64
}

// StoreStats are the results of Stores.Run.
type StoreStats struct {
	Placements uint64 // one for each entry
	Chunks     uint64 // distinct chunk hashes
	Queued     uint64 // batches that were accepted but not yet committed at the time of the response
	Elapsed    time.Duration
	Requests   Latencies
	Beats      Latencies
}

// Run registers the servers and sends their reports. They stay registered.
func (s *Stores) Run(ctx context.Context) (*StoreStats, error) {
	reporters := make([]*reporter, s.Servers)
	for i := range reporters {
		r, err := s.reporter(ctx, i)
		if err != nil {
			return nil, err
		}
		defer r.conn.Close()
		chunksPerRequest := max(s.Entries/reportedTiers/s.Ranks, 1)
		if err := r.buildEntries(chunksPerRequest); err != nil {
			return nil, err
		}
		reporters[i] = r
	}
	began := time.Now()
	var sent atomic.Uint64 // placements
	ended := make(chan struct{})
	beats := Latencies{}
	var beating errgroup.Group
	if s.Beats > 0 {
		beating.Go(func() error { return s.sendHeartbeats(ctx, &beats, ended) }) // until the reports have ended
	}
	reports, reportsCtx := errgroup.WithContext(ctx)
	for _, r := range reporters {
		stop := context.AfterFunc(reportsCtx, func() { r.conn.Close() })
		defer stop()
		reports.Go(func() error { return r.run(began, &sent) })
	}
	err := reports.Wait()
	stats := &StoreStats{Elapsed: time.Since(began)}
	close(ended)
	if heartbeatErr := beating.Wait(); err == nil {
		err = heartbeatErr
	}
	if err != nil {
		return nil, err
	}
	stats.Beats = beats
	for _, r := range reporters {
		stats.Placements += r.placements
		stats.Chunks += r.placements / uint64(reportedTiers*s.Ranks)
		stats.Queued += r.queued
		stats.Requests.Add(&r.latencies)
	}
	return stats, nil
}

// reporter simulates one MP server. It encodes its entries once and patches them for each request, which keeps
// the load generator's CPU time low.
type reporter struct {
	*Stores
	*connection
	instance string
	entries  []byte
	hashes   []int32 // offsets of the hashes in entries, by chunk and then by rank
	hashSeed uint64  // of the random hashes; changes with every request
	seq      int
	chain    *chainedPrompt // nil if the hashes are random
	phase    float64        // fraction of the request interval by which this server is delayed

	placements, queued uint64
	latencies          Latencies
}

func (s *Stores) reporter(ctx context.Context, number int) (*reporter, error) {
	c, err := s.dial(ctx, s.URLs[number%len(s.URLs)], time.Time{})
	if err != nil {
		return nil, err
	}
	r := &reporter{
		Stores:     s,
		connection: c,
		instance:   s.Name + strconv.Itoa(number),
		hashSeed:   rand.Uint64(),
		phase:      float64(number) / float64(max(s.Servers, 1)),
	}
	// A registration replaces an older one with the same address, so each server gets its own loopback address. The
	// replicas probe the registered port, so it must be one on which no service of their machine listens.
	const unusedPort = 1
	host := crc32.ChecksumIEEE([]byte(s.Name)) + uint32(number)
	status, response, err := c.send(http.MethodPost, "/instances", fmt.Appendf(nil,
		`{"instance_id":%q,"ip":"127.%d.%d.%d","http_port":%d,"chunk_size":%d}`,
		r.instance, byte(host>>16), byte(host>>8), byte(host), unusedPort, chunkSize))
	if err == nil && status != http.StatusOK {
		err = fmt.Errorf("registration failed with status %d: %.200s", status, response)
	}
	if err != nil {
		c.conn.Close()
		return nil, err
	}
	return r, nil
}

// buildEntries encodes the entries of one tier.
func (r *reporter) buildEntries(numChunks int) (err error) {
	if r.TokenIDs == chunkSize {
		if r.chain, err = newChainedPrompt(numChunks, r.Ranks); err != nil {
			return err
		}
	}
	tokenLists := make([][]byte, numChunks)
	hashes := make([][]byte, numChunks)
	for i := range numChunks {
		ids := randomTokenIDs(r.TokenIDs)
		if r.chain != nil {
			ids = r.chain.tokens[i]
		}
		tokenLists[i] = encodeTokenIDs(ids)
		hashes[i] = fmt.Appendf(nil, "%064x", rand.Uint64())
	}
	r.hashes = make([]int32, numChunks*r.Ranks)
	for rank := range r.Ranks {
		for i := range numChunks {
			start := len(r.entries)
			r.entries = r.entry(r.entries, hashes[i], rank, tokenLists[i], i)
			r.hashes[i*r.Ranks+rank] = int32(start + len(entryStart))
			if r.chain != nil {
				r.chain.tokenOffsets[i*r.Ranks+rank] = int32(start + bytes.IndexByte(r.entries[start:], '[') + 1)
			}
		}
	}
	r.entries = bytes.TrimSuffix(r.entries, []byte(","))
	return nil
}

// model is the model name in all generated keys.
const model = "meta-llama/Llama-3.1-8B-Instruct"

const entryStart = `{"key":{"chunk_hash_hex":"`

// entry appends an entry for one rank's part of the nth chunk of a sequence, and a comma.
func (s *Stores) entry(b, hash []byte, rank int, ids []byte, nth int) []byte {
	b = append(append(b, entryStart...), hash...)
	b = fmt.Appendf(b,
		`","model_name":%q,"kv_rank":%d,"object_group_id":0,"cache_salt":""},"size_bytes":4194304,"token_ids":%s`,
		model, chunks.KVRank(s.Ranks, rank), ids)
	return fmt.Appendf(b, `,"token_offset":%d},`, chunkSize*nth)
}

func randomTokenIDs(n int) []uint32 {
	ids := make([]uint32, n)
	for i := range ids {
		ids[i] = rand.Uint32N(vocabulary)
	}
	return ids
}

// encodeTokenIDs returns a JSON array.
func encodeTokenIDs(ids []uint32) []byte {
	b := []byte("[")
	for i, id := range ids {
		if i > 0 {
			b = append(b, ',')
		}
		b = strconv.AppendUint(b, uint64(id), 10)
	}
	return append(b, ']')
}

// run sends reports until the duration has passed, or all servers together have sent enough placements.
func (r *reporter) run(began time.Time, sent *atomic.Uint64) error {
	perRequest := uint64(reportedTiers * len(r.hashes))
	for n := 0; ; n++ {
		if r.Rate > 0 { // The phase spreads the servers' requests evenly over the interval.
			seconds := (float64(n) + r.phase) / r.Rate
			time.Sleep(time.Until(began.Add(time.Duration(seconds * float64(time.Second)))))
		}
		if r.Duration > 0 && time.Since(began) >= r.Duration {
			return nil
		}
		sentBefore := sent.Add(perRequest) - perRequest
		if r.Placements > 0 && sentBefore >= r.Placements {
			return nil
		}
		r.renew()
		asked := time.Now()
		if err := r.report(); err != nil {
			return err
		}
		r.latencies.Record(time.Since(asked))
		r.placements += perRequest
	}
}

// renew gives new hashes to all chunks.
func (r *reporter) renew() {
	if r.chain != nil {
		r.chain.renew(r.entries, r.hashes, r.Ranks)
		return
	}
	r.hashSeed++
	var digits [16]byte // Replacing the first 16 digits is enough to make a hash unique.
	for i := 0; i < len(r.hashes); i += r.Ranks {
		putHex(&digits, uint64(streamKey(r.hashSeed<<32, uint64(i))))
		for _, offset := range r.hashes[i:][:r.Ranks] {
			copy(r.entries[offset:][:len(digits)], digits[:])
		}
	}
}

// putHex writes a number in hexadecimal, with the least significant digit first. For speed, it converts eight digits at
// a time, one in each byte of a uint64.
func putHex(to *[16]byte, v uint64) {
	for i := range 2 {
		// Spread the eight nibbles of one half over eight bytes.
		x := v >> (32 * i) & 0xffffffff
		x = (x | x<<16) & 0x0000ffff0000ffff
		x = (x | x<<8) & 0x00ff00ff00ff00ff
		x = (x | x<<4) & 0x0f0f0f0f0f0f0f0f
		// Adding 6 carries into bit 4 exactly for the nibbles from 10 up, which are written as letters.
		letters := (x + 0x0606060606060606) >> 4 & 0x0101010101010101
		binary.LittleEndian.PutUint64(to[8*i:], x+0x3030303030303030+letters*('a'-'0'-10))
	}
}

// report sends the entries in a batch for L1 and in one for L2.
func (r *reporter) report() error {
	batch := func(tier, backend string) []byte {
		r.seq++
		return fmt.Appendf(nil, `{"instance_id":%q,"incarnation":1790000000,"seq":%d,`+
			`"event_type":"store","tier":%q,"backend":%q,"entries":[`, r.instance, r.seq, tier, backend)
	}
	end := fmt.Appendf(nil, `],"shared":false,"ts":%d.25,"capacity_bytes":0,"capacity_revision":0,"dropped_events":0}`,
		time.Now().Unix())
	status, response, err := r.send(http.MethodPost, "/events", []byte(`{"batches":[`), batch("l1", "dram"), r.entries,
		end, []byte(","), batch("l2", "fs"), r.entries, end, []byte("]}"))
	switch {
	case err != nil:
		return err
	case bytes.Contains(response, []byte(`"queued":`)):
		r.queued++
	case status != http.StatusOK || !bytes.Contains(response, []byte(`"applied":2`)):
		return fmt.Errorf("POST /events failed with status %d: %.200s", status, response)
	}
	return nil
}

// sendHeartbeats sends heartbeats of the first server until ended is closed, and records their latencies.
func (s *Stores) sendHeartbeats(ctx context.Context, latencies *Latencies, ended chan struct{}) error {
	c, err := s.dial(ctx, s.URLs[0], time.Time{})
	if err != nil {
		return err
	}
	defer c.conn.Close()
	defer context.AfterFunc(ctx, func() { c.conn.Close() })()
	timer, err := newTimer()
	if err != nil {
		return err
	}
	defer timer.close()
	began := time.Now()
	for n := 1; ; n++ {
		due := began.Add(time.Duration(float64(n) / s.Beats * float64(time.Second)))
		if err := timer.wait(due); err != nil {
			return err
		}
		select {
		case <-ended:
			return nil
		default:
		}
		status, response, err := c.send(http.MethodPut, "/instances/"+s.Name+"0/heartbeat")
		if err == nil && status != http.StatusOK {
			err = fmt.Errorf("heartbeat failed with status %d: %.200s", status, response)
		}
		if err != nil {
			return err
		}
		latencies.Record(time.Since(due))
	}
}

// send sends a request whose body is in parts.
func (c *connection) send(method, path string, body ...[]byte) (status int, response []byte, err error) {
	size := 0
	for _, part := range body {
		size += len(part)
	}
	head := fmt.Appendf(nil,
		"%s %s HTTP/1.1\r\nHost: coordinator\r\n%sContent-Type: application/json\r\nContent-Length: %d\r\n\r\n", method,
		path, c.authorization, size)
	all := net.Buffers(append([][]byte{head}, body...))
	if _, err := all.WriteTo(c.conn); err != nil {
		return 0, nil, err
	}
	return c.responses.next()
}
