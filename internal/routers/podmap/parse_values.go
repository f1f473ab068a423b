package podmap

import (
	"cmp"
	"net"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// Each parse function in this file reads one YAML value, and reports an invalid value through yamlfile.Value.Fault.

// defaultHashSeed is the seed with which vLLM 0.28 and later starts its block hash chain if PYTHONHASHSEED is not set.
const defaultHashSeed = "seed=vllm-none-hash"

// parseEngineHash parses vllm_hash, and returns the equivalent lmcache hash profile, or "" if the value is invalid. The
// value is the engines' --prefix-caching-hash-algo, followed by @seed=N if the engines have PYTHONHASHSEED=N.
func parseEngineHash(v yamlfile.Value) string {
	algorithm, seed, _ := strings.Cut(v.Text(), "@")
	profile, err := lmcache.ParseProfile(algorithm + "-bytes-none@" + cmp.Or(seed, defaultHashSeed))
	if err != nil || algorithm == "builtin" {
		v.Fault("vllm_hash is %q, want sha256, sha256_cbor, xxhash or xxhash_cbor, and @seed=N if the engines have "+
			"PYTHONHASHSEED=N", v.Text())
		return ""
	}
	return profile.String()
}

// parseModels parses a models mapping, from LMCache's model names to the names in inference requests.
func parseModels(v yamlfile.Value) map[string]string {
	models := map[string]string{}
	v.Each(func(entry yamlfile.Value) {
		requestName := entry.Text()
		if requestName == "" {
			entry.Fault("%s has no name in requests", entry.Name)
		}
		models[entry.Name] = requestName
	})
	return models
}

// parseTiers parses a non-empty list of LMCache's tier names. It maps l1 to routers.CPU, and l2 to routers.Disk.
func parseTiers(v yamlfile.Value) routers.Tiers {
	var tiers routers.Tiers
	for _, item := range v.List() {
		switch item.Choice("l1", "l2") {
		case 0:
			tiers |= routers.CPU
		case 1:
			tiers |= routers.Disk
		}
	}
	if len(v.List()) == 0 {
		v.Fault("tiers is empty; to publish nothing for a server, write pods: []")
	}
	return tiers
}

// parseAdapters parses the adapters mapping, which gives the base model and path of each LoRA adapter. The result has
// the form of Server.Models: it maps each adapter's stored name to its name in inference requests.
func parseAdapters(v yamlfile.Value) map[string]string {
	adapters := map[string]string{}
	v.Each(func(entry yamlfile.Value) {
		var model, path string
		entry.Keys(yamlfile.Keys{"model": yamlfile.Text(&model), "path": yamlfile.Text(&path)})
		if model == "" || path == "" {
			entry.Fault("%s needs a model (LMCache's model name) and a path (as in vLLM's --lora-modules)", entry.Name)
		}
		storedName := routers.JoinLoRATag(model, promptscope.AdapterTag(entry.Name, path))
		adapters[storedName] = entry.Name
	})
	return adapters
}

// parsePodAddress parses a pod's address, and returns it as HOST:PORT, or "" if it is invalid. It also accepts a URL,
// because some routers are configured with URLs.
func parsePodAddress(v yamlfile.Value) string {
	text := v.Text()
	address := routers.PodAddress(text)
	host, port, err := net.SplitHostPort(address)
	if err != nil || host == "" || !isValidPort(port) || strings.ContainsAny(address, "/@ ") {
		if v.IsText() { // otherwise v.Text has reported the error
			v.Fault("%q is not a pod address, want HOST:PORT", text)
		}
		return ""
	}
	return address
}

// parseListenEndpoint parses an address to listen on, and returns it as tcp://HOST:PORT, or "" if it is invalid. The
// scheme is optional, and an empty host becomes *.
func parseListenEndpoint(v yamlfile.Value) string {
	text := v.Text()
	host, port, err := net.SplitHostPort(strings.TrimPrefix(text, "tcp://"))
	if err != nil || !isValidPort(port) || strings.ContainsAny(host, "/@ ") {
		if v.IsText() { // otherwise v.Text has reported the error
			v.Fault("%s is %q, want an address to listen on such as tcp://*:5601", v.Name, text)
		}
		return ""
	}
	if host == "" {
		host = "*"
	}
	return "tcp://" + net.JoinHostPort(host, port)
}

// isValidPort reports whether text is a decimal number from 1 to 65535.
func isValidPort(text string) bool {
	port, err := strconv.ParseUint(text, 10, 16)
	return err == nil && port > 0
}

// portOf returns the port of a tcp://HOST:PORT endpoint, or "" if the endpoint is empty or invalid.
func portOf(endpoint string) string {
	_, port, _ := net.SplitHostPort(strings.TrimPrefix(endpoint, "tcp://"))
	return port
}
