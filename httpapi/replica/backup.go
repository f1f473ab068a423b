package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/backup"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var codeBadBackup = rest.Define("bad_backup", rest.ErrorClass{Status: http.StatusBadRequest})

// downloadChunkBytes is the amount of a backup that a client must receive within each WriteTimeout.
const downloadChunkBytes = 256 << 10

// handleBackup handles GET /admin/backup by streaming a backup of this replica's state.
func (s *Server) handleBackup(w http.ResponseWriter, r *http.Request) error {
	ctx, cancel := context.WithTimeout(r.Context(), rest.MaxTimeout)
	defer cancel()
	stream, err := backup.Take(ctx, s.opts.Node)
	if err != nil {
		return err
	}
	defer stream.Close()
	h := w.Header()
	h.Set("Content-Type", "application/octet-stream")
	h.Set("Content-Disposition", fmt.Sprintf("attachment; filename=kvctrl-%d.backup", stream.Index))
	h.Set("Content-Length", strconv.FormatInt(stream.Size, 10))
	h.Set(rest.HeaderIndex, strconv.FormatUint(stream.Index, 10))
	control := http.NewResponseController(w)
	buf := make([]byte, downloadChunkBytes)
	for {
		n, err := io.ReadFull(stream, buf)
		if n > 0 {
			_ = control.SetWriteDeadline(time.Now().Add(s.WriteTimeout)) // unsupported only without a connection
			if _, err := w.Write(buf[:n]); err != nil {
				panic(http.ErrAbortHandler) // The client has disconnected.
			}
		}
		switch {
		case errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF):
			return nil
		case err != nil:
			s.Logger.Error("backup download aborted: cannot read the snapshot", "index", stream.Index, "error", err)
			panic(http.ErrAbortHandler) // The client detects the truncated response.
		}
	}
}

// handleRestore handles POST /admin/restore, which replaces the cluster's state with the backup in the request body.
func (s *Server) handleRestore(w http.ResponseWriter, r *http.Request) error {
	clusterID := s.opts.Node.Identity().ClusterID
	if id, _ := rest.QueryOf(r).Get("replace"); id != clusterID || clusterID == "" {
		return rest.Problemf(rest.CodeConflict,
			"a restore replaces the entire state of cluster %q: confirm it with replace=%s", clusterID, clusterID)
	}
	body := &idleTimeoutReader{ReadCloser: r.Body, control: http.NewResponseController(w), timeout: s.BodyTimeout}
	header, err := backup.ReadHeader(body)
	if err != nil {
		return restoreError(body, err)
	}
	s.Logger.Warn("replacing the cluster's state from a backup",
		"from_cluster", header.ClusterID, "created", header.Made, "client", clientName(callerOf(r), r))
	index, err := s.opts.Node.ReplaceState(r.Context(), body)
	if err != nil {
		return restoreError(body, err)
	}
	s.SetReplicaHeaders(w.Header())
	type origin struct {
		ClusterID string    `json:"cluster_id"`
		Made      time.Time `json:"made"`
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Index  uint64 `json:"index"`
		Backup origin `json:"backup"`
	}{Index: index, Backup: origin{ClusterID: header.ClusterID, Made: header.Made}})
}

// restoreError converts a failed restore's error to a 400 if the upload was incomplete or the backup is invalid.
// Other errors are returned unchanged.
func restoreError(body *idleTimeoutReader, err error) error {
	switch {
	case body.readErr != nil:
		return rest.Problemf(rest.CodeBadBody, "the backup upload is incomplete, and nothing was changed: %v",
			body.readErr)
	case errors.Is(err, backup.ErrFormat), errors.Is(err, cluster.ErrBackup):
		return rest.Problemf(codeBadBackup, "nothing was changed: %v", err)
	}
	return err
}

// idleTimeoutReader is a request body with a timeout for each Read instead of a deadline for the whole body, so
// that a large upload can take any time while it makes progress.
type idleTimeoutReader struct {
	io.ReadCloser
	control *http.ResponseController
	timeout time.Duration
	// readErr is the last read error other than io.EOF.
	readErr error
}

func (b *idleTimeoutReader) Read(p []byte) (int, error) {
	_ = b.control.SetReadDeadline(time.Now().Add(b.timeout)) // unsupported only without a connection
	n, err := b.ReadCloser.Read(p)
	// Between reads, net/http watches the connection and would treat an expired deadline as a disconnect.
	_ = b.control.SetReadDeadline(time.Time{})
	if err != nil && !errors.Is(err, io.EOF) {
		b.readErr = err
	}
	return n, err
}
