# make alone lists what there is. `make run` and `make test` are where to start.

# What scripts/need-*.sh have fetched comes first.
export PATH := $(CURDIR)/bin:$(PATH)

STATICCHECK  = honnef.co/go/tools/cmd/staticcheck@v0.8.2
GOVULNCHECK  = golang.org/x/vuln/cmd/govulncheck@v1.11.0
APIDIFF      = golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f
COMMIT      := $(shell git rev-parse --short HEAD 2>/dev/null || echo unknown)
VERSION     ?=
LDFLAGS      = -X main.version=$(or $(VERSION),0.1.0-dev) -X main.commit=$(COMMIT)
FUZZTIME    ?= 60s
SIMRUNS     ?= 200
MODELSTEPS  ?= 1000000
LMCACHE     ?= 0.5.7.post1
PART        ?=
SOAK        ?= 600
ROUNDS      ?= 5
ADMITS      ?= 200000
LEGS        ?=
COUNT       ?= 1
GOTESTFLAGS ?=

.DEFAULT_GOAL := help
.PHONY: help run build docs test test-long lint lint-python format openapi vulncheck fuzz sim bench microbench e2e failover visibility idle demo interop interop-routers interop-llmd kafka soak release walkthrough clean page screenshots tools go libzmq haproxy promtool netns python chromium

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { line = sprintf("  make %-15s %s\n", $$1, $$2); if ($$1 ~ /^(run|test)$$/) first = first line; else others = others line } \
		END { printf "Begin with these two; they install what they need:\n%s\nThe others:\n%s", first, others }' $(MAKEFILE_LIST)

run: build ## three replicas with simulated engines and MP servers, until Ctrl-C
	@scripts/run.sh

# What compiling kvctrl needs.
go:
	@scripts/need-go.sh
	@scripts/need-libzmq.sh

libzmq: go

haproxy:
	@scripts/need-haproxy.sh

promtool:
	@scripts/need-promtool.sh

netns:
	@scripts/need-netns.sh

python:
	@scripts/need-python.sh

chromium:
	@scripts/need-chromium.sh

tools: go haproxy promtool netns python chromium

build: go ## build bin/kvctrld
	@scripts/go-build.sh -ldflags '$(LDFLAGS)' -o bin/kvctrld ./cmd/kvctrld

docs: go ## write docs/reference anew: every setting, command, endpoint and metric
	go test -count=1 -run '^TestReference$$' ./cmd/kvctrld -update

test: tools format build ## gofmt, vet and every test in its short form: a verdict within five minutes, also on a fresh clone
	go vet ./...
	go test -short -vet=off -p 4 -timeout 40m -skip '^TestCluster_' $(GOTESTFLAGS) $(QUICKFIRST)
	cd bench && python3 -m unittest -q
	cd interop && python3 -m unittest -q
	scripts/test-python-client.sh

test-long: tools ## the tests that have a longer form, whole: the simulated cluster with 20 seeds, three real replicas under load
	go test -vet=off -timeout 40m $(GOTESTFLAGS) $$(scripts/long-tests.sh packages)
	go test -vet=off -timeout 40m -run "$$(scripts/long-tests.sh e2e)" $(GOTESTFLAGS) ./internal/e2e

# The packages whose tests take long come last, so that results appear from the start. Four at a time,
# because tests wait more than they compute.
QUICKFIRST = $$(go list ./... | grep -v -e '/cluster$$' -e '/e2e$$') ./cluster ./internal/e2e

format: go
	@unformatted=$$(gofmt -l $$(find . -name '*.go' -not -path './.*')); if [ -n "$$unformatted" ]; then echo "not formatted with gofmt:"; echo "$$unformatted"; exit 1; fi

lint: go format lint-python ## gofmt, vet, staticcheck, go mod tidy, ruff, mypy, the Kubernetes manifests, and whether every exported identifier of the releases is still there
	go vet ./...
	go run $(STATICCHECK) ./...
	go mod tidy -diff
	@scripts/lint-kubernetes.sh
	@scripts/lint-exports.sh $(APIDIFF)

lint-python: python
	@scripts/lint-python.sh

openapi: build ## a replica answers as its OpenAPI documents say, to thousands of requests that schemathesis makes up from them
	@scripts/openapi.sh

