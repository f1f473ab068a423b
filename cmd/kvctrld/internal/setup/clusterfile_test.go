package setup

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// edit returns what a request makes of the text of cluster.yaml.
func edit(t *testing.T, text string, r Request) string {
	t.Helper()
	dir := newCluster(t)
	if err := os.WriteFile(filepath.Join(dir, clusterFile), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	run(t, dir, r)
	return files(t, dir)[clusterFile]
}

func TestRun_FlagsPreserveTheRestOfTheFile(t *testing.T) {
	const before = `# Production
settings: # reviewed
  # for the audit
  backup_keep: 7 # days
  l2-limit:
    - 5GiB # disks
    - s3=1TiB
replicas:
  n1: 10.0.0.1 # rack 1
agents:
  # gpu-0: 10.0.0.4
  gpu-1: 10.0.0.5 # on loan
tls-sans:
  - a.example.com # old name
clients: # none yet
# The end
`
	const want = `# Production
settings: # reviewed
  # for the audit
  backup_keep: "9" # days
  l2-limit:
    - 5GiB # disks
    - s3=1TiB
  l2-max-idle: 7d
replicas:
  n1: 10.0.1.1 # rack 1
agents:
# gpu-0: 10.0.0.4
tls-sans:
  - a.example.com # old name
  - b.example.com
clients: # none yet
  router: query
# The end
`
	r := Request{Settings: []string{"backup-keep=9,l2-max-idle=7d"}, Replicas: []string{"n1=10.0.1.1"},
		Remove: []string{"gpu-1"}, SANs: []string{"b.example.com"}, Clients: []string{"router=query"}}
	for encoding, text := range map[string]string{
		"UTF-8":   before,
		"Windows": "\ufeff" + strings.ReplaceAll(before, "\n", "\r\n"),
		"UTF-16":  "\xff\xfe" + strings.Join(strings.Split(before, ""), "\x00") + "\x00",
	} {
		if diff := cmp.Diff(want, strings.ReplaceAll(edit(t, text, r), "\n\n", "\n")); diff != "" {
			t.Errorf("%s (-want +got):\n%s", encoding, diff)
		}
	}
}

func TestRun_EditDoesNotSpreadThroughAnAnchor(t *testing.T) {
	text := edit(t, "replicas: {n1: 10.0.0.1}\nsettings: {backup-keep: &n 7, max-syncs: *n}\n",
		Request{Settings: []string{"backup-keep=9"}})
	c, err := decodeCluster([]byte(text))
	if err != nil || c.Settings["backup-keep"] != "9" || c.Settings["max-syncs"] != "7" {
		t.Errorf("got error %v and the file\n%s", err, text)
	}
}

func TestDecodeCluster_SettingForms(t *testing.T) {
	c, err := decodeCluster([]byte(`settings:
  --l2-limit: [5GiB, s3=1TiB]
  hash-seeds: [007, 1]
  monitor-ports: {pull: 1, reply: 2}
  backup-dir:
`))
	if err != nil {
		t.Fatal(err)
	}
	want := settingMap{"l2-limit": "5GiB,s3=1TiB", "hash-seeds": "007,1", "monitor-ports": `{"pull":1,"reply":2}`}
	if diff := cmp.Diff(want, c.Settings); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	for _, text := range []string{"settings:\n  l2-limit: [s3: 1TiB]", "settings:\n  - l2-limit=5GiB"} {
		if _, err := decodeCluster([]byte(text)); err == nil || !strings.HasPrefix(err.Error(), "line 2: want") {
			t.Errorf("%q: got %v, want an error for line 2", text, err)
		}
	}
}

func TestRun_NamesCharactersThatLookLikeSpaces(t *testing.T) {
	const valid = "replicas:\n  n1: 10.0.0.1\n"
	dir := newCluster(t)
	for text, want := range map[string]string{
		"replicas:\n\tn1: 10.0.0.1\n":                    "without tabs",
		"replicas:\n\u00a0\u00a0n1: 10.0.0.1\n":          "line 2",
		"replicas:\n  n1:\u00a010.0.0.1\n":               "line 2",
		"replicas:\n  n1: 10.0.0.1\u00a0# rack 1\n":      `\u00a0# rack 1`,
		valid + "settings:\n  backup\u200b-keep: 7\n":    `backup\u200b-keep`,
		valid + "settings:\n  backup-dir: /a\u00a0# b\n": `/a\u00a0# b`,
		valid + "settings:\n  backup-keep:\xa07\n":       "want YAML in UTF-8",
	} {
		if err := os.WriteFile(filepath.Join(dir, clusterFile), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := Run(dir, Request{}, now)
		if got := fmt.Sprint(err); !strings.Contains(got, want) {
			t.Errorf("%q: got %s, want %q", text, got, want)
		}
	}
}
