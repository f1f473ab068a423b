package quick

import (
	"bufio"
	"bytes"
	"net/http"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/access"
)

// FuzzHead compares parseHead with net/http: if parseHead accepts a request, net/http must parse it in
// the same way and find nothing unusual in it. The responses are compared in package httpapi.
func FuzzHead(f *testing.F) {
	lines := []string{"POST /lookup HTTP/1.1\r\n", "POST /query HTTP/1.1\r\n"}
	for i, headers := range []string{
		"content-type: application/json\r\nConnection: Keep-Alive\r\nUser-Agent: a (b; " +
			"c)\r\nX-Empty:\r\nContent-Length: 14\r\n",
		"Content-Type: application/msgpack\r\nContent-Length: 14\r\nAuthorization: Bearer a\r\nX-LMCache-API-Key: " +
			"b\r\n",
		"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\nTrailer: a\r\nUpgrade: h2c\r\nContent-Length: 0\r\n",
		"Content-Length: 0\r\nContent-Length: 14\r\nOrigin: http://y\r\n",
	} {
		f.Add([]byte(lines[i%2] + "Host: x:9000\r\n" + headers + "\r\n" + `{"tokens":[7]}`))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		h, ok := parseHead(b, lines)
		if !ok {
			return
		}
		in := bytes.NewReader(b)
		buffered := bufio.NewReaderSize(in, len(b)+16)
		r, err := http.ReadRequest(buffered)
		if err != nil {
			t.Fatal(err)
		}
		contentType := r.Header.Get("Content-Type")
		bytesAfterHead := buffered.Buffered() + in.Len()
		for what, holds := range map[string]bool{
			"the method is POST":      r.Method == "POST",
			"the route is the same":   "POST "+r.URL.String()+" HTTP/1.1\r\n" == lines[h.route],
			"the head is as long":     bytesAfterHead == len(b)-h.headBytes,
			"the body is as long":     r.ContentLength == int64(h.bodyBytes),
			"the body is not chunked": len(r.TransferEncoding) == 0,
			"the type is the same":    contentType == "" || contentType == h.contentType,
			"the type is supported":   slices.Contains(contentTypes, h.contentType),
			"the token is the same":   r.Header.Get("Authorization") == string(h.authorization),
			"the API key is the same": r.Header.Get(access.HeaderKey) == string(h.apiKey),
			"the connection persists": !r.Close,
			"there is a Host":         r.Host != "",
			"there is no Expect":      r.Header.Get("Expect") == "",
			"there is no Origin":      r.Header.Get("Origin") == "",
		} {
			if !holds {
				t.Fatalf("%q: got %+v from parseHead and %+v from net/http, want a fallback unless %s", b, h, r, what)
			}
		}
	})
}
