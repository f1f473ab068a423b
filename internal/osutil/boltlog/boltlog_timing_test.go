package boltlog

import (
	"fmt"
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// BenchmarkStore appends one entry at a time and compares CPU time and bytes written with
// raft-boltdb.
func BenchmarkStore(b *testing.B) {
	for _, size := range []int{2 << 10, 32 << 10, 256 << 10} {
		for _, name := range []string{"pieces", "raft-boltdb"} {
			b.Run(fmt.Sprintf("%s/%dKiB", name, size>>10), func(b *testing.B) {
				s := benchLog(b, name)
				data := make([]byte, size)
				b.SetBytes(int64(size))
				used := testutil.CPUTime()
				index := uint64(0)
				for b.Loop() {
					index++
					err := s.StoreLogs([]*raft.Log{{Index: index, Term: 1, Data: data, AppendedAt: time.Now()}})
					if err != nil {
						b.Fatal(err)
					}
				}
				b.ReportMetric(float64((testutil.CPUTime()-used).Nanoseconds())/float64(b.N), "cpu-ns/op")
			})
		}
	}
}

// deleteStep is how many entries cluster deletes at a time.
const deleteStep = 64

// BenchmarkStore_Delete deletes deleteStep entries of 256 KiB at the start of the log;
// raft's main loop waits for that.
func BenchmarkStore_Delete(b *testing.B) {
	for _, name := range []string{"pieces", "raft-boltdb"} {
		b.Run(name, func(b *testing.B) {
			s := benchLog(b, name)
			data := make([]byte, 256<<10)
			for i := range uint64(b.N + 1) {
				var logs []*raft.Log
				for k := range uint64(deleteStep) {
					logs = append(logs, &raft.Log{Index: deleteStep*i + k + 1, Data: data})
				}
				if err := s.StoreLogs(logs); err != nil {
					b.Fatal(err)
				}
			}
			used := testutil.CPUTime()
			b.ResetTimer()
			for i := range uint64(b.N) {
				if err := s.DeleteRange(i*deleteStep+1, (i+1)*deleteStep); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64((testutil.CPUTime()-used).Nanoseconds())/float64(b.N), "cpu-ns/op")
		})
	}
}

func benchLog(b *testing.B, name string) (s raft.LogStore) {
	path := filepath.Join(b.TempDir(), "log.db")
	var err error
	if name == "pieces" {
		s, err = Open(path, false)
	} else {
		s, err = raftboltdb.New(raftboltdb.Options{Path: path,
			BoltOptions: &bbolt.Options{NoFreelistSync: true, FreelistType: bbolt.FreelistMapType}})
	}
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { s.(io.Closer).Close() })
	return s
}
