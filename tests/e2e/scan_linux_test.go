package e2e

import (
	"bufio"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

var (
	scanFiles   = flag.Int("scan.files", 1_000_000, "number of files in BenchmarkScan")
	scanTenants = flag.Int("scan.tenants", 30_000, "number of tenants that the files belong to")
)

// scanResult is the output of kvctrld scan --json.
type scanResult struct{ Files, Foreign, Added, Removed int }

func chunkFile(dir string, n int) string {
	const name, ranks = "meta-llama-SEP-Llama-3.1-70B-Instruct@0x08%02x08%02[1]x@0@%x@tenant-%08d.data", 8
	chunk := n / ranks
	return filepath.Join(dir, fmt.Sprintf(name, n%ranks, sha256.Sum256(fmt.Append(nil, chunk)), chunk%*scanTenants))
}

// writeChunkFiles creates sparse files, so that a million of them take no space.
func writeChunkFiles(t testing.TB, dir string, from, to int) {
	t.Helper()
	for n := from; n < to; n++ {
		path := chunkFile(dir, n)
		if err := errors.Join(os.WriteFile(path, nil, 0o644), os.Truncate(path, 4096)); err != nil {
			t.Fatal(err)
		}
	}
}

// registerDisk registers the MP server mp-1 with an fs adapter. Nothing listens on its port.
func registerDisk(t testing.TB, client *http.Client, url, token string) {
	t.Helper()
	post := func(path, body string) {
		Eventually(t, formTimeout, "POST "+path, func() error {
			req, err := http.NewRequest(http.MethodPost, url+path, strings.NewReader(body))
			if err != nil {
				return err
			}
			req.Header = http.Header{"Content-Type": {"application/json"}, "Authorization": {"Bearer " + token}}
			resp, err := client.Do(req)
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return fmt.Errorf("status %d", resp.StatusCode)
			}
			return nil
		})
	}
	defer client.CloseIdleConnections()
	post("/instances", fmt.Sprintf(`{"instance_id":"mp-1","ip":"127.0.0.1","http_port":%d}`, FreePorts(t, 1)))
	post("/events", `{"batches":[{"instance_id":"mp-1","incarnation":1,"seq":1,"event_type":"config","tier":"l2",`+
		`"backend":"fs","shared":false,"ts":1,"entries":[],"capacity_bytes":0,"capacity_revision":1}]}`)
}

func scanCommand(t testing.TB, addrs, dir string, args ...string) *exec.Cmd {
	cmd := exec.Command(Binary(t), append([]string{"scan", dir, "--instance=mp-1", "--addr", addrs}, args...)...)
	cmd.Env, cmd.SysProcAttr = cleanEnv(), sysProcAttr()
	return cmd
}

// awaitScan repeats a scan until it succeeds.
func awaitScan(t testing.TB, addrs, dir string, args ...string) (result scanResult, state *os.ProcessState) {
	t.Helper()
	Eventually(t, formTimeout, "a scan", func() error {
		cmd := scanCommand(t, addrs, dir, append(args, "--json")...)
		var stderr strings.Builder
		cmd.Stderr = &stderr
		output, err := cmd.Output()
		state = cmd.ProcessState
		if err != nil {
			return fmt.Errorf("%w: %s", err, &stderr)
		}
		return json.Unmarshal(output, &result)
	})
	return result, state
}

