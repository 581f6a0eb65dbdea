# Shoal: many Linux hosts, one Docker engine. `make help` lists the targets.

SHELL      := /bin/bash -o pipefail
GO         ?= go
# Daemons and file system tools are not in every user's path.
export PATH := $(PATH):/usr/sbin:/sbin
# Without C's resolver and user look-ups, and linked statically, the binary runs on any Linux host.
TAGS       ?= seccomp netgo osusergo
VERSION    ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo dev)
LDFLAGS    := -s -w -X main.version=$(VERSION) -linkmode external -extldflags -static
SUPERVISOR := node/supervisor/embedded/bin/shoal-supervisor
INIT       := node/dockerinit/bin/docker-init
BUILDER    := node/builder/embedded/bin
BIN        := bin/shoal
SUDO       := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
RACE       ?= -race
LINT       := bin/golangci-lint-v2.15.0
# Go compiles as the user; the tests themselves make namespaces and containers as root.
# Some run go: it leaves nothing of root's in the user's build cache.
ASROOT     := $(if $(SUDO),-exec 'sudo -E -H env "PATH=$(PATH)" "GOMODCACHE=$(shell $(GO) env GOMODCACHE)"')
TESTFLAGS  ?= -shuffle=on -timeout 25m $(ASROOT)
COMPOSE    := bin/docker-compose-v5.5.1
BUILDX     := bin/docker-buildx-v0.37.0
BUILDKITD  := bin/buildkitd-v0.33.1
# Reads what `go test -json` prints: shows failures, and fails if a test was skipped.
REPORT     := bin/testreport
# Whole clusters in fake time run without the race detector: its runtime fails its
# own checks there about once in five runs (ThreadSanitizer: CHECK failed:
# tsan_rtl.cpp:346, or a fault inside it). By hand: go test -race ./cluster/membership
FAKETIME   := /(cluster/(membership|clustertest)|transfer/scale)$$

export CGO_ENABLED = 1

PACKAGES   := packages-build packages-demo packages-test packages-vm
.PHONY: help setup $(PACKAGES) build compose demo test test-unit test-integration chaos vm sim fuzz bench compare docker-py lint fmt check tidy-check cover install uninstall clean

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: packages-test ## Install the system packages that building, testing and the demo need

# Each installs what is missing for its purpose, and for building.
$(PACKAGES):
	@integration/setup.sh $(@:packages-%=%)

build: $(BIN) ## Build bin/shoal, the one binary

# The supervisor is a small program of its own: it parents every container, and
# what it doesn't link is not paid for at each start. The big binary carries it.
$(SUPERVISOR): go.mod $(shell find node/supervisor node/runtime -name '*.go' 2>/dev/null) | packages-build
	@echo "The first build takes some ten minutes on two cores. It names each package it has compiled."
	$(GO) run ./node/supervisor/mksupervisor -o $@

# The first process of containers with --init is so small that a thousand don't matter.
$(INIT): node/dockerinit/program/init.c | packages-build
	$(CC) -static -s -Os -Wall -Wextra -Werror -o $@ $<

# BuildKit, and what runs its steps, are programs of their own: few hosts build, and these start with
# the first build.
$(BUILDER)/shoal-builder.gz: go.mod $(shell find node/builder/program node/builder/placement node/builder/steps -name '*.go' 2>/dev/null) | packages-build
	CGO_ENABLED=0 $(GO) build -v -tags '$(TAGS)' -trimpath -ldflags '-s -w' -o bin/shoal-builder ./node/builder/program
	gzip -c bin/shoal-builder >$@

$(BUILDER)/shoal-runc.gz: go.mod | packages-build
	$(GO) build -v -tags '$(TAGS)' -trimpath -ldflags '-s -w -linkmode external -extldflags -static' -o bin/shoal-runc github.com/opencontainers/runc
	gzip -c bin/shoal-runc >$@

$(BIN): $(SUPERVISOR) $(INIT) $(BUILDER)/shoal-builder.gz $(BUILDER)/shoal-runc.gz go.mod Makefile $(shell find api node cluster discovery transfer scheduler cmd integration/lab -name '*.go' -o -name '*.tmpl' 2>/dev/null)
	$(GO) build -v -tags '$(TAGS)' -trimpath -ldflags '$(LDFLAGS)' -o $@ ./cmd/shoal

