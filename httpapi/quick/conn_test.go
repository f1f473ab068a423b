package quick

import (
	"bytes"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

func TestReadGrowing_KeepsLongRequestsInThePool(t *testing.T) {
	for _, size := range []int{5000, 32 << 10, 32<<10 + 1, 650_000, 1_000_000} {
		request := strings.Repeat("1234567", size)[:size]
		buf := bytes.NewBufferString(request[:300])
		if err := readGrowing(buf, strings.NewReader(request[300:]), size); err != nil || buf.String() != request {
			t.Errorf("got %d bytes and error %v, want the request of %d bytes", buf.Len(), err, size)
		}
		if buf.Cap() > rest.KeepBody {
			t.Errorf("got a buffer of %d bytes for %d, want at most %d", buf.Cap(), size, rest.KeepBody)
		}
	}
}

func TestReadGrowing_HeaderReservesNoMemory(t *testing.T) {
	var buf bytes.Buffer
	if err := readGrowing(&buf, strings.NewReader("{"), rest.KeepBody); err == nil || buf.Cap() > Buffer {
		t.Errorf("got a buffer of %d bytes and error %v, want at most %d and an error", buf.Cap(), err, Buffer)
	}
}
