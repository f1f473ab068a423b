package relay

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// withoutZstd returns a replica that gives compressed events to refuse, and others to accept.
func withoutZstd(refuse, accept replicaFunc) replicaFunc {
	return func(req *http.Request) (*http.Response, error) {
		if req.Header.Get("Content-Encoding") != "" {
			return refuse(req)
		}
		return accept(req)
	}
}

func TestDeliver_SendsTheStoredBytesWithoutTheSender(t *testing.T) {
	var sent []byte
	r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
		"a": func(req *http.Request) (*http.Response, error) {
			sent, _ = io.ReadAll(req.Body)
			return respondsWith(200, "{}")(req)
		},
	}}, Options{})
	entry, err := r.spool.append(strings.NewReader(eventBody(1)), -1, "fingerprint")
	if err != nil {
		t.Fatal(err)
	}
	stored, err := os.ReadFile(entry.path(r.spool.dir))
	deliverAll(t, r)
	if _, want, ok := bytes.Cut(stored, []byte("fingerprint")); !ok || !bytes.Equal(sent, want) {
		t.Errorf("sent %q, want the end of %q (%v)", sent, stored, err)
	}
}

func TestDeliver_RefusalOfCompressedEventsIsNeverFinal(t *testing.T) {
	for name, refuse := range map[string]replicaFunc{
		"not UTF-8":    respondsWith(400, `{"detail":"There was an error parsing the body","code":"bad_body"}`),
		"not JSON":     respondsWith(422, `{"detail":[{"loc":["body",0],"msg":"JSON decode error"}]}`),
		"unsupported":  respondsWith(415, "Unsupported Media Type"),
		"firewall":     respondsWith(403, "<html>Forbidden</html>"),
		"server error": respondsWith(500, `{"detail":"a bug","code":"internal"}`),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				// Each request through the proxy reaches an old replica, a new one, or one that is restarting.
				coord, random := &fakeCoordinator{}, rand.New(rand.NewPCG(1, 2))
				behind := []replicaFunc{withoutZstd(refuse, coord.respond), coord.respond, resetsConnection}
				r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
					"a": func(req *http.Request) (*http.Response, error) { return behind[random.IntN(3)](req) },
				}}, Options{})
				for seq := 1; seq <= 20; seq++ {
					mustAppend(t, r.spool, eventBody(seq))
					deliverAll(t, r)
					time.Sleep(plainPeriod)
				}
				coord.wantAllUpTo(t, 20)
			})
		})
	}
}

func TestDeliver_CompressesAgainAfterAnUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		coord := &fakeCoordinator{}
		replica := withoutZstd(respondsWith(400, `{"code":"bad_body"}`), coord.respond)
		var codings []string
		r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{
			"a": func(req *http.Request) (*http.Response, error) {
				codings = append(codings, req.Header.Get("Content-Encoding"))
				return replica(req)
			},
		}}, Options{})
		mustAppend(t, r.spool, eventBody(1), eventBody(2))
		deliverAll(t, r)
		replica = coord.respond
		time.Sleep(plainPeriod)
		mustAppend(t, r.spool, eventBody(3), eventBody(4))
		deliverAll(t, r)
		coord.wantAllUpTo(t, 4)
		if want := []string{"zstd", "", "", "zstd", "zstd"}; !slices.Equal(codings, want) {
			t.Errorf("got the encodings %q, want %q", codings, want)
		}
	})
}

func TestDeliver_DeadLettersFileWithWrongChecksum(t *testing.T) {
	withSecuredCluster(t, "k", func(t *testing.T, c *securedCluster, r *Relay) {
		c.accept("k")
		mustAppend(t, r.spool, eventBody(7), eventBody(1))
		path := spoolEntry{seq: 1}.path(r.spool.dir)
		stored, err := os.ReadFile(path)
		damaged := bytes.Replace(stored, []byte(":7"), []byte(":8"), 1)
		if err := errors.Join(err, os.WriteFile(path, damaged, 0o600)); err != nil {
			t.Fatal(err)
		}
		deliverAll(t, r)
		c.wantAllUpTo(t, 1)
	})
}

// writeGzipFile writes an entry as releases up to 0.8.0 did.
func writeGzipFile(t *testing.T, path, body, unverifiedSender string) {
	t.Helper()
	var file bytes.Buffer
	w := gzip.NewWriter(&file)
	w.Comment = unverifiedSender
	_, err := io.WriteString(w, body)
	if err := errors.Join(err, w.Close(), os.WriteFile(path, file.Bytes(), 0o600)); err != nil {
		t.Fatal(err)
	}
}

func TestDeliver_GzipEntryKeepsItsUnverifiedSender(t *testing.T) {
	withSecuredCluster(t, "k", func(t *testing.T, c *securedCluster, r *Relay) {
		writeGzipFile(t, spoolEntry{seq: 1, isGzip: true}.path(r.spool.dir), eventBody(9), "stranger")
		writeGzipFile(t, spoolEntry{seq: 2, isGzip: true}.path(r.spool.dir), eventBody(1), "")
		r = restart(t, r)
		c.accept("k")
		deliverAll(t, r)
		c.wantAllUpTo(t, 1)
		wantEmpty(t, r.spool)
	})
}