# Integration tests run agents that look for data races in themselves.
bin/shoal-race: $(BIN)
	$(GO) build -race -tags '$(TAGS)' -o $@ ./cmd/shoal

# What stands for the next version in tests of upgrades; see cluster/catalog/next.go.
bin/shoal-next: $(BIN)
	$(GO) build -tags '$(TAGS) next' -o $@ ./cmd/shoal

$(REPORT): $(wildcard integration/testreport/*)
	$(GO) build -o $@ ./integration/testreport

bin/webapp: $(wildcard integration/webapp/*.go)
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '-s -w' -o $@ ./integration/webapp

bin/mkimage: $(wildcard integration/mkimage/*.go) $(wildcard api/apitest/*.go)
	$(GO) build -trimpath -o $@ ./integration/mkimage

compose: $(COMPOSE) ## Build Compose, which tests use

# Its module has rules of its own about versions, so that `go install` refuses it.
$(COMPOSE):
	dir=$$(mktemp -d) && trap 'rm -rf $$dir' EXIT && cd $$dir && $(GO) mod init compose && \
		$(GO) get github.com/docker/compose/v5/cmd@$(@:bin/docker-compose-%=%) && \
		CGO_ENABLED=0 $(GO) build -trimpath -ldflags '-s -w' -o $(CURDIR)/$@ github.com/docker/compose/v5/cmd

# Newer clients build by this plugin, which has to know its version.
$(BUILDX):
	dir=$$(mktemp -d) && trap 'rm -rf $$dir' EXIT && cd $$dir && $(GO) mod init buildx && \
		$(GO) get github.com/docker/buildx/cmd/buildx@$(@:bin/docker-buildx-%=%) && \
		CGO_ENABLED=0 $(GO) build -trimpath -ldflags '-s -w -X github.com/docker/buildx/version.Version=$(@:bin/docker-buildx-%=%)' \
			-o $(CURDIR)/$@ github.com/docker/buildx/cmd/buildx

# BuildKit's own daemon, which benchmarks compare with.
$(BUILDKITD):
	dir=$$(mktemp -d) && trap 'rm -rf $$dir' EXIT && cd $$dir && $(GO) mod init buildkitd && \
		$(GO) get github.com/moby/buildkit/cmd/buildkitd@$(@:bin/buildkitd-%=%) && \
		CGO_ENABLED=0 $(GO) build -trimpath -ldflags '-s -w' -o $(CURDIR)/$@ github.com/moby/buildkit/cmd/buildkitd

demo: packages-demo build $(COMPOSE) ## Three hosts, one engine: a shop by Docker Compose, and the loss of a host
	@$(SUDO) integration/demo/demo.sh

test: setup build bin/webapp bin/mkimage test-unit test-integration ## Every test

test-unit: $(SUPERVISOR) $(INIT) $(REPORT) ## Tables, properties, whole clusters in memory, and the parts on this kernel
	@$(SUDO) true # asks for the password once, before many tests start
	$(GO) test -json -tags '$(TAGS)' $(RACE) $(TESTFLAGS) $$($(GO) list ./... | grep -vE '/integration|$(FAKETIME)') | $(REPORT)
	$(GO) test -json -tags '$(TAGS)' $(TESTFLAGS) $$($(GO) list ./... | grep -E '$(FAKETIME)') | $(REPORT)

test-integration: build bin/shoal-race bin/shoal-next bin/webapp bin/mkimage $(COMPOSE) $(BUILDX) $(REPORT) ## Real agents in namespaces, real clients
	@$(SUDO) true
	$(GO) test -json -tags '$(TAGS)' $(TESTFLAGS) -p 1 ./integration/... | $(REPORT)

CHAOS_TIME ?= 5m
chaos: build bin/mkimage ## Break five agents for CHAOS_TIME while they work; CHAOS_SEED=N replays
	CHAOS_TIME=$(CHAOS_TIME) CHAOS_SEED=$(CHAOS_SEED) $(GO) test -tags '$(TAGS)' $(ASROOT) -timeout 0 -count 1 -v ./integration/chaos

VM_TESTS ?= .
vm: packages-vm build ## Boot stock Debians in QEMU: systemd, reboots, power cuts; VM_TESTS=Reboot/bookworm picks some
	rm -rf dist/vm && $(MAKE) install SUDO= DESTDIR=dist/vm
	VM_FILES=$(CURDIR)/dist/vm $(GO) test -tags '$(TAGS) vm' $(ASROOT) -run '$(VM_TESTS)' -timeout 2h -count 1 -v ./integration/vm

SIM_SEEDS ?= 200
sim: ## Break SIM_SEEDS clusters in fake time, SIM_SEED=N replays one; have 1000 nodes fetch a blob
	SIM_SEEDS=$(SIM_SEEDS) SIM_SEED=$(SIM_SEED) $(GO) test -tags '$(TAGS)' -run Simulation -timeout 0 -count 1 -v ./cluster/clustertest
	SWARM_NODES=$(or $(SWARM_NODES),1000) $(GO) test -tags '$(TAGS)' -timeout 30m -count 1 -v ./transfer/scale

fuzz: ## Fuzz every decoder of outside bytes, FUZZTIME each
	@integration/fuzz.sh $(or $(FUZZTIME),20s)

bench: build bin/webapp bin/mkimage $(COMPOSE) $(BUILDX) $(BUILDKITD) ## Measure against the peers a user would pick instead
	@$(SUDO) env "PATH=$$PATH" integration/bench/run.sh

COMPARE ?= .
compare: build bin/mkimage ## Run docker's commands against dockerd and Shoal, and show what differs; COMPARE='volume|rename' picks some
	@integration/setup.sh bench
	$(GO) build -o bin/compare ./integration/compare
	@$(SUDO) env "PATH=$$PATH" bin/compare -run '$(COMPARE)'

DOCKER_PY ?= dist/docker-py
dist/docker-py:
	git clone --quiet --depth 1 --branch 7.2.0 https://github.com/docker/docker-py $@

docker-py: build bin/mkimage $(DOCKER_PY) ## Run the tests of Docker's Python SDK against dockerd and Shoal; DOCKER_PY=DIR has them already
	@integration/setup.sh bench
	$(GO) build -o bin/compare ./integration/compare
	@$(SUDO) env "PATH=$$PATH" bin/compare -docker-py $(DOCKER_PY)

fmt: ## Format the code
	gofmt -w $$(git ls-files '*.go')

$(LINT):
	GOBIN=$(CURDIR)/bin $(GO) install github.com/golangci/golangci-lint/v2/cmd/golangci-lint@$(LINT:bin/golangci-lint-%=%)
	mv bin/golangci-lint $@

lint: $(LINT) ## Import arrows and style
	@out=$$(gofmt -l $$(git ls-files '*.go')); [ -z "$$out" ] || { echo "gofmt would change:"; echo "$$out"; exit 1; }
	$(GO) vet -tags '$(TAGS) vm' ./...
	$(LINT) run --build-tags '$(TAGS) vm'

tidy-check: ## go.mod and go.sum say what the code needs
	$(GO) mod tidy -diff

check: lint tidy-check test ## What CI runs

cover: ## Test coverage as a page, in dist/
	mkdir -p dist && $(GO) test -tags '$(TAGS)' -coverprofile dist/cover.out $$($(GO) list ./... | grep -v /integration) && $(GO) tool cover -html dist/cover.out -o dist/cover.html

install: build ## Install the binary, the systemd unit and completions
	$(SUDO) install -D -m 0755 $(BIN) $(DESTDIR)/usr/local/bin/shoal
	$(SUDO) install -D -m 0644 -t $(DESTDIR)/etc/systemd/system docs/shoal.service docs/shoal.socket
	$(SUDO) install -d $(DESTDIR)/usr/share/bash-completion/completions
	$(BIN) completion bash | $(SUDO) tee $(DESTDIR)/usr/share/bash-completion/completions/shoal >/dev/null
	@# For docker -H ssh://; see docs/operations.md.
	$(if $(DESTDIR),,command -v docker >/dev/null || $(SUDO) ln -s shoal /usr/local/bin/docker)

uninstall: ## End the agent and remove what install put there, not its containers and data
	$(if $(DESTDIR),,-$(SUDO) systemctl disable --now shoal.socket shoal)
	[ "$$(readlink $(DESTDIR)/usr/local/bin/docker)" != shoal ] || $(SUDO) rm $(DESTDIR)/usr/local/bin/docker
	$(SUDO) rm -f $(DESTDIR)/usr/local/bin/shoal $(DESTDIR)/etc/systemd/system/shoal.{service,socket} $(DESTDIR)/usr/share/bash-completion/completions/shoal

clean: ## Remove what was built
	rm -rf bin dist $(SUPERVISOR) $(INIT) $(BUILDER)/*.gz
