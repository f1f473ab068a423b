package servers

import (
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestStatus_AllReadersTogetherSendFewRequestsToOneServer(t *testing.T) {
	withJobFleet(t, 3, nil, func(f *jobFleet) {
		f.onServer(0).store(promptRange(1, 16))
		f.onServer(2).store(promptRange(20, 24))
		var requests atomic.Int64
		f.setIntercept(func(server string, r *http.Request, _ *plan.Prompt) (*http.Response, error) {
			if server != serverID(1) || r.URL.Path != "/status" {
				return nil, nil
			}
			requests.Add(1)
			return cannedResponse(http.StatusOK, `{"storage_manager":{"l1_manager":{"temporary_count":5}}}`), nil
		})
		for n := 1; n <= 16; n++ {
			go func() { _ = f.Move(f.t.Context(), f.newMove(NewEventID("move"), 0, 1, testPrompt(n))) }()
		}
		f.drain(2)
		target, _ := f.dir.Server(serverID(1))
		began := time.Now()
		for time.Since(began) < 20*time.Second {
			_, _ = f.opts.Client.CountL1(f.t.Context(), target)
		}
		if rate := float64(requests.Load()) / time.Since(began).Seconds(); rate > 3.5 {
			t.Errorf("got %.1f status requests per second, want at most 3.5", rate)
		}
	})
}

func TestStatus_HasTheServersTime(t *testing.T) {
	withJobFleet(t, 3, nil, func(f *jobFleet) {
		want := time.Date(2031, 2, 3, 4, 5, 6, 0, time.UTC)
		f.setIntercept(func(string, *http.Request, *plan.Prompt) (*http.Response, error) {
			response := cannedResponse(http.StatusOK, `{}`)
			response.Header = http.Header{"Date": {want.Format(http.TimeFormat)}}
			return response, nil
		})
		server, _ := f.dir.Server(serverID(0))
		if got := client.Status(f.t.Context(), f.opts.Client, server).ServerTime; !got.Equal(want) {
			f.t.Errorf("got %v, want %v", got, want)
		}
	})
}
