package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/backup"
	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var codeBackup = rest.Define("bad_backup", rest.KindOf{Status: http.StatusBadRequest})

// pieceBytes is how much of a backup must pass within the time that other requests have in all.
const pieceBytes = 256 << 10

// keeper is a Node whose state can be saved and replaced, as that of *cluster.Node can.
type keeper interface {
	backup.Source
	ReplaceState(ctx context.Context, snapshot io.Reader) (index uint64, err error)
}

func (s *Server) keeper() (keeper, error) {
	if k, ok := s.opts.Node.(keeper); ok {
		return k, nil
	}
	return nil, &rest.Problem{Code: rest.CodeNotReady, Detail: "this replica does not support backups"}
}

// backup streams a backup of this replica's state.
func (s *Server) backup(w http.ResponseWriter, r *http.Request) error {
	node, err := s.keeper()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), rest.MaxTimeout)
	defer cancel()
	b, err := backup.Take(ctx, node)
	if err != nil {
		return err
	}
	defer b.Close()
	h := w.Header()
	h.Set("Content-Type", "application/octet-stream")
	h.Set("Content-Disposition", fmt.Sprintf("attachment; filename=kvctrl-%d.backup", b.Index))
	h.Set("Content-Length", strconv.FormatInt(b.Size, 10))
	h.Set(rest.HeaderIndex, strconv.FormatUint(b.Index, 10))
	control := http.NewResponseController(w)
	for buf := make([]byte, pieceBytes); ; {
		n, err := io.ReadFull(b, buf)
		if n > 0 {
			_ = control.SetWriteDeadline(time.Now().Add(s.WriteTimeout)) // not every writer has one
			if _, err := w.Write(buf[:n]); err != nil {
				panic(http.ErrAbortHandler) // the client is gone
			}
		}
		switch {
		case errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF):
			return nil
		case err != nil:
			s.Logger.Error("backup download aborted: cannot read the snapshot", "index", b.Index, "error", err)
			panic(http.ErrAbortHandler) // the client sees that bytes are missing
		}
	}
}

// restore replaces the state of the cluster with the backup in the request's body.
func (s *Server) restore(w http.ResponseWriter, r *http.Request) error {
	node, err := s.keeper()
	if err != nil {
		return err
	}
	own := s.opts.Node.Identity().ClusterID
	if id, _ := rest.QueryOf(r).Get("replace"); id != own || own == "" {
		return rest.Problemf(rest.CodeConflict,
			"a restore replaces the entire state of cluster %q: confirm it with replace=%s", own, own)
	}
	body := &steadyBody{ReadCloser: r.Body, control: http.NewResponseController(w), limit: s.BodyTimeout}
	head, err := backup.ReadHeader(body)
	if err != nil {
		return badBackup(body, err)
	}
	s.Logger.Warn("replacing the cluster's state from a backup",
		"from_cluster", head.ClusterID, "created", head.Made, "client", clientOf(callerOf(r), r))
	index, err := node.ReplaceState(r.Context(), body)
	if err != nil {
		return badBackup(body, err)
	}
	s.SetPlace(w.Header())
	type origin struct {
		ClusterID string    `json:"cluster_id"`
		Made      time.Time `json:"made"`
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Index  uint64 `json:"index"`
		Backup origin `json:"backup"`
	}{index, origin{head.ClusterID, head.Made}})
}

// badBackup says whether the backup is at fault, or how it arrived.
func badBackup(body *steadyBody, err error) error {
	switch {
	case body.failed != nil:
		return rest.Problemf(rest.CodeBadBody, "the backup upload is incomplete, and nothing was changed: %v",
			body.failed)
	case errors.Is(err, backup.ErrFormat), errors.Is(err, cluster.ErrBackup):
		return rest.Problemf(codeBackup, "nothing was changed: %v", err)
	}
	return err
}

// steadyBody limits the time for each piece of a body, and not for all of it.
type steadyBody struct {
	io.ReadCloser
	control *http.ResponseController
	limit   time.Duration
	failed  error
}

func (b *steadyBody) Read(p []byte) (int, error) {
	_ = b.control.SetReadDeadline(time.Now().Add(b.limit)) // not every writer has one
	n, err := b.ReadCloser.Read(p)
	// While nothing is read, net/http watches the connection: a deadline would look like its end.
	_ = b.control.SetReadDeadline(time.Time{})
	if err != nil && !errors.Is(err, io.EOF) {
		b.failed = err
	}
	return n, err
}
