package replica

import (
	"runtime"
	"testing"
	"testing/fstest"
)

func TestMeasureMemory_FindsTheLowestLimit(t *testing.T) {
	const machine = 64 << 30
	for name, tt := range map[string]struct {
		cgroup string
		files  map[string]string
		want   int64
	}{
		"no limit":  {"0::/a\n", map[string]string{"a/memory.max": "max\n"}, machine},
		"container": {"0::/\n", map[string]string{"memory.max": "4096\n"}, 4096},
		"systemd slice": {"0::/system.slice/kvctrld.service\n", map[string]string{
			"system.slice/kvctrld.service/memory.max": "8192\n", "system.slice/memory.max": "4096\n"}, 4096},
		"v1 container": {"5:cpu,cpuacct:/x\n4:memory:/kubepods/pod1\n0::/\n",
			map[string]string{"memory/memory.limit_in_bytes": "4096\n"}, 4096},
		"v1 without a limit": {"4:memory:/\n",
			map[string]string{"memory/memory.limit_in_bytes": "9223372036854771712\n"}, machine},
	} {
		root := fstest.MapFS{
			"proc/self/status": {Data: []byte("VmRSS:\t  9 kB\nRssAnon:\t  2 kB\nRssFile:\t  7 kB\n")},
			"proc/meminfo":     {Data: []byte("MemTotal:       67108864 kB\nMemFree: 1 kB\n")},
			"proc/self/cgroup": {Data: []byte(tt.cgroup)},
		}
		for file, text := range tt.files {
			root["sys/fs/cgroup/"+file] = &fstest.MapFile{Data: []byte(text)}
		}
		if got, want := measureMemoryIn(root), (memoryUsage{Used: 2048, Limit: tt.want}); got != want {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
}

func TestMeasureMemory_ThisProcess(t *testing.T) {
	u := measureMemory()
	isPlausible := u.Used > 0 && u.Used < u.Limit
	if runtime.GOOS == "linux" && !isPlausible {
		t.Errorf("got %+v, want some memory, and less than the limit", u)
	}
}
