package setup

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

var (
	now           = time.Now()
	threeReplicas = Request{Replicas: []string{"n1=10.0.0.1", "n2=KV-2.example.com", "n3=[fd00::3]"}}
	hosts         = map[string]string{"n1": "10.0.0.1", "n2": "kv-2.example.com", "n3": "fd00::3"}
)

// run applies a request, and returns the names of the changed targets.
func run(t *testing.T, dir string, r Request) string {
	t.Helper()
	result, err := Run(dir, r, now)
	if err != nil || len(result.Warnings) > 0 {
		t.Fatalf("got error %v and warnings %q", err, result.Warnings)
	}
	var names []string
	for _, target := range result.Changed {
		names = append(names, target.Name)
	}
	return strings.Join(names, " ")
}

func newCluster(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(testutil.MemoryDir(t), "cluster")
	run(t, dir, threeReplicas)
	return dir
}

// files returns the content of each file below dir, and "" for each directory. It also checks their modes.
func files(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	err := fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		want := fs.FileMode(0) // for the group and others
		if strings.HasSuffix(name, ".crt") || name == "prometheus/prometheus.yml" {
			want = 0o044
		} else if entry.IsDir() && strings.Contains(name, "/") {
			want = 0o055
		}
		if info, err := entry.Info(); err != nil || info.Mode()&0o077 != want {
			t.Errorf("%s: got %v and error %v, want the mode %v for other users", name, info, err, want)
		}
		var content []byte
		if !entry.IsDir() {
			content, err = os.ReadFile(filepath.Join(dir, name))
		}
		all[name] = string(content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// verify checks a replica's certificate as its clients and peers do.
func verify(cert, key, bundle, host string, at time.Time) error {
	pair, err := tls.X509KeyPair([]byte(cert), []byte(key))
	if err != nil {
		return err
	}
	o := x509.VerifyOptions{Roots: x509.NewCertPool(), DNSName: host, CurrentTime: at}
	o.Roots.AppendCertsFromPEM([]byte(bundle))
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		o.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := pair.Leaf.Verify(o); err != nil {
			return err
		}
	}
	return nil
}

// verifyReplicas checks the certificates in one version of the files against all trust files in another.
func verifyReplicas(certificates, trust map[string]string, at time.Time) (err error) {
	for name, host := range hosts {
		for _, bundle := range []string{"n1/kvctrl", "n2/kvctrl", "n3/kvctrl", "agent/kvctrl-agent", "operator",
			"prometheus"} {
			err = errors.Join(err, verify(certificates[name+"/kvctrl/replica.crt"],
				certificates[name+"/kvctrl/replica.key"], trust[bundle+"/ca.crt"], host, at))
		}
	}
	return err
}

// replicaConfig returns the configuration that a replica gets from its directory, as a shell reads it.
func replicaConfig(t *testing.T, dir, name string) settings.Config {
	t.Helper()
	etc := filepath.Join(dir, name)
	cmd := exec.Command("sh", "-ec", `set -a; . "$0"; env`, etc+"/kvctrl/replica.env")
	cmd.Env = []string{}
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	c, err := settings.Serve.Parse(nil, strings.Split(strings.ReplaceAll(string(out), "=/etc/", "="+etc+"/"), "\n"))
	if err != nil || len(c.Warnings) > 0 {
		t.Fatalf("%s: got error %v and warnings %q", name, err, c.Warnings)
	}
	return c
}

func TestRun_Warnings(t *testing.T) {
	for want, r := range map[string]Request{
		"gpu-1 also runs a replica":  {Agents: []string{"gpu-1=10.0.0.1", "gpu-2=10.0.0.2"}},
		"cannot fail over":           {Settings: []string{"in-process=true"}},
		"address of one replica":     {Settings: []string{"advertise-host=10.0.0.1"}},
		"cannot name advertise-host": {Settings: []string{"advertise-host=10.0.0.256"}},
		"will not use n4":            {Settings: []string{"advertise-host=lb"}, Replicas: []string{"n4=10.0.0.4"}},
		"is named haproxy":           {Settings: []string{"advertise-host=lb"}, Clients: []string{"haproxy=read"}},
	} {
		result, err := Run(newCluster(t), r, now)
		if err != nil || len(result.Warnings) != 1 || !strings.Contains(result.Warnings[0], want) {
			t.Errorf("got error %v and warnings %q, want one with %q", err, result.Warnings, want)
		}
	}
}

// callers returns the client that each credential authenticates as at replica n1.
func callers(t *testing.T, dir string) func(credential string) access.Caller {
	t.Helper()
	auth, err := access.New(access.Options{File: dir + "/n1/kvctrl/tokens.yaml",
		Keys: replicaConfig(t, dir, "n1").Coordinator.Keys})
	if err != nil {
		t.Fatal(err)
	}
	return func(credential string) access.Caller {
		caller, _ := auth.Authenticate("", strings.TrimSpace(credential))
		return caller
	}
}

func TestRun_NewClusterIsSecured(t *testing.T) {
	dir := newCluster(t)
	all := files(t, dir)
	if err := verifyReplicas(all, all, now); err != nil {
		t.Error(err)
	}
	c := replicaConfig(t, dir, "n3")
	join := []string{"https://10.0.0.1:9300", "https://kv-2.example.com:9300", "https://[fd00::3]:9300"}
	isSecured := !c.InProcess && c.TLSCert != "" && c.PeerTLS.Set()
	joinsTheOthers := c.BootstrapExpect == 3 && slices.Equal(c.Join, join)
	hasOwnIdentity := c.NodeID == "n3" && c.PeerAdvertise == "[fd00::3]:9400"
	if !isSecured || !joinsTheOthers || !hasOwnIdentity {
		t.Errorf("got the configuration %+v", c)
	}
	caller := callers(t, dir)
	for file, want := range map[string]access.Role{
		"operator/token":                access.Admin,
		"n2/kvctrl/replica.token":       access.Read,
		"agent/kvctrl-agent/api.key":    access.Operate,
		"agent/kvctrl-agent/engine.key": access.Open, // The replicas do not accept this key.
	} {
		if got := caller(all[file]).Role; got != want || len(all[file]) < 64 {
			t.Errorf("%s: got the role %s, want %s", file, got, want)
		}
	}
	for name, content := range all {
		owner, _, _ := strings.Cut(name, "/")
		if owner == "private" {
			continue
		}
		if strings.Contains(content, all["private/ca-1.key"]) {
			t.Errorf("%s has the CA's key", name)
		}
		if hosts[owner] == "" && strings.Contains(content, "PRIVATE KEY") {
			t.Errorf("%s has a private key", name)
		}
		if owner != "operator" && strings.Contains(content, strings.TrimSpace(all["operator/token"])) {
			t.Errorf("%s has the operator's token", name)
		}
	}
}

func TestRun_GitIgnoresTheDirectory(t *testing.T) {
	if _, err := exec.LookPath("git"); err != nil {
		t.Skip(err)
	}
	cmd := exec.Command("sh", "-ec", "git init -q; touch other; git status --porcelain")
	cmd.Dir, cmd.Env = filepath.Dir(newCluster(t)), []string{"PATH=" + os.Getenv("PATH")}
	if got, err := cmd.Output(); err != nil || string(got) != "?? other\n" {
		t.Errorf("got the status %q and error %v, want only the other file", got, err)
	}
}

// Release 0.7.0 wrote no engine key and no .gitignore, certified one name, and kept the dashes of a setting.
func TestRun_UpdatesADirectoryOfAnEarlierRelease(t *testing.T) {
	dir := newCluster(t)
	old := &tree{dir: dir}
	ca, err := loadAuthority(old, false, "", now)
	if err != nil {
		t.Fatal(err)
	}
	pair, err := ca.issue("n1", []string{hosts["n1"]}, replicaUsages, now)
	pair.write(old, "n1/kvctrl/replica")
	old.put(clusterFile, []byte(files(t, dir)[clusterFile]+"settings:\n  --backup-keep: \"3\"\n"))
	old.remove(".gitignore", engineKeyFile, "agent/kvctrl-agent/engine.key")
	if err := errors.Join(err, old.commit()); err != nil {
		t.Fatal(err)
	}
	before := files(t, dir)
	run(t, dir, Request{})
	after := files(t, dir)
	if err := errors.Join(verifyReplicas(before, after, now), verifyReplicas(after, before, now)); err != nil {
		t.Error(err)
	}
	for name := range before {
		if strings.HasPrefix(name, "private/") && after[name] != before[name] {
			t.Errorf("%s has changed", name)
		}
	}
	if after[".gitignore"] == "" || after["agent/kvctrl-agent/engine.key"] == "" {
		t.Errorf("got the files %q, want .gitignore and engine.key among them", sortedKeys(after))
	}
	if got := replicaConfig(t, dir, "n1").Backup.Keep; got != 3 {
		t.Errorf("got backup-keep %d, want 3", got)
	}
}

func TestRun_SingleReplicaBootstrapsAlone(t *testing.T) {
	dir := t.TempDir()
	run(t, dir, Request{Replicas: []string{"n1=10.0.0.1"}})
	if c := replicaConfig(t, dir, "n1"); len(c.Join) > 0 || c.BootstrapExpect != 1 {
		t.Errorf("got join %q and bootstrap-expect %d, want none and 1", c.Join, c.BootstrapExpect)
	}
}

func TestRun_ChangesOnlyWhatIsRequested(t *testing.T) {
	dir := newCluster(t)
	first := files(t, dir)
	for _, step := range []struct {
		request Request
		want    string // the changed targets
	}{
		{Request{}, ""},
		{threeReplicas, ""},
		{Request{Settings: []string{"l2-limit=5GiB, gpu-*/fs=1TiB"}}, "n1 n2 n3"},
		{Request{Agents: []string{"gpu-1=10.0.0.5"}}, "prometheus"},
		{Request{Clients: []string{"router=query"}}, "n1 n2 n3 router"},
		{Request{Replicas: []string{"n4=10.0.0.4"}}, "n1 n2 n3 n4 agent prometheus operator router"},
		{Request{Remove: []string{"n4", "gpu-1", "router"}, Settings: []string{"KVCTRL_L2_LIMIT="}},
			"n1 n2 n3 agent prometheus operator"},
	} {
		if got := run(t, dir, step.request); got != step.want {
			t.Errorf("%+v: got changes in %q, want %q", step.request, got, step.want)
		}
		replicaConfig(t, dir, "n1")
	}
	if diff := cmp.Diff(first, files(t, dir)); diff != "" {
		t.Errorf("after undoing all changes (-want +got):\n%s", diff)
	}
}

func TestRun_EditedSettingsReachEveryReplica(t *testing.T) {
	dir := newCluster(t)
	edited := files(t, dir)[clusterFile] + "settings:\n  # for the audit\n  backup_keep: 7\n"
	if err := os.WriteFile(filepath.Join(dir, clusterFile), []byte(edited), 0o600); err != nil {
		t.Fatal(err)
	}
	run(t, dir, Request{})
	all := files(t, dir)
	for name := range hosts {
		if env := all[name+"/kvctrl/replica.env"]; !strings.Contains(env, "\nKVCTRL_BACKUP_KEEP=7\n") {
			t.Errorf("%s has the settings\n%s", name, env)
		}
	}
	if all[clusterFile] != edited {
		t.Errorf("got %s\n%s\nwant it unchanged", clusterFile, all[clusterFile])
	}
}

func TestRun_NewAddressGetsANewCertificate(t *testing.T) {
	dir := newCluster(t)
	run(t, dir, Request{Replicas: []string{"n1=10.0.1.1"}})
	all := files(t, dir)
	if err := verify(all["n1/kvctrl/replica.crt"], all["n1/kvctrl/replica.key"], all["operator/ca.crt"], "10.0.1.1",
		now); err != nil {
		t.Error(err)
	}
}

func TestRun_RenewalReplacesOnlyTheReplicasCertificates(t *testing.T) {
	dir := newCluster(t)
	before := files(t, dir)
	if _, err := Run(dir, Request{Renew: true}, now.AddDate(0, 11, 0)); err != nil {
		t.Fatal(err)
	}
	after := files(t, dir)
	if err := verifyReplicas(after, before, now.AddDate(0, 18, 0)); err != nil {
		t.Error(err)
	}
	for name := range after {
		want := strings.HasSuffix(name, "/replica.crt") || strings.HasSuffix(name, "/replica.key")
		if got := after[name] != before[name]; got != want {
			t.Errorf("%s: changed is %t, want %t", name, got, want)
		}
	}
	if _, err := Run(dir, Request{Renew: true}, now.AddDate(11, 0, 0)); err == nil {
		t.Error("an expired CA issued certificates")
	}
}

// While the files of one step are being distributed, some machines still have those of the step before.
func TestRun_EachRotationStepIsCompatibleWithThePreviousOne(t *testing.T) {
	dir := newCluster(t)
	first := files(t, dir)
	before := first
	for _, step := range []string{"start", "start", "switch", "switch", "finish", "start", "switch", "finish"} {
		run(t, dir, Request{RotateCA: step})
		after := files(t, dir)
		if err := errors.Join(verifyReplicas(before, after, now), verifyReplicas(after, before, now),
			verifyReplicas(after, after, now)); err != nil {
			t.Fatalf("%s: %v", step, err)
		}
		if step == "finish" && verifyReplicas(first, after, now) == nil {
			t.Error("the old CA is still trusted")
		}
		before = after
	}
	if before["private/ca-1.key"] != first["private/ca-1.key"] {
		t.Error("the first CA was overwritten")
	}
	run(t, dir, Request{RotateCA: "start"})
	if _, err := Run(dir, Request{RotateCA: "finish"}, now); err == nil || !strings.Contains(err.Error(), "switch") {
		t.Errorf("skipping a step: got %v, want an error that names it", err)
	}
}

func TestRun_BadInputChangesNothing(t *testing.T) {
	existing := newCluster(t)
	before := files(t, existing)
	for want, r := range map[string]Request{
		"want NAME=ADDRESS":       {Replicas: []string{"10.0.0.4"}},
		"gives n4 twice":          {Replicas: []string{"n4=10.0.0.4", "n4=10.0.0.5"}},
		"the same address":        {Replicas: []string{"n4=10.0.0.4", "n5=::ffff:10.0.0.4"}},
		"without scheme or port":  {Replicas: []string{"n4=10.0.0.4:9400"}},
		`"10.0.0.256"`:            {Replicas: []string{"n4=10.0.0.256"}},
		`"0.0.0.0"`:               {Replicas: []string{"n4=0.0.0.0"}},
		`n4 is ""`:                {Replicas: []string{"n4="}},
		`"../n4" is invalid`:      {Replicas: []string{"../n4=10.0.0.4"}},
		"private is reserved":     {Replicas: []string{"private=10.0.0.4"}},
		"operator is used twice":  {Replicas: []string{"operator=10.0.0.4"}},
		"want query, read":        {Clients: []string{"router=root"}},
		`named "n9"`:              {Remove: []string{"n9"}},
		"added and removed":       {Replicas: []string{"n4=10.0.0.4"}, Remove: []string{"n4"}},
		`mean "l2-limit"`:         {Settings: []string{"l2-limt=5GiB"}},
		"lots":                    {Settings: []string{"l2-limit=lots"}},
		"l2-limit is given twice": {Settings: []string{"l2-limit=5GiB", "l2_limit=6GiB"}},
		"init manages it":         {Settings: []string{"TLS_CERT=/tmp/other.crt"}},
		"want one line":           {Settings: []string{"backup-dir=/a\nKVCTRL_AUTH_FILE="}},
		`mean "backup-keep"`:      {Settings: []string{"backup-dir=/x,backup-kep=3"}},
		`mean "l2-max-idle"`:      {Settings: []string{"l2-max-idel="}},
		`setting "token"`:         {Settings: []string{"token=x"}},
		"UTF-8":                   {Settings: []string{"backup-dir=/caf\xe9"}},
		"every replica":           {Settings: []string{"host=10.0.0.1"}},
		"are both 9300":           {Settings: []string{"in-process=true,monitor-port=9300"}},
		"want tcp:":               {Settings: []string{"kv-events-map=/map.yml,kv-events-connect=router:5557"}},
		"a TLS SAN":               {SANs: []string{"https://kv.example.com"}},
		"takes no --replica":      {Kubernetes: "llm"},
		`a plane is "mp"`:         {Planes: []string{"mp"}},
		"contradicts the planes":  {Planes: []string{"controller"}, Settings: []string{"in-process=false"}},
		"agents need":             {Planes: []string{"controller"}, Agents: []string{"gpu-1=10.0.0.5"}},
		"close it with --planes":  {Settings: []string{"coordinator-port=0"}},
		"want NAMESPACE":          {Kubernetes: "a/b/c"},
	} {
		t.Run(want, func(t *testing.T) {
			parent := t.TempDir()
			r.Replicas = slices.Concat(threeReplicas.Replicas, r.Replicas)
			for _, dir := range []string{existing, parent + "/new/cluster"} {
				_, err := Run(dir, r, now)
				if !errors.As(err, new(InputError)) || !strings.Contains(err.Error(), want) {
					t.Errorf("got %v, want an input error", err)
				}
			}
			if left := files(t, parent); len(left) > 0 || !maps.Equal(before, files(t, existing)) {
				t.Errorf("the existing cluster changed, or the new one left %v", left)
			}
		})
	}
}

func TestRun_RefusesADirectoryThatItCannotUse(t *testing.T) {
	for want, damage := range map[string]func(dir string) error{
		"is not empty": func(dir string) error { return os.Remove(dir + "/cluster.yaml") },
		"ca-1.key":     func(dir string) error { return os.Remove(dir + "/private/ca-1.key") },
		"ca-1.*":       func(dir string) error { return os.WriteFile(dir+"/private/ca-1.crt", nil, 0o600) },
		"ca.yaml":      func(dir string) error { return os.Remove(dir + "/private/ca.yaml") },
		"api.key":      func(dir string) error { return os.Remove(dir + "/private/api.key") },
		"field replica not found": func(dir string) error {
			return os.WriteFile(dir+"/cluster.yaml", []byte("replica: {}"), 0o600)
		},
		"nothing was changed": func(dir string) error { return os.WriteFile(dir+"/n4", nil, 0o600) },
		"in use": func(dir string) error {
			other, err := openTree(dir)
			t.Cleanup(other.close)
			return err
		},
	} {
		t.Run(want, func(t *testing.T) {
			dir := newCluster(t)
			if err := damage(dir); err != nil {
				t.Fatal(err)
			}
			before := files(t, dir)
			_, err := Run(dir, Request{Replicas: []string{"n4=10.0.0.4"}, Renew: true}, now)
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got the error %v", err)
			}
			if diff := cmp.Diff(before, files(t, dir)); diff != "" {
				t.Errorf("the directory changed (-before +after):\n%s", diff)
			}
		})
	}
}

