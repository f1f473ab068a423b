package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
)

// approximateBlock is the smallest block of llm-d's approximate index, in tokens of four bytes. For that index, the
// prompts are text with one such block per chunk.
const approximateBlock = 64

// pickerConfig has the settings of llm-d's endpoint picker.
type pickerConfig struct {
	l1Weight, l2Weight float64 // what a block in each tier counts in the precise index
	// sessionAffinity keeps a conversation on its pod for as long as that exists. The client sends back a token that
	// names the pod, so this works across replicas.
	sessionAffinity bool
}

// pickers are replicas of llm-d's endpoint picker. They only choose an address, so the pods need no HTTP API.
type pickers struct {
	env *environment
	experiment

	client    *http.Client
	outlet    outlet
	pods      []*pod       // that the replicas know
	sessions  map[int]*pod // by conversation: the pod of its last turn, if there is session affinity
	probes    int64        // the number of requests that replace has sent
	addresses []string
	processes []*process
}

func (l *pickers) addPod(e *engine) (*pod, error) {
	address, err := l.env.serve(http.NotFoundHandler())
	return &pod{engine: e, address: address, events: &l.outlet}, err
}

func (l *pickers) start(ctx context.Context, pods []*pod) error {
	l.client = newExtProcClient()
	l.pods = pods
	l.sessions = map[int]*pod{}
	l.env.closeAtEnd(l.client.CloseIdleConnections)
	endpoints, err := l.writeEndpoints()
	if err != nil {
		return err
	}
	tokenizer, err := l.env.serve(http.HandlerFunc(render))
	if err != nil {
		return err
	}
	var eventPorts []string
	for range l.routers {
		ports, err := freePorts(4)
		if err != nil {
			return err
		}
		p, err := l.env.launch(l.env.epp, "--pool-name", "bench", "--pool-namespace", "bench", "-v", "0",
			"--grpc-port", ports[0], "--grpc-health-port", ports[1], "--metrics-port", ports[2],
			"--secure-serving=false", "--metrics-endpoint-auth=false", "--tracing=false",
			"--allow-experimental-plugins", // for the session affinity filter
			"--refresh-metrics-interval", "1h", "--config-text", l.config(endpoints, tokenizer, ports[3]))
		if err != nil {
			return err
		}
		l.processes = append(l.processes, p)
		l.addresses = append(l.addresses, "127.0.0.1:"+ports[0])
		eventPorts = append(eventPorts, ports[3])
	}
	for i := range l.routers {
		conn, err := dial(ctx, l.addresses[i])
		if err != nil {
			return err
		}
		conn.Close()
		if l.events != noEvents {
			if conn, err = dial(ctx, "127.0.0.1:"+eventPorts[i]); err != nil {
				return err
			}
			l.env.goroutines.Go(func() { l.outlet.serve(l.env, conn) })
		}
	}
	if l.events == noEvents {
		return nil
	}
	return l.outlet.awaitSubscribers(ctx, l.routers)
}

// render plays vLLM's tokenizer, which the precise index asks even if a prompt consists of token IDs.
func render(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body) // The picker reports a broken request.
	_, prompt, _ := bytes.Cut(body, []byte(`"prompt":[`))
	tokenIDs, _, _ := bytes.Cut(prompt, []byte("]"))
	fmt.Fprintf(w, `[{"token_ids": [%s]}]`, tokenIDs)
}

// dial connects to a port as soon as it is open.
func dial(ctx context.Context, address string) (conn net.Conn, err error) {
	err = retry(ctx, func() (err error) {
		conn, err = net.Dial("tcp", address)
		return err
	})
	return conn, err
}

// config returns an EndpointPickerConfig. Settings that count tokens shrink with the prompts.
func (l *pickers) config(endpoints, tokenizer, eventsPort string) string {
	tokenizer = fmt.Sprintf(`{modelName: %s, vllm: {url: "http://%s", timeout: 10m}}`, model, tokenizer)
	chunkTokens := l.traffic.chunkTokens()
	tokensPerChunk := chunkSize
	producer := fmt.Sprintf(`precise-prefix-cache-producer
    parameters:
      tokenProcessorConfig: {blockSizeTokens: %d}
      kvEventsConfig: {zmqEndpoint: "tcp://127.0.0.1:%s", topicFilter: kv@, discoverPods: false}
      indexerConfig:
        kvBlockIndexConfig: {inMemoryConfig: {size: 1000000, podCacheSize: 64}}
        kvCacheBackendConfigs: [{name: gpu, weight: 1}, {name: cpu, weight: %g}, {name: storage, weight: %g}]`,
		chunkSize, eventsPort, l.picker.l1Weight, l.picker.l2Weight)
	if l.events == noEvents {
		// By default, the index is only as large as the GPU cache. L1 holds 72% of its capacity on average.
		remembered := l1Tokens / chunkTokens * 72 / 100
		if l.l2 {
			remembered = l2Tokens / chunkTokens
		}
		tokenizer = "{}"
		tokensPerChunk = approximateBlock
		producer = fmt.Sprintf(`approx-prefix-cache-producer
    parameters: {autoTune: false, blockSizeTokens: %d, lruCapacityPerServer: %d}`, approximateBlock, remembered)
	}
	filters := "{pluginRef: affinity}"
	if l.picker.sessionAffinity {
		filters = "{pluginRef: session-affinity-filter}, " + filters
	}
	shrunk := func(tokens int) int { return tokens * tokensPerChunk / chunkTokens }
	return fmt.Sprintf(`apiVersion: llm-d.ai/v1
kind: EndpointPickerConfig
plugins:
  - {type: file-discovery, parameters: {path: %q, watchFile: true}}
  - {type: token-producer, parameters: %s}
  - name: index
    type: %s
  - {type: inflight-load-producer, parameters: {prefixMatchInfoProducerName: index}}
  - name: affinity
    type: prefix-cache-affinity-filter
    parameters: {prefixMatchInfoProducerName: index, peakPrefillThroughput: %d}
  - {type: session-affinity-filter}
  - {type: token-load-scorer, parameters: {queueThresholdTokens: %d}}
dataLayer:
  discovery: {endpoints: {pluginRef: file-discovery}}
schedulingProfiles:
  - name: default
    plugins: [%s, {pluginRef: token-load-scorer, weight: 1}]
`, endpoints, tokenizer, producer, shrunk(prefillSpeed), shrunk(4<<20), filters)
}

