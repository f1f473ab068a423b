package verify

import (
	"errors"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi"
)

// Cluster is the part of kvctrl's REST API that the checks use. All prompts belong to Tenant.
//
// Concurrency: the methods are called from several goroutines at once. They must return when the context of Run ends.
// Errors: an error response of a replica is a *ClusterError.
type Cluster interface {
	// DiagnoseEngines looks a prompt up among the in-process engines, or on one of them if instance is not "".
	DiagnoseEngines(tokens []int64, instance string) (httpapi.Diagnosis, error)
	// DiagnoseServers looks a prompt up among the MP servers.
	DiagnoseServers(tokens []int64) (api.Diagnosis, error)
	// Workers lists the workers of all in-process engines.
	Workers() (httpapi.Workers, error)
	// Copy copies a prompt between the CPU caches of two in-process engines, and waits until it has arrived.
	Copy(source, destination string, tokens []int64) error
}

// ClusterError is an error response of a replica.
type ClusterError struct {
	Status       int
	Code, Detail string
}

func (e *ClusterError) Error() string { return e.Detail }

// asClusterError returns the ClusterError that err wraps, or one with the status 0.
func asClusterError(err error) ClusterError {
	if e, ok := errors.AsType[*ClusterError](err); ok {
		return *e
	}
	return ClusterError{}
}

// explainQuery returns the finding for a failed query.
func explainQuery(err error) *finding {
	advice := "Check that kvctrld status works, and that the cluster serves this engine's mode of LMCache."
	if status := asClusterError(err).Status; status == http.StatusUnauthorized || status == http.StatusForbidden {
		advice = "Use an API token that has the role operate, or the role read with --no-move."
	}
	return doubt("cannot query kvctrl: %v", err).advise(advice)
}