func TestRun_RemovingOtherReplicasLeavesNoTraceOfThem(t *testing.T) {
	dir := newCluster(t)
	if _, err := Run(dir, Request{RemoveOtherReplicas: true}, now); !errors.As(err, new(InputError)) {
		t.Errorf("without replicas: got %v, want an input error", err)
	}
	r := Request{Replicas: []string{"n2=10.0.1.2", "n4=10.0.1.4", "n5=10.0.1.5"}, RemoveOtherReplicas: true}
	run(t, dir, r)
	for name, content := range files(t, dir) {
		for _, host := range hosts {
			if strings.Contains(content, host) {
				t.Errorf("%s still names %s", name, host)
			}
		}
	}
	if got := run(t, dir, r); got != "" {
		t.Errorf("a second run changed %q", got)
	}
}

func TestRun_RemovedClientsTokenStaysRevoked(t *testing.T) {
	dir := newCluster(t)
	add := Request{Clients: []string{"router=query"}}
	run(t, dir, add)
	token := files(t, dir)["router/token"]
	if caller := callers(t, dir)(token); !caller.QueryOnly {
		t.Errorf("got %+v, want the role query", caller)
	}
	run(t, dir, Request{Remove: []string{"router"}})
	run(t, dir, add)
	if caller := callers(t, dir)(token); caller.Role != access.Open {
		t.Errorf("the old token authenticates %+v", caller)
	}
}

