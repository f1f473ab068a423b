package cli

import (
	"strings"

	"github.com/spf13/cobra"
)

// addExamples sets the "Examples" section of a command's help, unless the command has set its own.
func addExamples(cmd *cobra.Command) {
	text := strings.TrimSpace(examples[strings.TrimPrefix(cmd.CommandPath(), "kvctrld ")])
	if cmd.Example != "" || text == "" {
		return
	}
	cmd.Example = strings.ReplaceAll("  "+strings.ReplaceAll(text, "\n", "\n  "), "\n  \n", "\n\n")
}

// examples are the help examples by command. A test checks that every line parses.
var examples = map[string]string{
	"serve": `
# A single replica for local clients
kvctrld serve

# One replica of a three-node cluster
kvctrld serve --peer-addr 10.0.0.1:9400 --bootstrap-expect 3 \
  --join http://10.0.0.1:9000,http://10.0.0.2:9000,http://10.0.0.3:9000

# Serve MP servers too
kvctrld serve --coordinator-port 9300`,

	"coordinator": `
# A single replica for local clients
kvctrld coordinator

# One replica of a three-node cluster
kvctrld coordinator --peer-addr 10.0.0.1:9400 --bootstrap-expect 3 \
  --join http://10.0.0.1:9300,http://10.0.0.2:9300,http://10.0.0.3:9300`,

	"scan": `
# Index the files that were on the disk before kvctrl was installed
kvctrld scan /var/cache/lmcache --instance mp-1

# Keep running beside the MP server
kvctrld scan /var/cache/lmcache --instance mp-1 --every 1h`,

	"agent": `
kvctrld agent --coordinator http://10.0.0.1:9300,http://10.0.0.2:9300,http://10.0.0.3:9300`,

	"relay": `
kvctrld relay --coordinator http://10.0.0.1:9300,http://10.0.0.2:9300,http://10.0.0.3:9300`,

	"status": `
kvctrld status --addr http://10.0.0.1:9000,http://10.0.0.2:9000,http://10.0.0.3:9000

# As a health check: fail if there is any problem
kvctrld status --strict`,

	"verify": `
kvctrld verify http://10.0.0.5:8000 http://10.0.0.6:8000

# With a token that may only read
kvctrld verify http://10.0.0.5:8000 http://10.0.0.6:8000 --no-move`,

	"join": `
kvctrld join n4 --peer-addr 10.0.0.4:9400

# Add a non-voting replica that serves lookups next to a router
kvctrld join edge-1 --peer-addr 10.0.1.7:9400 --no-vote`,

	"leave": `
kvctrld leave n3`,

	"transfer": `
# Move leadership away from the current leader before maintenance
kvctrld transfer

# Make n2 the leader
kvctrld transfer n2`,

	"backup": `
kvctrld backup kvctrl.backup

# Stream the backup to another program
kvctrld backup - | gzip >kvctrl.backup.gz`,

	"detach": `
kvctrld detach /var/lib/kvctrl-copy`,

	"restore": `
# Prepare the first replica of a new cluster
kvctrld restore kvctrl.backup --data-dir /var/lib/kvctrl

# Overwrite the state of a running cluster
kvctrld restore kvctrl.backup --replace 5e6c1ceb-c3e3-4cc6-8efd-f73820d1bd87`,

	"inspect": `
kvctrld inspect kvctrl.backup
kvctrld inspect /var/lib/kvctrl --json`,

	"digest": `
# Compare two replicas: at the same index, the digests must be equal
kvctrld digest --addr http://10.0.0.1:9000
kvctrld digest --addr http://10.0.0.2:9000`,

	"snapshot": `
kvctrld snapshot --addr http://10.0.0.1:9000`,

	"lookup": `
kvctrld lookup --tokens 0..1023

# Token IDs from a file, for one tenant and a LoRA adapter
kvctrld lookup --tokens @prompt.json --tenant alice --lora sql=/adapters/sql

# A saved chat request, tokenized by a vLLM server
kvctrld lookup --text @request.json --tokenize-url http://vllm-0:8000`,

	"diagnose": `
kvctrld diagnose --tokens @prompt.json

# Why does this instance not have the prompt?
kvctrld diagnose --tokens @prompt.json --instance vllm-0

# Plain text, tokenized locally
kvctrld diagnose --text @prompt.txt --tokenizer tokenizer.json`,

	"instances": `
kvctrld instances

# Follow some instances during a rolling update
kvctrld instances 'gpu-node-*' --watch`,

	"events": `
kvctrld events --status failed --limit 10

# The details of one operation
kvctrld events Move-59065d69-86a7-49a2-a0d9-d4c066b9bbbb`,

	"check-finish": `
kvctrld check-finish Clear-59065d69-86a7-49a2-a0d9-d4c066b9bbbb`,

	"health": `
kvctrld health vllm-0`,

	"workers": `
kvctrld workers
kvctrld workers vllm-0`,

	"move": `
kvctrld move vllm-0 vllm-1 --tokens @prompt.json

# Keep the original
kvctrld move vllm-0 vllm-1 --tokens @prompt.json --copy`,

	"pin": `
# Pin a prompt on one engine for an hour
kvctrld pin vllm-0 --tokens @prompt.json --ttl 1h

# Pin it on every engine and MP server
kvctrld pin '*' --tokens @prompt.json --ttl 1h

# Pin it on all MP servers until kvctrld unpin
kvctrld pin --tokens @prompt.json

# Pin it there for ten minutes under an ID; repeating the command extends the lease
kvctrld pin --tokens @prompt.json --id system-prompt --ttl 10m`,

	"unpin": `
# On one engine
kvctrld unpin vllm-0 --tokens @prompt.json
kvctrld unpin vllm-0 --all

# On all MP servers
kvctrld unpin --tokens @prompt.json
kvctrld unpin --id system-prompt`,

	"pins": `
kvctrld pins
kvctrld pins vllm-0`,

	"clear": `
# Empty the CPU cache, and then the disk
kvctrld clear vllm-0
kvctrld clear vllm-0/local_disk

# Remove one tenant's copy of a prompt from the CPU cache
kvctrld clear vllm-0 --tokens @prompt.json --tenant tenant-a`,

	"compress": `
kvctrld compress vllm-0 --tokens @prompt.json`,

	"decompress": `
kvctrld decompress vllm-0 --tokens @prompt.json`,

	"delete": `
kvctrld delete vllm-0 --tokens @prompt.json

# Delete it on every engine and MP server
kvctrld delete '*' --tokens @prompt.json

# Delete one tenant's chunks from memory only
kvctrld delete mp-1 --tokens @prompt.json --salt tenant-a --tier l1`,

	"prefetch": `
kvctrld prefetch mp-1 --tokens @prompt.json`,

	"storage": `
kvctrld storage

# Show the usage of each pool in bytes
kvctrld storage --json | jq -r '.pools[] | [.name, .used_bytes] | @tsv'`,

	"quota": `
# List usage and quotas
kvctrld quota

# Limit one tenant to 100 GiB, and every tenant without a quota to 10 GiB
kvctrld quota tenant-a 100GiB
kvctrld quota _others 10GiB

# Remove a quota
kvctrld quota tenant-a none`,

	"chunk-size": `
kvctrld chunk-size
kvctrld chunk-size 512`,

	"drain": `
kvctrld drain mp-1 --max-rate 500MB

# Fail unless 90 % of the cache that only mp-1 holds is saved
kvctrld drain mp-1 --min-saved 0.9`,

	"undrain": `
kvctrld undrain mp-1`,

	"warm": `
kvctrld warm mp-4 --window 30m`,

	"purge": `
# See what a tenant has, and then delete it
kvctrld purge --tenant tenant-a --dry-run
kvctrld purge --tenant tenant-a

# Retire a model, including its pinned prompts
kvctrld purge --model meta-llama/Llama-3.1-8B --force --yes`,

	"forget": `
kvctrld forget vllm-0

# An MP server whose machine and disks are gone
kvctrld forget mp-1 --storage`,

	"simulate": `
# Four in-process engines; the first one stores the prompt 0..1023
kvctrld simulate --prompt 0..1023

# Eight MP servers behind a cache-aware router, for one minute
kvctrld simulate --mp --instances 8 --duration 1m --routing cache-aware`,

	"alive": `
# Inside the replica's container
kvctrld alive

# Any other replica
kvctrld alive http://10.0.0.1:9000/healthz`,

	"bench lookup": `
kvctrld bench lookup --tokens 2048 --duration 30s`,

	"bench events": `
kvctrld bench events --workers 500`,

	"bench mp-lookup": `
kvctrld bench mp-lookup --query --tokens 2048`,

	"bench mp-events": `
kvctrld bench mp-events --servers 8 --token-ids 256`,

	"estimate": `
# The lookup logs of three MP servers with 60 GiB of L1 each, behind two router replicas
kvctrld estimate logs/mp-0 logs/mp-1 logs/mp-2 --capacity 60GiB --routers 2 --svg estimate.svg

# A request trace
kvctrld estimate conversation_trace.jsonl --servers 8 --capacity-tokens 4096000`,

	"bench trace": `
kvctrld bench trace conversation_trace.jsonl --requests 2000`,
}
