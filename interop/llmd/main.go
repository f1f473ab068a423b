// Command llmd answers which pods hold a prompt according to llm-d: it keeps llm-d's own index of
// KV events, wired as the plug-in precise-prefix-cache-producer of llm-d's router has it, and
// nothing else of the router. It needs no Kubernetes.
//
//	llmd --events tcp://127.0.0.1:5557 --http 127.0.0.1:8080 --model m --block-size 16
//	curl -d '{"token_ids": [1, 2, 3]}' 127.0.0.1:8080/score
//
// The answer is the score of each pod: the sum of its blocks' weights, GPU 1, CPU 0.8, STORAGE 0.6.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/go-logr/logr/funcr"
	"sigs.k8s.io/controller-runtime/pkg/log"
)

func main() {
	events := flag.String("events", "tcp://127.0.0.1:5557", "where publishers connect to, as llm-d's zmqEndpoint")
	address := flag.String("http", "127.0.0.1:8080", "where POST /score is answered")
	model := flag.String("model", "", "model of questions that name none")
	blockSize := flag.Int("block-size", 16, "tokens in a block, as llm-d's blockSizeTokens")
	configuration := flag.String("indexer-config", "{}", "llm-d's indexerConfig, as JSON")
	verbosity := flag.Int("v", 0, "how much llm-d logs; 4 is debug, 5 shows every event")
	flag.Parse()

	log.SetLogger(funcr.New(func(prefix, args string) { fmt.Fprintln(os.Stderr, prefix, args) },
		funcr.Options{Verbosity: *verbosity}))
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := serve(ctx, *events, *address, *model, *blockSize, *configuration); err != nil {
		fmt.Fprintln(os.Stderr, "llmd:", err)
		os.Exit(1)
	}
}

// serve answers questions until ctx ends.
func serve(ctx context.Context, events, address, model string, blockSize int, configuration string) error {
	index, err := newIndex(ctx, events, blockSize, configuration)
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /score", func(w http.ResponseWriter, r *http.Request) {
		q := question{Model: model}
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 64<<20)).Decode(&q); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		scores, err := index.score(r.Context(), q)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(scores) // the client is gone
	})
	server := &http.Server{Addr: address, Handler: mux, ReadHeaderTimeout: 5 * time.Second}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}