vulncheck: go ## whether kvctrld calls a function of a module, or of Go itself, with a known vulnerability
	@scripts/vulncheck.sh $(GOVULNCHECK)

fuzz: go ## look for new faults: every fuzz target for FUZZTIME (60s), MODELSTEPS (1000000) steps of the model
	scripts/fuzz.sh $(FUZZTIME)
	go test -count=1 -timeout 20m -run '^TestModel$$' ./ingest -model.steps $(MODELSTEPS)

sim: go ## the simulated cluster with SIMRUNS (200) seeds, without the race detector
	go test -run 'TestSim_' -timeout 60m $(GOTESTFLAGS) ./cluster -sim.runs $(SIMRUNS)

bench: build ## LMCache's controller and kvctrld under the same load, one after the other, into docs/benchmarks.md and .json (LEGS=lookup,events: only these; LEGS=day: 100 M operations; LEGS=before BEFORE=FILE: processor time beside another kvctrld)
	LMCACHE=$(LMCACHE) python3 bench/run.py --legs '$(LEGS)'

microbench: go ## go benchmarks of the parts, COUNT (1) times each: two outputs go into benchstat
	go test -run '^$$' -bench . -benchmem -count $(COUNT) $$(go list ./... | grep -v /internal/e2e)

e2e: go netns ## three real replicas under full load, hurt in every way ROUNDS (5) times (three quarters of an hour)
	go test -count=1 -timeout 90m -v -run '^TestCluster_' $(GOTESTFLAGS) ./internal/e2e -e2e.long -e2e.rounds $(ROUNDS)

failover: go ## how long nobody takes a mutation after kill -9 of the leader, and after SIGTERM: 20 times each
	go test -count=1 -timeout 20m -run '^$$' -bench '^BenchmarkFailover_' -benchtime 1x ./internal/e2e

visibility: go ## how long an admit takes from a follower to lookups on all replicas, beside ADMITS (200000) others a second
	go test -count=1 -timeout 20m -run '^$$' -bench '^BenchmarkVisibility$$' -benchtime 1x ./internal/e2e -e2e.admits $(ADMITS)

idle: go ## what a leader costs while 3 000 MP servers with disks of their own send heartbeats: % of a core
	go test -count=1 -timeout 20m -run '^$$' -bench '^BenchmarkIdleLeader$$' -benchtime 6x ./internal/e2e

page: go chromium ## the web page in a headless Chromium, with axe-core: a part of make test
	go test -count=1 -v ./internal/browser

screenshots: go chromium ## those of the web page in docs/
	go test -count=1 ./internal/browser -run '^TestPage_(Engines|ServersScreenshot)$$' -shots $(CURDIR)/docs

demo: build ## three replicas, simulated engines and MP servers, lookups and commands at any of them, kill -9 of the leader
	scripts/demo.sh

interop: build ## the same story with real LMCache engines (LMCACHE=0.5.7.post1): beside LMCache's own controller, with an engine gone, with messages lost, behind HAProxy with replicas killed; and MP servers with three coordinators (PART=kvctrld: only that part)
	cd interop && python3 -m unittest -q
	LMCACHE=$(LMCACHE) interop/run.sh $(if $(PART),--only $(PART))

interop-routers: build haproxy ## real routers (vllm-router, NVIDIA Dynamo's indexer) with three coordinators of which some are killed: whom they choose
	interop/run_routers.py

interop-llmd: build ## llm-d's own index of KV events learns from three replicas who holds what (needs Go 1.27 and many modules from the module proxy; the first build takes some minutes)
	interop/llmd/run.sh

kafka: go ## LMCache's own producer, a real Kafka broker, and three replicas whose leaders are killed
	scripts/kafka.sh

soak: build ## real engines behind three replicas that store, clear and move at random for SOAK (600) seconds; the index against what they hold
	LMCACHE=$(LMCACHE) SOAK=$(SOAK) interop/run.sh --only soak

walkthrough: go ## what docs/walkthrough.md says, on clean Debian 12 machines: TLS, tokens, a fleet, a backup, a machine lost and replaced
	@deploy/walkthrough.sh

release: go ## the Debian package, an archive and their checksums for VERSION (scripts/version.sh), into dist
	scripts/release.sh "$(or $(VERSION),$$(scripts/version.sh))" $(COMMIT)

clean: ## remove what was built; .interop (LMCache's virtual environment) stays
	rm -rf bin dist