func podName(p *pod) string {
	_, port, _ := net.SplitHostPort(p.address)
	return "pod-" + port
}

func (l *pickers) writeEndpoints() (string, error) {
	content := []byte("endpoints:\n")
	for _, p := range l.pods {
		host, port, _ := net.SplitHostPort(p.address)
		content = fmt.Appendf(content, "  - {name: %s, address: %q, port: %q}\n", podName(p), host, port)
	}
	// The picker can lose track of a file that is replaced, so this one is overwritten with content of the same length.
	file, err := os.OpenFile(filepath.Join(l.env.dir, "endpoints.yaml"), os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return "", err
	}
	_, err = fmt.Fprintf(file, "%-1024s", content)
	return file.Name(), errors.Join(err, file.Close())
}

func (l *pickers) replace(ctx context.Context, old, fresh *pod) error {
	l.pods[slices.Index(l.pods, old)] = fresh
	if _, err := l.writeEndpoints(); err != nil {
		return err
	}
	// New prompts of one token go to each of the least loaded pods in turn.
	for _, address := range l.addresses {
		err := retry(ctx, func() error {
			l.probes++
			probe := completionRequest(appendTokenIDs(nil, []int64{l.probes}))
			chosen, stream, err := pickEndpoint(ctx, l.client, address, probe)
			if err == nil {
				err = stream.end()
			}
			if err == nil && chosen != fresh.address {
				err = fmt.Errorf("the endpoint picker does not use the new pod %s", fresh.address)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// awaitEvents has nothing to wait for, because an event wakes the picker.
func (l *pickers) awaitEvents(context.Context) error { return nil }

func (l *pickers) route(ctx context.Context, replica int, c *call) (*pod, response, error) {
	prompt := appendTokenIDs(nil, c.tokens)
	if l.events == noEvents {
		prompt = textPrompt(c.tokens)
	}
	if err := l.processes[replica].settle(ctx); err != nil {
		return nil, nil, err
	}
	var headers []string
	previous := l.sessions[c.conversation]
	if previous != nil {
		headers = []string{"x-session-token", base64.StdEncoding.EncodeToString([]byte("default/" + podName(previous)))}
	}
	address, stream, err := pickEndpoint(ctx, l.client, l.addresses[replica], completionRequest(prompt), headers...)
	if err != nil {
		return nil, nil, err
	}
	i := slices.IndexFunc(l.pods, func(p *pod) bool { return p.address == address })
	if i < 0 {
		return nil, nil, fmt.Errorf("the endpoint picker chose %s, which is no pod", address)
	}
	if previous != l.pods[i] && slices.Contains(l.pods, previous) {
		return nil, nil, errors.New("the endpoint picker ignored a session token")
	}
	if l.picker.sessionAffinity {
		l.sessions[c.conversation] = l.pods[i]
	}
	return l.pods[i], stream, nil
}

// check fails if a replica has routed a request without its index, as it does if the lookup takes 400 ms.
func (l *pickers) check() error {
	for _, p := range l.processes {
		if log, _ := os.ReadFile(p.log); bytes.Contains(log, []byte("failed to prepare per request data")) {
			return errors.New("the endpoint picker could not look up every prompt in time; repeat the run")
		}
	}
	return nil
}

// textPrompt returns a JSON string in which each chunk of a prompt fills one block of the approximate index.
func textPrompt(tokens []int64) []byte {
	const width = 4 * approximateBlock / chunkSize
	text := append(make([]byte, 0, width*len(tokens)+2), '"')
	for _, token := range tokens {
		text = fmt.Appendf(text, "%0*d", width, token)
	}
	return append(text, '"')
}
