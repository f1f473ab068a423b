package cluster

import (
	"errors"
	"os"
	"testing"
)

func TestDetach(t *testing.T) {
	t.Parallel()
	v := newDiskCluster(t)
	ids := []string{"n1", "n2", "n3"}
	v.found(ids...)
	for _, id := range ids {
		v.open(v.options(id, 3, ids...))
	}
	v.ready(ids...)
	v.propose("x:shared")
	await(t, "replication", isTrue("n3 lacks the line", func() bool { return v.state["n3"].has("x:shared") }))
	if _, err := Detach(v.dirs["n3"]); !errors.Is(err, ErrDataDir) {
		t.Errorf("detach of a directory in use: %v", err)
	}
	if _, err := Detach(t.TempDir()); !errors.Is(err, ErrDataDir) {
		t.Errorf("detach of an empty directory: %v", err)
	}

	v.close("n3")
	v.dirs["copy"] = t.TempDir()
	if err := os.CopyFS(v.dirs["copy"], os.DirFS(v.dirs["n3"])); err != nil {
		t.Fatal(err)
	}
	v.open(v.options("n3", 3, ids...))
	v.ready(ids...)
	copyOptions := func() Options {
		o := v.options("copy", 3)
		o.NodeID, o.OnFatal = "n3", func(error) {}
		return o
	}
	refused := mustOpen(t, copyOptions())
	await(t, "refusal", isTrue("the copy runs", func() bool { return errors.Is(refused.Ready(), ErrDataDir) }))
	mustClose(t, refused)

	clusterID, err := Detach(v.dirs["copy"])
	if err != nil {
		t.Fatal(err)
	}
	detached := mustOpen(t, copyOptions())
	await(t, "ready", detached.Ready)
	mustPropose(t, detached, "x:detached")
	if got := detached.Identity().ClusterID; got != clusterID || got == v.leader().Identity().ClusterID {
		t.Errorf("the detached replica is in cluster %q, want the new cluster %q", got, clusterID)
	}
	v.want("copy", "x:shared", "x:detached")
	v.propose("x:original")
	await(t, "replication", isTrue("n3 lacks the line", func() bool { return v.state["n3"].has("x:original") }))
	v.want("n3", "x:shared", "x:original")
}
