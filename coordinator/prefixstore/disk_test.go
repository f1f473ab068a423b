package prefixstore

import (
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// slowDisk returns options for a disk that takes the given time to write a segment.
func slowDisk(latency time.Duration) Options {
	return Options{FreeSpace: func(string) (int64, error) {
		time.Sleep(latency)
		return 1 << 40, nil
	}}
}

// segmentChunks returns n chunks that each fill one segment.
func segmentChunks(n int) (chunks []Chunk) {
	packed := make([]byte, segmentSize)
	for i := range n {
		chunks = append(chunks, Chunk{Hash: []byte{byte(i)}, Packed: packed, Width: 4, ParentKnown: true})
	}
	return chunks
}

func TestSlowDiskDoesNotKeepDelayingPut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStore(t, slowDisk(time.Second))
		var delayed time.Duration
		for _, c := range segmentChunks(50) {
			began := time.Now()
			s.Put(&c)
			delayed += time.Since(began)
			time.Sleep(110 * time.Millisecond)
		}
		// One wait may end with a write before the next wait times out.
		if got, limit := s.Stats().Condition, 2*applyTimeout; delayed > limit || got != DiskSlow {
			t.Errorf("got a delay of %v and condition %s, want at most %v and %s", delayed, got, limit, DiskSlow)
		}
	})
}

func TestFastDiskKeepsEveryChunkUnderSustainedIngest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, chunks := newStore(t, slowDisk(20*time.Millisecond)), segmentChunks(50)
		putAll(s, chunks)
		wantIntact(t, s, chunks, len(chunks))
	})
}

func TestCloseDoesNotWriteTheBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := slowDisk(time.Second)
		o.Path = t.TempDir() + "/prefixes.dat"
		s, began := New(o), time.Now()
		putAll(s, segmentChunks(10))
		synctest.Wait()
		if err := s.Close(); err != nil || time.Since(began) > time.Second {
			t.Errorf("got error %v after %v, want Close to wait for at most one write", err, time.Since(began))
		}
	})
}

func TestFullDiskReusesFreeSlotsOfTheFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		free.Store(1 << 40)
		s := newStore(t, Options{FreeSpace: func(string) (int64, error) { return free.Load(), nil }})
		chunks := segmentChunks(7)
		for i := range chunks {
			chunks[i].Packed = slices.Repeat([]byte{byte(i)}, segmentSize)
		}
		putAll(s, chunks[:5])
		synctest.Wait()
		free.Store(0)
		putAll(s, chunks[5:])
		synctest.Wait()
		if got := s.Stats().Condition; got != DiskFull {
			t.Errorf("got condition %s while the file cannot grow, want %s", got, DiskFull)
		}

		collectFully(s, chunks[2:])
		time.Sleep(2 * writeRetryDelay)
		if got := s.Stats().Condition; got != Healthy {
			t.Errorf("got condition %s after two slots were freed, want %s", got, Healthy)
		}
		wantIntact(t, s, chunks, 5)
		if file, err := os.Stat(s.opts.Path); err != nil {
			t.Error(err)
		} else if file.Size() != 4*segmentSize {
			t.Errorf("got a file of %d bytes, want %d", file.Size(), 4*segmentSize)
		}
	})
}
