package cli

import (
	"fmt"
	"net"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestServe_WithoutInProcessOpensNoWorkerPort(t *testing.T) {
	port := testutil.FreePorts(t, 7)
	startServer(t, fmt.Sprintf("serve --in-process=false --port %d --coordinator-port %d --peer-addr 127.0.0.1:%d "+
		"--monitor-ports pull:%d,reply:%d,heartbeat:%d --monitor-port %d",
		port, port+1, port+2, port+3, port+4, port+5, port+6))
	for _, httpPort := range []int{port, port + 1} {
		pollUntilContains(t, fmt.Sprintf("http://127.0.0.1:%d/admin/status", httpPort), `"role":"leader"`)
	}
	for workerPort := port + 3; workerPort <= port+6; workerPort++ {
		if conn, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", workerPort)); err == nil {
			conn.Close()
			t.Errorf("port %d is open", workerPort)
		}
	}
}