func TestScan_SidecarOutlivesTheLeader(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	leader, followers := c.Roles()
	addrs := strings.Join([]string{leader.URL(""), followers[0].URL(""), followers[1].URL("")}, ",")
	registerDisk(t, &http.Client{Timeout: requestTimeout}, leader.URL(""), "")
	dir := t.TempDir()
	writeChunkFiles(t, dir, 0, 100)
	awaitScan(t, addrs, dir)
	awaitKeys := func(want int) {
		t.Helper()
		Eventually(t, formTimeout, "the index", func() error {
			_, body := doRequest(t, http.MethodGet, followers[0].URL("/directory/stats"), "")
			if !strings.Contains(body, fmt.Sprintf(`"l2_count":%d,`, want)) {
				return fmt.Errorf("got %s, want %d keys in L2", body, want)
			}
			return nil
		})
	}
	awaitKeys(100)

	wantCLI(t, addrs, 1, []string{"no such file"}, "scan", filepath.Join(dir, "nope"), "--instance=mp-1")
	wantCLI(t, addrs, 1, []string{"0 of the 100 files", "--force"}, "scan", t.TempDir(), "--instance=mp-1")
	wantCLI(t, addrs, 1, []string{`no MP server named "mp-2"`}, "scan", dir, "--instance=mp-2")
	wantCLI(t, addrs, 1, []string{"no fs_native adapter"}, "scan", dir, "--instance=mp-1", "--adapter=fs_native")
	wantCLI(t, addrs, 2, []string{"--instance is required"}, "scan", dir)
	awaitKeys(100)

	sidecar := scanCommand(t, addrs, dir, "--every=1s")
	output, err := sidecar.StdoutPipe()
	if err == nil {
		err = sidecar.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	defer time.AfterFunc(5*formTimeout, func() { _ = sidecar.Process.Kill() }).Stop()
	defer func() {
		_ = sidecar.Process.Signal(syscall.SIGTERM)
		if err := sidecar.Wait(); err != nil {
			t.Errorf("after SIGTERM, the sidecar ended with %v, want exit code 0", err)
		}
	}()
	if line, _ := bufio.NewReader(output).ReadString('\n'); !strings.HasPrefix(line, "mp-1/fs: 100 files; 0 added") {
		t.Errorf("got the output %q, want 100 files and no change", line)
	}
	leader.Kill()
	writeChunkFiles(t, dir, 100, 150)
	if err := os.Remove(chunkFile(dir, 0)); err != nil {
		t.Fatal(err)
	}
	awaitKeys(149)
	c.Converge()
}

// LMCache creates its directory when it starts, which in Kubernetes is after the sidecar has started.
func TestScan_SidecarWaitsForItsDirectory(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	registerDisk(t, &http.Client{Timeout: requestTimeout}, r.URL(""), "")
	prepared, dir := t.TempDir(), filepath.Join(t.TempDir(), "l2")
	writeChunkFiles(t, prepared, 0, 3)

	sidecar := scanCommand(t, r.URL(""), dir, "--every=1s")
	stdout, outErr := sidecar.StdoutPipe()
	stderr, errErr := sidecar.StderrPipe()
	if err := errors.Join(outErr, errErr, sidecar.Start()); err != nil {
		t.Fatal(err)
	}
	defer time.AfterFunc(5*formTimeout, func() { _ = sidecar.Process.Kill() }).Stop()
	defer func() {
		_ = sidecar.Process.Kill()
		_ = sidecar.Wait()
	}()
	if line, _ := bufio.NewReader(stderr).ReadString('\n'); !strings.Contains(line, "retrying") {
		t.Fatalf("got the message %q, want one about a retry", line)
	}
	if err := syscall.Rename(prepared, dir); err != nil {
		t.Fatal(err)
	}
	if line, _ := bufio.NewReader(stdout).ReadString('\n'); !strings.HasPrefix(line, "mp-1/fs: 3 files; 3 added") {
		t.Errorf("got the output %q, want 3 added files", line)
	}
}

func TestScan_WithAuthenticationAndTLS(t *testing.T) {
	t.Parallel()
	home, dir := t.TempDir(), t.TempDir()
	ca := testcert.New(t, "scan")
	cert, key := ca.Leaf()
	for _, role := range []string{"read", "operate"} {
		if err := os.WriteFile(filepath.Join(home, role), []byte(role), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	r := Start(t, Options{Coordinator: true, NoWait: true, Args: []string{
		"--auth-file", apidoc.AuthFile(t), "--tls-cert", cert, "--tls-key", key, "--instance-timeout", "600",
	}})
	url := strings.Replace(r.URL(""), "http:", "https:", 1)
	client := &http.Client{Timeout: requestTimeout, Transport: &http.Transport{TLSClientConfig: trusting(t, ca)}}
	registerDisk(t, client, url, "operate")
	writeChunkFiles(t, dir, 0, 3)

	got, _ := awaitScan(t, url, dir, "--cacert", ca.File, "--token-file", filepath.Join(home, "operate"))
	if got.Added != 3 {
		t.Errorf("got %+v, want 3 added files", got)
	}
	writeChunkFiles(t, dir, 3, 4)
	wantCLI(t, url, 1, []string{"403"}, "scan", dir, "--instance=mp-1", "--cacert", ca.File,
		"--token-file", filepath.Join(home, "read"))
}

// BenchmarkScan measures the scan process in three cases: no file is indexed, all are, and all are gone.
func BenchmarkScan(b *testing.B) {
	r := Start(b, Options{Coordinator: true, Args: []string{"--instance-timeout", "3600"}})
	registerDisk(b, &http.Client{Timeout: requestTimeout}, r.URL(""), "")
	full, empty := b.TempDir(), b.TempDir()
	writeChunkFiles(b, full, 0, *scanFiles)
	for b.Loop() {
		for _, tt := range []struct {
			name, dir string
			want      scanResult
		}{
			{"first", full, scanResult{Files: *scanFiles, Added: *scanFiles}},
			{"unchanged", full, scanResult{Files: *scanFiles}},
			{"emptied", empty, scanResult{Removed: *scanFiles}},
		} {
			started := time.Now()
			got, state := awaitScan(b, r.URL(""), tt.dir, "--force")
			if got != tt.want {
				b.Fatalf("%s: got %+v, want %+v", tt.name, got, tt.want)
			}
			b.ReportMetric(time.Since(started).Seconds(), tt.name+"-s")
			b.ReportMetric((state.UserTime() + state.SystemTime()).Seconds(), tt.name+"-cpu-s")
			b.ReportMetric(float64(state.SysUsage().(*syscall.Rusage).Maxrss)/1024, tt.name+"-MiB")
		}
	}
}
