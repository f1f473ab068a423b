package rest

import (
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// Deprecated: use ErrorClass.
type KindOf = ErrorClass

// Done is the released name of RequestObserver.
//
// Deprecated: use RequestObserver.
type Done func(method string, status int, took time.Duration)

// Deprecated: use UnparsableBodyError.
type SenselessError = UnparsableBodyError

// Deprecated: use ShutdownGracePeriod.
const LastWords = ShutdownGracePeriod

// Deprecated: use WaitForConsistency.
func (s *Server) Fresh(w http.ResponseWriter, r *http.Request, q *query) error {
	return s.WaitForConsistency(w, r, q)
}

// Deprecated: use WaitForFreshness.
func (s *Server) FreshAs(w http.ResponseWriter, r *http.Request, q *query) (cluster.Freshness, error) {
	return s.WaitForFreshness(w, r, q)
}

// whereabouts is the released result type of Whereabouts.
type whereabouts replicaInfo

// Deprecated: use ReplicaInfo.
func (s *Server) Whereabouts() (whereabouts, error) {
	info, err := s.ReplicaInfo()
	return whereabouts(info), err
}

// Deprecated: use SetReplicaHeaders.
func (s *Server) SetPlace(h http.Header) { s.SetReplicaHeaders(h) }

// Deprecated: use PrepareErrorResponse.
func (s *Server) Refuse(w http.ResponseWriter, r *http.Request, p *Problem) (status int, detail string) {
	return s.PrepareErrorResponse(w, r, p)
}

// Deprecated: use OverflowsInt64.
func (v Value) Beyond() bool { return v.OverflowsInt64() }

// Deprecated: use IsCrossOriginWrite.
func OfAnotherSite(r *http.Request) bool { return IsCrossOriginWrite(r) }

// Deprecated: use IsWriteFromUntrustedHost.
func UnderAnotherName(r *http.Request, names []string) bool {
	return IsWriteFromUntrustedHost(r, names)
}

// Fields stores the text of each named field of a valid JSON object in values, at the index of its name, or nil if
// the field is absent. If a name is repeated, the last value wins.
//
// Deprecated: use Schema.Find.
func Fields(object []byte, names []string, values [][]byte) {
	fields := make(Schema, len(names))
	for i, name := range names {
		fields[i].Name = name
	}
	for i, found := range fields.Find(object) {
		values[i] = found.Raw
	}
}

// IntOf converts a JSON value to an integer. If the integer overflows int64, beyond is its sign.
//
// Deprecated: use Field.Read.
func IntOf(raw []byte) (v int64, beyond int, fault *Fault) {
	v, large, fault := parseIntValue(raw)
	if large != nil {
		return 0, large.Sign(), nil
	}
	return v, 0, fault
}

// BoolOf converts a JSON value to a bool.
//
// Deprecated: use Field.Read.
func BoolOf(raw []byte) (bool, *Fault) {
	var faults Faults
	b := faults.coerceBool(raw)
	if len(faults) > 0 {
		return false, &faults[0]
	}
	return b, nil
}