func TestRun_ClientDirectoryCanBeMoved(t *testing.T) {
	dir := newCluster(t)
	token, moved := files(t, dir)["operator/token"], filepath.Join(filepath.Dir(dir), "my files")
	if err := os.Rename(dir+"/operator", moved); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("bash", "-euc", `. ./env; printenv KVCTRL_CACERT KVCTRL_TOKEN`)
	cmd.Dir = moved
	if got, err := cmd.CombinedOutput(); err != nil || string(got) != moved+"/ca.crt\n"+token {
		t.Errorf("got %q and error %v", got, err)
	}
	if got := run(t, dir, Request{}); got != "operator" {
		t.Errorf("got changes in %q, want only the directory restored", got)
	}
}

func TestRun_KubernetesSecretsSuitTheChart(t *testing.T) {
	dir := t.TempDir()
	run(t, dir, Request{Kubernetes: "llm/kv", SANs: []string{"kv.example.com"}})
	secrets, keys := map[string]map[string]string{}, map[string][]string{}
	for decoder := yaml.NewDecoder(strings.NewReader(files(t, dir)["kubernetes/secrets.yaml"])); ; {
		var secret struct {
			Metadata struct{ Name, Namespace string }
			Data     map[string]string `yaml:"stringData"`
		}
		if err := decoder.Decode(&secret); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		name := secret.Metadata.Namespace + "/" + secret.Metadata.Name
		secrets[name], keys[name] = secret.Data, sortedKeys(secret.Data)
	}
	wantKeys := map[string][]string{
		"llm/kv-tokens": {"api-key", "replica.token", "tokens.yaml"},
		"llm/kv-tls":    {"ca.crt", "tls.crt", "tls.key"},
		"llm/kv-agent":  {"api-key", "ca.crt"},
		"llm/kv-engine": {"engine-key"},
	}
	if diff := cmp.Diff(wantKeys, keys); diff != "" {
		t.Fatalf("keys (-want +got):\n%s", diff)
	}
	for _, host := range []string{"kv", "kv.llm", "kv.llm.svc", "kv.llm.svc.cluster.local", "kv-2.kv-peers.llm.svc",
		"kv-2.kv-peers.llm.svc.cluster.local", "localhost", "127.0.0.1", "kv.example.com"} {
		pair := secrets["llm/kv-tls"]
		if err := verify(pair["tls.crt"], pair["tls.key"], secrets["llm/kv-agent"]["ca.crt"], host, now); err != nil {
			t.Error(err)
		}
	}
	if got := run(t, dir, Request{}); got != "" {
		t.Errorf("a second run changed %q", got)
	}
}

// The alerts and the dashboard are tested with the jobs of deploy/prometheus.yml.
func TestRun_PrometheusHasTheShippedJobs(t *testing.T) {
	type job struct {
		Name       string `yaml:"job_name"`
		Relabeling any    `yaml:"metric_relabel_configs"`
	}
	jobs := func(file string) []job {
		var config struct {
			Jobs []job `yaml:"scrape_configs"`
		}
		text, err := os.ReadFile(file)
		if err := errors.Join(err, yaml.Unmarshal(text, &config)); err != nil {
			t.Fatal(err)
		}
		return slices.DeleteFunc(config.Jobs, func(j job) bool { return j.Name == "kvctrl-agent" })
	}
	dir := newCluster(t)
	run(t, dir, Request{Agents: []string{"gpu-1=10.0.0.5"}})
	if diff := cmp.Diff(jobs("../../../../deploy/prometheus.yml"), jobs(dir+"/prometheus/prometheus.yml")); diff != "" {
		t.Errorf("(-shipped +written):\n%s", diff)
	}
}
