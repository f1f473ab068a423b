package cli

import (
	"strings"
	"testing"
)

func TestStorage_ListsPoolsWithTheirProblems(t *testing.T) {
	t.Parallel()
	_, servers := startRealReplica(t)
	pollUntilContains(t, servers+"/storage", "mp-1/s3")
	_, table, _ := kvctrld("storage", "--addr", servers)
	_, status, _ := kvctrld("status", "--addr", servers)
	for _, want := range []string{
		"mp-1/fs 1 1 3.0 GiB 1.0 TiB - -",
		"mp-1/s3 1 1 3.0 GiB - 1.0 GiB -",
		"mp-1/s3: L2 (s3) holds 3.0 GiB, over its declared capacity of 1.0 GiB",
		"MP server mp-1: L2 (s3) holds 3.0 GiB",
		"incomplete index, so the limit covers only reported files: mp-1/fs",
	} {
		if !strings.Contains(strings.Join(strings.Fields(table+status), " "), want) {
			t.Errorf("got\n%s%s\nwant %q", table, status, want)
		}
	}
}

func TestInstances_ShowsADiskAgainstItsLimit(t *testing.T) {
	t.Parallel()
	_, servers := startRealReplica(t)
	pollUntilContains(t, servers+"/storage", "mp-1/s3")
	checkSuccess(t, "3.0 of 1024.0 (fs), 3.0 of 1.0 (s3)", "instances", "--addr", servers) // s3 has only a capacity.
	checkSuccess(t, `"limit_bytes":1099511627776`, "instances", "--json", "--addr", servers)
}
