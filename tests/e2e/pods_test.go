package e2e

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	zmq "github.com/pebbe/zmq4"
	"github.com/vmihailenco/msgpack/v5"
)

// TestPods_NewAddress checks that when Kubernetes recreates a pod, kvctrl reads the engine's KV events from the pod's
// new address.
func TestPods_NewAddress(t *testing.T) {
	t.Parallel()
	var address atomic.Value // of the pod
	address.Store("127.0.0.2")
	kubernetes := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer := `{"metadata":{"resourceVersion":"1"},"items":[%s]}`
		if r.URL.Query().Get("watch") == "true" { // The watch ends after one event, and kvctrl reopens it.
			answer = `{"type":"MODIFIED","object":%s}`
		}
		fmt.Fprintf(w, answer, fmt.Sprintf(`{"metadata":{"name":"vllm-0","namespace":"llm","resourceVersion":"1"},
			"spec":{"nodeName":"n"},
			"status":{"phase":"Running","podIP":%q,"hostIP":%q,"conditions":[{"type":"Ready","status":"True"}]}}`,
			address.Load(), loopback))
	}))
	t.Cleanup(kubernetes.Close)
	port := FreePorts(t, 2)
	file := filepath.Join(t.TempDir(), "map.yaml")
	text := fmt.Sprintf("kubernetes: {selector: app=vllm, namespace: llm, api_server: %q, vllm_events_port: %d}\n",
		kubernetes.URL, port)
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	r := Start(t, Options{Coordinator: true, Args: []string{"--kv-events-map", file}})
	Eventually(t, formTimeout, "registration of the MP server on the pod's node", func() error {
		body := fmt.Sprintf(`{"instance_id":"mp","ip":%q,"http_port":%d}`, loopback, port+1)
		if status, answer := doRequest(t, http.MethodPost, r.URL("/instances"), body); status != http.StatusOK {
			return fmt.Errorf("%d %s", status, answer)
		}
		return nil
	})

	for _, host := range []string{"127.0.0.2", "127.0.0.3"} {
		engine, err := publishing(fmt.Sprintf("tcp://%s:%d", host, port))
		if err != nil {
			t.Fatal(err)
		}
		address.Store(host)
		Eventually(t, readyTimeout, "the prompt on the GPU of the pod at "+host, func() error {
			// Publish on every attempt, because a PUB socket drops events until kvctrl has subscribed.
			if err := engine.store(); err != nil {
				return err
			}
			status, answer := doRequest(t, http.MethodPost, r.URL("/query"), `{"model_name":"m","token_ids":[1,2,3,4]}`)
			var found struct{ Instances map[string]struct{ GPU int } }
			err := json.Unmarshal([]byte(answer), &found)
			if err != nil || len(found.Instances) != 1 || found.Instances[host+":8000"].GPU != 4 {
				return fmt.Errorf("%d %s", status, strings.TrimSpace(answer))
			}
			return nil
		})
		if err := engine.close(); err != nil {
			t.Error(err)
		}
	}
}

// publisher simulates the socket on which a vLLM engine publishes its KV events.
type publisher struct {
	zctx   *zmq.Context
	socket *zmq.Socket
	number uint64 // of the next batch
}

func publishing(endpoint string) (*publisher, error) {
	zctx, err := zmq.NewContext()
	if err != nil {
		return nil, err
	}
	socket, err := zctx.NewSocket(zmq.PUB)
	if err != nil {
		return nil, errors.Join(err, zctx.Term())
	}
	p := &publisher{zctx: zctx, socket: socket}
	if err := errors.Join(socket.SetLinger(0), socket.Bind(endpoint)); err != nil {
		return nil, errors.Join(err, p.close())
	}
	return p, nil
}

// store publishes the event that a block of four tokens was stored on the GPU.
func (p *publisher) store() error {
	const timestamp, dataParallelRank = 1.5, 0
	event := map[string]any{"type": "BlockStored", "block_hashes": []int{7}, "parent_block_hash": nil,
		"token_ids": []int{1, 2, 3, 4}, "block_size": 4, "lora_id": nil, "medium": "GPU", "lora_name": nil}
	batch, err := msgpack.Marshal([]any{timestamp, []any{event}, dataParallelRank})
	if err == nil {
		_, err = p.socket.SendMessage("", binary.BigEndian.AppendUint64(nil, p.number), batch)
		p.number++
	}
	return err
}

func (p *publisher) close() error { return errors.Join(p.socket.Close(), p.zctx.Term()) }
