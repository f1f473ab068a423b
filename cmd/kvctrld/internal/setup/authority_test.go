package setup

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func runAt(t *testing.T, dir string, r Request, at time.Time) Result {
	t.Helper()
	result, err := Run(dir, r, at)
	if err != nil {
		t.Fatal(err)
	}
	return result
}

func TestRun_RenewsCertificatesInTheirLastThird(t *testing.T) {
	withProxy := threeReplicas
	withProxy.Settings = []string{"in-process=true,advertise-host=kvctrl.example.com"}
	for name, tt := range map[string]struct {
		cluster             Request
		months, wantChanged int
	}{
		"not yet due":  {cluster: threeReplicas, months: 7},
		"expiring":     {cluster: threeReplicas, months: 9, wantChanged: 3},
		"expired":      {cluster: threeReplicas, months: 13, wantChanged: 3},
		"with HAProxy": {cluster: withProxy, months: 9, wantChanged: 4},
		"Kubernetes":   {cluster: Request{Kubernetes: "llm"}, months: 9, wantChanged: 1},
	} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(testutil.MemoryDir(t), "cluster")
			later := now.AddDate(0, tt.months, 0)
			runAt(t, dir, tt.cluster, now)
			result := runAt(t, dir, Request{}, later)
			if len(result.Changed) != tt.wantChanged || (len(result.Warnings) > 0) != (tt.wantChanged > 0) {
				t.Errorf("got %+v, want %d changed directories, and a warning if there are any", result, tt.wantChanged)
			}
			if again := runAt(t, dir, Request{}, later.AddDate(0, 0, 7)); len(again.Changed) > 0 {
				t.Errorf("a week later: got the changes %v, want none", again.Changed)
			}
		})
	}
}

func TestRun_WarnsOfAnExpiringCAUntilItIsReplaced(t *testing.T) {
	for name, at := range map[string]time.Time{"expiring": now.AddDate(9, 10, 0), "expired": now.AddDate(11, 0, 0)} {
		t.Run(name, func(t *testing.T) {
			dir := newCluster(t)
			runAt(t, dir, Request{}, at)
			if got := runAt(t, dir, Request{}, at); !got.CAExpires || len(got.Warnings) != 1 || len(got.Changed) > 0 {
				t.Errorf("got %+v, want a warning about the CA and no change", got)
			}
			runAt(t, dir, Request{RotateCA: stepStart}, at)
			if got := runAt(t, dir, Request{RotateCA: stepSwitch}, at); got.CAExpires || len(got.Warnings) > 0 {
				t.Errorf("with the new CA: got %+v, want no warning", got)
			}
			all := files(t, dir)
			if err := verifyReplicas(all, all, at.AddDate(0, 11, 0)); err != nil {
				t.Error(err)
			}
		})
	}
}
