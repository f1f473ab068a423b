package setup

import (
	"maps"
	"testing"
	"time"
)

func TestApply_SettingSyntax(t *testing.T) {
	for argument, want := range map[string]settingMap{
		"--l2-limit=5GiB":                      {"l2-limit": "5GiB"},
		"backup-dir=/x,backup-keep=3":          {"backup-dir": "/x", "backup-keep": "3"},
		"backup-dir=/x,y, --backup_keep=3":     {"backup-dir": "/x,y", "backup-keep": "3"},
		"l2-limit=5GiB,s3=1TiB,l2-max-idle=7d": {"l2-limit": "5GiB,s3=1TiB", "l2-max-idle": "7d"},
		"monitor-ports=pull=1,reply=2":         {"monitor-ports": "pull=1,reply=2"},
		"hash=builtin@seed=0,py310":            {"hash": "builtin@seed=0,py310"},
		"l2-limit=,KVCTRL_CHUNK_SIZES=64,128":  {"chunk-sizes": "64,128"},
	} {
		var c cluster
		if err := c.apply(nil, Request{Settings: []string{argument}}); err != nil || !maps.Equal(c.Settings, want) {
			t.Errorf("--set %s: got %v and error %v, want %v", argument, c.Settings, err, want)
		}
	}
}

func TestRun_InProcessEnginesExpire(t *testing.T) {
	dir := newCluster(t)
	run(t, dir, Request{Settings: []string{"in-process=true,advertise-host=lb,host=::"}})
	c := replicaConfig(t, dir, "n1")
	if c.HealthCheckInterval != time.Minute {
		t.Errorf("got health-check-interval %v, want 1m", c.HealthCheckInterval)
	}
	if c.Coordinator.Addr != "[::]:9300" {
		t.Errorf("got the address %q for MP servers, want the port of the join URLs", c.Coordinator.Addr)
	}
}
