package api

import (
	"cmp"
	"fmt"
	"math"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// An engine does not start unless the coordinator confirms its chunk size. Its MP server asks once, and waits for up
// to 10 s. The first size is the fleet's. Another one takes its place when no server is registered, or if an
// administrator says so.

// sizeErrors are the statuses of requests that name a chunk size.
var sizeErrors = []int{400, 409, 413, 422, 503}

// sizeRoutes are the endpoints for the fleet's chunk size.
func (s *Server) sizeRoutes() []replica.Route {
	return []replica.Route{
		{Method: "PUT", Path: "/config/chunk-size", Fleet: true, Fields: s.bindChunkSize, Body: bodyChunkSize,
			Answer: "ChunkSize", Errors: sizeErrors, Summary: "Make a chunk size the fleet's, or confirm that it is"},
		s.read("/admin/chunk-size", s.showChunkSize, "ChunkSize",
			"The fleet's chunk size, or 0 until the first engine has decided"),
		{Method: "POST", Path: "/admin/chunk-size", Fields: s.setChunkSize, Body: bodyChunkSize, Answer: "ChunkSize",
			Errors:  sizeErrors,
			Summary: "Give the fleet another chunk size. What was known of chunks is dropped; quotas and pins stay"},
	}
}

// bindWait is how long the first binding waits for a leader. It outlasts a failover on a busy
// machine, because a refusal here is an engine that does not start. The MP server does nothing
// else while it waits, but no engine uses it before it has its chunk size.
const bindWait = 5 * time.Second

var bodyChunkSize = rest.Schema{
	{Name: "chunk_size", Kind: rest.KindInt, Required: true, Least: 1, Most: math.MaxInt64, Doc: "Tokens per chunk."},
}

// bindChunkSize confirms a size that is bound already at once, from this replica's state:
// it needs no leader. A replica that is behind may confirm the former size for a moment after a change; the server's
// next registration is refused then.
func (s *Server) bindChunkSize(w http.ResponseWriter, r *http.Request, vs rest.Values) (err error) {
	size, bound := vs["chunk_size"].Int(), s.opts.Directory.ChunkSize()
	if bound == 0 {
		if err := s.allowed(r, "", size); err != nil {
			return err
		}
		bound, err = propose(s, w, r, bindWait, fmt.Sprintf("binding chunk size %d", size),
			coordinator.EncodeBindChunkSize(size), coordinator.DecodeBound)
		bound = cmp.Or(bound, s.opts.Directory.ChunkSize()) // another server may have bound it meanwhile
		if bound == 0 {
			return err
		}
		if err == nil && bound == size {
			s.Logger.Info("the fleet's chunk size is bound", "chunk_size", size, "asked_by", s.who(r, ""))
		}
	}
	if err := s.agree(w, r, "", bound, size); err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, map[string]int64{"chunk_size": size})
}

// agree refuses a server whose chunk size is not the fleet's. If no server is registered, it becomes that.
func (s *Server) agree(w http.ResponseWriter, r *http.Request, id string, bound, size int64) error {
	if bound != size && size >= s.opts.ChunkSize && len(s.opts.Directory.Members().IDs) == 0 &&
		s.opts.State.Registry().Level() >= registry.Level3 {
		if now, err := s.changeSize(w, r, size, false); err == nil {
			bound = now
		}
	}
	if bound != size {
		return s.conflict(r, id, otherSize(bound, size))
	}
	return nil
}

func (s *Server) showChunkSize(w http.ResponseWriter, r *http.Request) error {
	return s.WriteJSON(w, http.StatusOK, map[string]int64{"chunk_size": s.opts.Directory.ChunkSize()})
}

// setChunkSize changes the fleet's chunk size for an administrator.
func (s *Server) setChunkSize(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	size, err := s.changeSize(w, r, vs["chunk_size"].Int(), true)
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, map[string]int64{"chunk_size": size})
}

func (s *Server) changeSize(w http.ResponseWriter, r *http.Request, size int64, force bool) (now int64, err error) {
	before := s.opts.Directory.ChunkSize()
	now, err = propose(s, w, r, bindWait, fmt.Sprintf("changing the chunk size to %d", size),
		coordinator.EncodeChangeChunkSize(size, force), coordinator.DecodeBound)
	if err == nil && now == size && before != size {
		s.Logger.Warn("the fleet has another chunk size: what was known of chunks is dropped",
			"chunk_size", size, "before", before, "asked_by", s.who(r, ""))
	}
	return now, err
}

// allowed returns an error if a size that nobody has bound is below the least
// (Options.ChunkSize). This replica may not know yet that it is bound, so it makes sure
// before it refuses.
func (s *Server) allowed(r *http.Request, id string, size int64) error {
	if size >= s.opts.ChunkSize || s.opts.Directory.ChunkSize() != 0 {
		return nil
	}
	if err := s.UpToDate(r, bindWait); err != nil {
		return err
	}
	if s.opts.Directory.ChunkSize() != 0 {
		return nil
	}
	return s.conflict(r, id, fmt.Sprintf("Chunk size %d is smaller than the coordinator's configured minimum %d", size,
		s.opts.ChunkSize))
}

func otherSize(bound, size int64) string {
	return fmt.Sprintf("Coordinator is already bound to chunk size %d; use a separate coordinator for a fleet "+
		"requiring chunk size %d", bound, size)
}

// conflict refuses a chunk size in LMCache's words. The server's log shows only the status
// to its operator, so ours says which server it is.
func (s *Server) conflict(r *http.Request, id, detail string) error {
	s.Logger.Warn("an MP server was refused: its engines cannot start, or it stays unregistered; kvctrld chunk-size "+
		"changes the fleet's", "server", s.who(r, id), "reason", detail)
	return &rest.Problem{Code: rest.CodeConflict, Detail: detail, Plain: true}
}

// who describes the server that sent a request: its id if it said so, or else its address
// with the ids that are registered there.
func (s *Server) who(r *http.Request, id string) string {
	host, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		host = r.RemoteAddr
	}
	if id != "" {
		return fmt.Sprintf("%q at %s", id, host)
	}
	var there []string
	for _, m := range s.opts.Directory.At(host, 0) {
		if len(there) < 8 {
			there = append(there, fmt.Sprintf("%q", m.ID))
		}
	}
	if len(there) == 0 {
		return host
	}
	return fmt.Sprintf("%s (%s)", host, strings.Join(there, ", "))
}
