package app

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

func TestDisconnectWhilePartitioned_BacksOffAndSparesALeaderlessReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		connectivity := func() cluster.Connectivity {
			seconds := time.Since(start).Seconds()
			inFirstPartition := 10 <= seconds && seconds < 40
			inSecondPartition := 100 <= seconds && seconds < 105
			if inFirstPartition || inSecondPartition {
				return cluster.Partitioned
			}
			return cluster.Leaderless
		}
		var got []float64
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		disconnect := func() { got = append(got, time.Since(start).Seconds()) }
		disconnectWhilePartitioned(ctx, connectivity, []func(){disconnect})
		// The delays are 3, 6 and 12 s in the first partition, and start again at 3 s in the second.
		if want := []float64{13, 19, 31, 103}; !slices.Equal(got, want) {
			t.Errorf("seconds of the disconnects: got %v, want %v", got, want)
		}
	})
}

func TestCheckReplicaReady_TrustsOnlyTheExpectedReplica(t *testing.T) {
	for _, tt := range []struct {
		responder          string
		status             int
		wantReady, wantErr bool
	}{
		{responder: "n2", status: http.StatusOK, wantReady: true},
		{responder: "n2", status: http.StatusServiceUnavailable},
		{responder: "other", status: http.StatusOK, wantErr: true},
		{responder: "", status: http.StatusServiceUnavailable, wantErr: true}, // a proxy
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set(rest.HeaderNode, tt.responder)
			w.WriteHeader(tt.status)
		}))
		config := Config{ReplicaClient: func() (*http.Client, error) { return server.Client(), nil }}
		ready, err := config.checkReplicaReady(t.Context(), "n2", server.URL)
		server.Close()
		if ready != tt.wantReady || (err != nil) != tt.wantErr {
			t.Errorf("%d from %q: got ready=%t and error %v, want ready=%t and an error: %t",
				tt.status, tt.responder, ready, err, tt.wantReady, tt.wantErr)
		}
	}
}
