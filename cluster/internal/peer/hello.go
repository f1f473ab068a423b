package peer

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// The hello: the first messages on every connection to the peer port. The dialer sends
// its identity and the node id that it expects. The acceptor responds with its own
// identity, or with a refusal. Each message is one frame:
//
//	length   2 bytes, big endian, of what follows; at most maxHello
//	version  1 byte
//	fields   each a length of 2 bytes, big endian, and that many bytes
//
// The dialer's fields are: cluster id, node id, peer address, expected node id, run, progress.
// The acceptor's fields are: refusal code ("" = ok), node id, cluster id, reason, run. Releases
// before 0.5 send only the first four. Further fields belong to a later version and are
// skipped. fsm/FORMATS.md specifies the bytes.
const (
	helloVersion = 1
	maxHello     = 1024
	maxReason    = 512
	// MaxAddr limits the length of a peer address, so that every hello fits.
	MaxAddr = 512
)

// hello is the dialer's message.
type hello struct {
	Identity        // without the URL
	Wanted   string // the expected node id, "" for any
	Process  Process
}

// helloResponse is the acceptor's response to a hello.
type helloResponse struct {
	Code      string // rejection code; "" if the connection is accepted
	NodeID    string
	ClusterID string
	Reason    string // message that explains a rejection
	Run       string // see Process
}

// Codes with which an acceptor rejects a hello.
const (
	malformed    = "malformed"     // not a valid hello
	otherVersion = "version"       // a version that this build does not know
	WrongNode    = "wrong-node"    // the address now belongs to another node
	SameNode     = "same-node"     // two replicas with one node id
	WrongCluster = "wrong-cluster" // the dialer is in another cluster
	noCluster    = "no-cluster"    // raft connection from a node in no cluster
	notExpected  = "not-expected"  // raft connection to a node that has not agreed to be in that cluster
	notMember    = "copy"          // raft connection from a process on a copy of a member's data
	tooMany      = "full"          // too many connections
)

// Rejection is the error for a rejected handshake. Both the dialer and the acceptor use it.
type Rejection struct{ helloResponse }

func (e *Rejection) Error() string {
	return fmt.Sprintf("rejected by node %q: %s", e.NodeID, e.Reason)
}

func refuse(code, format string, args ...any) *Rejection {
	reason := fmt.Sprintf(format, args...)
	return &Rejection{helloResponse{Code: code, Reason: reason[:min(len(reason), maxReason)]}}
}

func appendHelloFrame(fields ...string) []byte {
	b := []byte{0, 0, helloVersion}
	for _, f := range fields {
		b = binary.BigEndian.AppendUint16(b, uint16(len(f)))
		b = append(b, f...)
	}
	binary.BigEndian.PutUint16(b, uint16(len(b)-2))
	return b
}

func (h hello) frame() []byte {
	fields := []string{h.ClusterID, h.NodeID, h.PeerAddr, h.Wanted}
	if h.Process.Run != "" {
		fields = append(fields, h.Process.Run, h.Process.Progress.format())
	}
	return appendHelloFrame(fields...)
}

func (w helloResponse) frame() []byte {
	fields := []string{w.Code, w.NodeID, w.ClusterID, w.Reason}
	if w.Run != "" {
		fields = append(fields, w.Run)
	}
	return appendHelloFrame(fields...)
}

var errHelloSize = fmt.Errorf("the handshake message is empty or larger than %d bytes", maxHello)

// readHelloFrame reads one frame. The caller sets the deadline.
func readHelloFrame(r io.Reader) ([]byte, error) {
	var head [2]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	size := int(binary.BigEndian.Uint16(head[:]))
	if size == 0 || size > maxHello {
		return nil, errHelloSize
	}
	b := make([]byte, size)
	if _, err := io.ReadFull(r, b); err != nil {
		return nil, err
	}
	return b, nil
}

var errHelloTruncated = errors.New("the handshake message is truncated")

// helloFields splits a frame into n fields.
func helloFields(frame []byte, n int) ([]string, error) {
	frame = frame[1:] // the version
	fields := make([]string, n)
	for i := range fields {
		if len(frame) < 2 {
			return nil, errHelloTruncated
		}
		size := int(binary.BigEndian.Uint16(frame))
		frame = frame[2:]
		if len(frame) < size {
			return nil, errHelloTruncated
		}
		fields[i] = string(frame[:size])
		frame = frame[size:]
	}
	return fields, nil
}

// parseHello decodes a dialer's message.
func parseHello(frame []byte) (hello, *Rejection) {
	if v := frame[0]; v != helloVersion {
		return hello{}, refuse(otherVersion,
			"the other replica speaks version %d of the peer protocol, this one version %d: run the same release on "+
				"all replicas", v, helloVersion)
	}
	f, err := helloFields(frame, 4)
	if err != nil {
		return hello{}, refuse(malformed, "%v", err)
	}
	h := hello{ClusterID: f[0], NodeID: f[1], PeerAddr: f[2], Wanted: f[3]}
	if f, err := helloFields(frame, 6); err == nil && disk.IDPattern.MatchString(f[4]) {
		if progress, err := parseProgress(f[5]); err == nil {
			h.Process = Process{Run: f[4], Progress: progress}
		}
	}
	switch {
	case h.ClusterID != "" && !disk.IDPattern.MatchString(h.ClusterID):
		return hello{}, refuse(malformed, "cluster id %.64q is not valid", h.ClusterID)
	case !disk.IDPattern.MatchString(h.NodeID):
		return hello{}, refuse(malformed, "node id %.64q is not valid", h.NodeID)
	case h.Wanted != "" && !disk.IDPattern.MatchString(h.Wanted):
		return hello{}, refuse(malformed, "wanted node id %.64q is not valid", h.Wanted)
	case h.PeerAddr == "" || len(h.PeerAddr) > MaxAddr:
		return hello{}, refuse(malformed, "peer address of %d bytes, want 1 to %d", len(h.PeerAddr), MaxAddr)
	}
	return h, nil
}

// parseHelloResponse decodes an acceptor's response.
func parseHelloResponse(frame []byte) (helloResponse, error) {
	// The version is not checked: these four fields never change, so that a refusal
	// because of the version can be read.
	f, err := helloFields(frame, 4)
	if err != nil {
		return helloResponse{}, err
	}
	w := helloResponse{Code: f[0], NodeID: f[1], ClusterID: f[2], Reason: f[3]}
	if f, err := helloFields(frame, 5); err == nil {
		w.Run = f[4]
	}
	hasInvalidCluster := w.ClusterID != "" && !disk.IDPattern.MatchString(w.ClusterID)
	if !disk.IDPattern.MatchString(w.NodeID) || hasInvalidCluster {
		return helloResponse{}, fmt.Errorf("response from node %.64q of cluster %.64q: want valid ids", w.NodeID,
			w.ClusterID)
	}
	return w, nil
}
