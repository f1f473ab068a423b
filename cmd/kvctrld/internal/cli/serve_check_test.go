package cli

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

func TestCheckConfig_ValidatesSettingsAndTheirFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := testcert.New(t, "ours")
	cert, key := ca.Leaf()
	_, otherKey := ca.Leaf()
	// The words in capitals stand for the paths of these files.
	expand := strings.NewReplacer(
		"CERT", cert,
		"OTHERKEY", otherKey,
		"KEY", key,
		"OTHERCA", testcert.New(t, "theirs").File,
		"CA", ca.File,
		"JUNK", tempFile(t, "junk: [\n"),
		"BLANK", tempFile(t, "backup-dir:\n"),
		"MAP", tempFile(t, `servers: {mp-1: {pods: ["10.0.0.5:8000"]}}`),
	)
	for args, want := range map[string]struct {
		code int    // exit code
		text string // part of the output
	}{
		"":                                   {0, "is valid."},
		"--coordinator-port 9300 port=9100":  {0, "is valid."},
		"--kv-events-map MAP --backup-dir b": {0, "is valid."},
		"--tls-cert CERT --tls-key KEY --tls-ca CA":                {0, "is valid."},
		"--peer-tls-cert CERT --peer-tls-key KEY --peer-tls-ca CA": {0, "is valid."},
		"coordinator --port 9000 --chunk-size 512":                 {0, "is valid."},
		"--config BLANK":                                        {0, "no scheduled backups"},
		"--peer-addr 10.0.0.1:9400 --strict":                    {0, "listens only on 10.0.0.1"},
		"--auth-file=":                                          {2, "authentication would be off"},
		"--auth-file JUNK --peer-addr kv:1":                     {2, "--trust-peer-network"},
		"--config BLANK --strict":                               {2, "has 1 warning"},
		"coordinator --l2-limit 1TB,s3=9TB":                     {0, "each s3 pool is limited to 9TB"},
		"--config missing":                                      {2, "missing"},
		"--port 70000":                                          {2, "port is 70000"},
		"--no-such-flag":                                        {2, "no-such-flag"},
		"coordinator --monitor-port 1":                          {2, "monitor-port"},
		"--node-id a/b":                                         {2, "node id"},
		"--peer-addr 0.0.0.0:9400":                              {2, "peer-advertise"},
		"--coordinator-port 9000":                               {2, "are both 9000"},
		"--port 9400":                                           {2, "are both 9400"},
		"--auth-file missing":                                   {2, "auth-file"},
		"--auth-file JUNK":                                      {2, "auth-file"},
		"--token-file missing":                                  {2, "token-file"},
		"coordinator --api-key-file missing":                    {2, "api-key-file"},
		"--kv-events-map JUNK":                                  {2, "kv-events-map"},
		"--vllm-events JUNK":                                    {2, "line"},
		"--join-ca JUNK":                                        {2, "no certificate"},
		"--data-dir JUNK":                                       {2, "data-dir"},
		"--backup-dir JUNK/below":                               {2, "backup-dir"},
		"--tls-cert CERT --tls-key OTHERKEY":                    {2, "certificate"},
		"--kv-events-map MAP --kv-events-connect http://router": {2, "kv-events-connect"},
		"--peer-tls-cert CERT --peer-tls-key KEY --peer-tls-ca OTHERCA": {2, "peer TLS"},
		"coordinator --checkpoint-path JUNK":                            {2, "/file"},
	} {
		words := []string{"check-config"}
		for word := range strings.FieldsSeq(args) {
			words = append(words, expand.Replace(word))
		}
		code, stdout, stderr := kvctrld(words...)
		if code != want.code || !strings.Contains(stdout+stderr, want.text) {
			t.Errorf("check-config %s: got exit code %d and %q, want %d and %q",
				args, code, stdout+stderr, want.code, want.text)
		}
	}
	if created, _ := os.ReadDir("."); len(created) > 0 {
		t.Errorf("check-config created %v", created)
	}
}

func TestCheckConfig_LeavesARunningReplicaAlone(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	dir := t.TempDir()
	files := []string{"cluster-id", "log.db", "prefixes.dat"}
	for _, name := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("in-use\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	checkExit(t, 0, "", "check-config", "--host", "127.0.0.1", "--port", portOf(listener.Addr().String()),
		"--data-dir", dir)
	for _, name := range files {
		if content, err := os.ReadFile(filepath.Join(dir, name)); string(content) != "in-use\n" {
			t.Errorf("%s: got %q and error %v, want the file unchanged", name, content, err)
		}
	}
	if entries, _ := os.ReadDir(dir); len(entries) != len(files) {
		t.Errorf("got %v in the data directory, want no new file", entries)
	}
}

func TestLogLevel_IsSharedByBothPorts(t *testing.T) {
	engines, servers := startRealReplica(t)
	httpGet(t, servers+"/loglevel?logger_name=root&level=ERROR")
	for _, url := range []string{engines, servers} {
		if got := string(httpGet(t, url+"/loglevel")); !strings.HasSuffix(got, "ERROR") {
			t.Errorf("GET %s/loglevel: got %q, want ERROR", url, got)
		}
	}
}
