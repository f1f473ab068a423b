package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// simulateBeside runs kvctrld simulate until the returned function is called.
func simulateBeside(t *testing.T, args ...string) (stop func()) {
	t.Helper()
	cmd := exec.Command(Binary(t), append([]string{"simulate"}, args...)...)
	cmd.SysProcAttr = sysProcAttr()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ended := false
	stop = func() {
		if !ended {
			ended = true
			_ = cmd.Process.Signal(os.Interrupt)
			_ = cmd.Wait()
		}
	}
	t.Cleanup(stop)
	return stop
}

// TestBackup_RoundTrips backs up a cluster that serves both planes under load. It restores the backup into the same
// cluster while the leader is killed, and then into new clusters of one and of three replicas.
func TestBackup_RoundTrips(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	c := StartCluster(t, 2, ClusterOptions{})
	port := FreePorts(t, 1)
	c.Add("--coordinator-port", strconv.Itoa(port))
	c.AwaitMembers(3)
	c.Await()
	var pull, reply []string
	for _, r := range c.Replicas() {
		pull, reply = append(pull, r.PullAddr()), append(reply, r.ReplyAddr())
	}
	stopEngines := simulateBeside(t, "--name", "vllm-", "--pull", strings.Join(pull, ","),
		"--reply", strings.Join(reply, ","), "--prompt", "0..1023", "--rate", "50", "--capacity", "0")
	stopServers := simulateBeside(t, "--mp", "--coordinator", "http://"+addr(port),
		"--prompt", "0..1023", "--rate", "200", "--capacity", "0")
	found := func(r *Replica) func() error {
		return func() error {
			code, out, errs := runCLI(t, r.URL(""), "lookup", "--tokens", "0..1023")
			if code != 0 || !strings.Contains(out, "vllm-0") {
				return fmt.Errorf("the prompt is not found: %s%s", out, errs)
			}
			return nil
		}
	}
	Eventually(t, readyTimeout, "the engines have stored the prompt", found(c.Followers()[0]))
	file := filepath.Join(t.TempDir(), "kvctrl.backup")
	var saved struct {
		ClusterID string `json:"cluster_id"`
		Digest    string
		Bytes     int64
		Workers   int
	}
	Eventually(t, readyTimeout, "a backup of at least 1 MiB, with all four workers", func() error {
		code, out, errs := runCLI(t, c.Followers()[0].URL(""), "backup", file, "--json")
		if code != 0 {
			return fmt.Errorf("backup: %s", errs)
		}
		if err := json.Unmarshal([]byte(out), &saved); err != nil || saved.Bytes < 1<<20 || saved.Workers != 4 {
			return fmt.Errorf("%s (%v)", out, err)
		}
		return nil
	})

	// Restore the backup through a follower, and kill the leader halfway through the upload.
	leader, others := c.Roles()
	other := others[0]
	whole, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	from, to := io.Pipe()
	go func() { // ends with the request
		half := len(whole) / 2
		_, _ = to.Write(whole[:half])
		time.Sleep(200 * time.Millisecond)
		leader.Kill()
		_, _ = to.Write(whole[half:])
		to.Close()
	}()
	resp, err := http.Post(other.URL("/admin/restore?replace="+saved.ClusterID), "application/octet-stream", from)
	if err != nil {
		t.Fatal(err)
	}
	answer, _ := io.ReadAll(resp.Body)
	resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		t.Fatalf("restore: %d %s", resp.StatusCode, answer)
	}
	leader.Restart()
	Eventually(t, formTimeout, "the full syncs after the restore", func() error {
		resp, err := http.Get(c.Await().URL("/metrics"))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if body, err := io.ReadAll(resp.Body); err != nil ||
			!bytes.Contains(body, []byte("\nkvctrl_registry_lossy_streams 0\n")) {
			return fmt.Errorf("some are still lossy (%v)", err)
		}
		return nil
	})
	stopEngines()
	stopServers()
	c.Converge()
	for _, r := range c.Replicas() {
		if err := found(r)(); err != nil {
			t.Error(err)
		}
	}

	// Restore the backup into new clusters. Only the first replica of each starts with data.
	restored := func() string {
		dir := filepath.Join(t.TempDir(), "data")
		wantCLI(t, "", 0, []string{saved.Digest}, "restore", file, "--data-dir", dir)
		out, err := exec.Command(Binary(t), "inspect", dir).CombinedOutput()
		if err != nil || !bytes.Contains(out, []byte(saved.Digest)) {
			t.Errorf("inspect: %v %s, want digest %s", err, out, saved.Digest)
		}
		return dir
	}
	one := Start(t, Options{DataDir: restored()})
	Eventually(t, readyTimeout, "a cluster of one", found(one))
	three := StartCluster(t, 3, ClusterOptions{DataDir: func(i int) string {
		if i == 0 {
			return restored()
		}
		return t.TempDir()
	}})
	three.Converge()
	for _, r := range three.Replicas() {
		Eventually(t, readyTimeout, "a cluster of three", found(r))
	}
	s, err := three.Status(three.Leader())
	if err != nil || len(s.Nodes) != 3 {
		t.Errorf("members %+v (%v)", s.Nodes, err)
	}
}

// TestBackup_CommandsOfThePage runs the commands in docs/backup.md, in their order.
func TestBackup_CommandsOfThePage(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile(filepath.Join(root, "docs", "backup.md"))
	if err != nil {
		t.Fatal(err)
	}
	scheduled := t.TempDir()
	r := Start(t, Options{Args: []string{"--backup-dir", scheduled, "--backup-every", "1s", "--backup-keep", "2"}})
	var status struct {
		ClusterID string `json:"cluster_id"`
	}
	_, out, errs := runCLI(t, r.URL(""), "status", "--json")
	if err := json.Unmarshal([]byte(out), &status); err != nil {
		t.Fatalf("%v %s", err, errs)
	}
	bin, dir := t.TempDir(), t.TempDir()
	if err := os.Symlink(Binary(t), filepath.Join(bin, "kvctrld")); err != nil {
		t.Fatal(err)
	}
	ran := 0
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllSubmatch(page, -1) {
		if strings.Contains(string(block[1]), "ssh ") {
			continue // make acceptance PART=recovery runs the commands for the package.
		}
		for line := range strings.Lines(string(block[1])) {
			line = strings.ReplaceAll(strings.TrimSpace(line), "CLUSTER-ID", status.ClusterID)
			ran++
			if to, serves := strings.CutPrefix(line, "kvctrld serve --data-dir "); serves {
				Start(t, Options{DataDir: filepath.Join(dir, to)}) // on other ports
				continue
			}
			cmd := exec.Command("sh", "-c", line)
			cmd.Dir = dir
			cmd.Env = append(cleanEnv(), "PATH="+bin+":"+os.Getenv("PATH"), "KVCTRL_ADDR="+r.URL(""))
			if out, err := cmd.CombinedOutput(); err != nil {
				t.Errorf("%s: %v %s", line, err, out)
			}
		}
	}
	if ran < 5 {
		t.Errorf("%d commands found", ran)
	}
	Eventually(t, readyTimeout, "old backups are deleted", func() error {
		resp, err := http.Get(r.URL("/metrics"))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		madeAtLeastThree := regexp.MustCompile(`\nkvctrl_backups_total ([3-9]|\d\d+)\n`).Match(body)
		files, _ := filepath.Glob(filepath.Join(scheduled, "*.backup"))
		if err != nil || !madeAtLeastThree || len(files) != 2 {
			return fmt.Errorf("%v: %v; enough were made: %v", err, files, madeAtLeastThree)
		}
		return nil
	})
}
