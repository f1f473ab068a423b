package simulation

import (
	"testing"
	"time"
)

func TestPurge_FailsOnUnmanagedPools(t *testing.T) {
	t.Run("a second adapter of the same type", func(t *testing.T) {
		s := newScript(t, "")
		server := s.addPool("fs", 1)[0]
		s.fill(server, 1)
		server.process.config.Adapter = "fs fs" // as the server lists its adapters
		s.wantPurge("failure, unmanaged mp-2/fs, not_listed mp-2/fs")
	})
	t.Run("an adapter ignores the files of an earlier process", func(t *testing.T) {
		s := newScript(t, "")
		server := s.addPool("nixl_store_dynamic", 1)[0]
		old := s.fill(server, 1)
		server.stop(false)
		server.start()
		s.runFor(10 * time.Second)
		failDeletes(server, old)
		s.fill(server, 1)
		s.wantPurge("failure, unmanaged mp-2/nixl_store_dynamic 100, not_listed mp-2/nixl_store_dynamic")
		s.wantInL2(server, 100)
	})
}

func TestPurge_NamesADisputeAsItsObstacle(t *testing.T) {
	s := newScript(t, "")
	server := s.addPool("fs", 1)[0]
	s.fill(server, 1)
	s.disputed = true
	s.wantPurge("failure, deletes_paused mp-2/fs 100")
	s.wantInL2(server, 100)
}
