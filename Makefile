# Holdfast: `make help` lists the targets.
#
# Build folder: target/, or CARGO_TARGET_DIR if it is set. The programs for users are in release/, and those of the demo
# and the tests in lab/.

SHELL := /bin/bash
.DEFAULT_GOAL := help

export CARGO ?= cargo
TARGET_DIR := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),$(CURDIR)/target)
# If HOLDFAST_BIN_DIR is set, the packages and the labs use the binaries in that folder.
BIN := $(or $(HOLDFAST_BIN_DIR),$(TARGET_DIR)/release)
LAB_BIN := $(or $(HOLDFAST_BIN_DIR),$(TARGET_DIR)/lab)
SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# The programs that the demo runs without ARGS.
DEMO_PROGRAMS := $(addprefix --bin=holdfast,d -guard -chaos) --bin=holdfast

# make demo, make chaos: additional options for holdfast-chaos
ARGS ?=
# make demo
SEED ?= 1
REPORT ?= target/demo-report.json
# The commit that appears in reports and simulation failures. It ends in -dirty if the working tree
# has uncommitted changes.
COMMIT = $(shell git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null || echo unknown)
# make chaos
FAULTS ?=
SEEDS ?= 1
MATRIX ?= target/chaos-report.json
# If SEED is set, only that seed runs. If SEEDS is also set, both are passed and holdfast-chaos reports the conflict.
named = $(filter-out file,$(origin $(1)))
CHAOS_SEEDS = $(if $(call named,SEED),--seed $(SEED) $(if $(call named,SEEDS),--seeds $(SEEDS)),--seeds $(SEEDS))
# make soak; SOAK_SEEDS is its default for SEEDS
SOAK_SEEDS := 10000
FROM ?= 1
# make lab-up, make lab-down; PROMETHEUS also applies to make demo and make chaos
DIRECTORS ?= 3
BACKENDS ?= 3
CLIENTS ?= 1
LAB ?= lab.json
PROXIES ?= 1
CONSOLE ?= 1
PROMETHEUS ?=
# make lab-up, make demo, make chaos: LAN=1 selects a plain LAN without BGP
LAN ?=
# make lab-up, make demo, make chaos: the network of routers
TOPOLOGY ?=
network = $(if $(filter-out 0 no,$(LAN)),--lan) $(if $(TOPOLOGY),--topology $(TOPOLOGY))
# make lab-up, make demo, make chaos: the cluster's session-copies. Demo and chaos use DIRECTORS only if it is set.
COPIES ?=
copies = $(if $(COPIES),--session-copies $(COPIES))
size = $(if $(call named,DIRECTORS),--directors $(DIRECTORS)) $(copies)
# make chaos: enlarged labs run the optimised programs, because two cores cannot flood six daemons of the profile `lab`.
enlarged = $(findstring --directors,$(size) $(ARGS))
CHAOS_BIN = $(if $(enlarged),$(BIN),$(LAB_BIN))
watched = $(filter-out 0 no,$(PROMETHEUS))
# make test-kernels: the runs, the Debian suites that provide the kernels, the network cards, and the time limit per run
# in seconds
RUNS ?= cards packages lan frr kubelet
KERNELS ?= bullseye bookworm bookworm-backports
CARDS ?= virtio-net-mq virtio-net+native e1000e+trunk vmxnet3 virtio-net+jumbo
LIMIT ?= 1800

.PHONY: help
help: ## Show this list
	@echo "Holdfast - load balancing whose connections do not break"
	@echo
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo "  Variables and their defaults:"
	@echo "    demo    SEED=$(SEED) REPORT=$(REPORT) ARGS=$(or $(ARGS),(additional options for \`holdfast-chaos demo'))"
	@echo "    chaos   SEEDS=$(SEEDS) (number of seeds, starting at 1) or SEED=N (only seed N) MATRIX=$(MATRIX)"
	@echo "            FAULTS=$(or $(FAULTS),(all, or a comma-separated list)) ARGS=$(or $(ARGS),(as above))"
	@echo "    soak    SEEDS=$(SOAK_SEEDS) FROM=$(FROM)"
	@echo "    lab-up  DIRECTORS=$(DIRECTORS) BACKENDS=$(BACKENDS) CLIENTS=$(CLIENTS) PROXIES=$(PROXIES) CONSOLE=$(CONSOLE) LAB=$(LAB) (lab-down: LAB)"
	@echo "    demo, chaos, lab-up  PROMETHEUS=$(or $(PROMETHEUS),(1: with dashboards)) LAN=$(or $(LAN),(1: a plain LAN without BGP))"
	@echo "            TOPOLOGY=$(or $(TOPOLOGY),(one-router, two-routers, dual-homed, unnumbered, leaf-spine or two-sites))"
	@echo "            COPIES=$(or $(COPIES),(session-copies: 3, 5 or all)) DIRECTORS=N (chaos: enlarges the labs, up to 6)"
	@echo "    test-kernels  RUNS=\"$(RUNS)\" LIMIT=$(LIMIT) (seconds per run)"
	@echo "            KERNELS=\"$(KERNELS)\""
	@echo "            CARDS=\"$(CARDS)\""

.PHONY: cargo
cargo:
	@command -v $(CARGO) >/dev/null || { \
	    echo "error: cargo is not on the PATH of $$(id -un). Install Rust 1.88 or newer (https://rustup.rs);" \
	        "if it is installed for your own account, run make without sudo: it calls sudo itself." >&2; exit 1; }

.PHONY: packages
packages: cargo ## Install the Debian packages that are missing (starts and enables no service)
	@$(SUDO) deploy/packages.sh
	@{ $(CARGO) fmt --version && $(CARGO) clippy --version; } >/dev/null 2>&1 || rustup component add rustfmt clippy

.PHONY: lab-packages
lab-packages: cargo
	@$(SUDO) deploy/packages.sh $(if $(filter dual-homed unnumbered leaf-spine,$(TOPOLOGY) $(ARGS)),fabric,lab)

.PHONY: build
build: build-kubernetes ## Build all programs with full optimisation, in target/release
	@$(CARGO) build --release --locked

.PHONY: build-packages
build-packages: cargo
	@$(SUDO) deploy/packages.sh build

.PHONY: build-lab
build-lab: build-packages
	@tests/cargo.sh build --bins

# A separate command keeps the features that kube enables in shared dependencies out of the other programs.
.PHONY: build-kubernetes
build-kubernetes: build-packages
	@$(CARGO) build --release --locked -p holdfast-kubernetes

.PHONY: build-demo
build-demo: build-packages
	@tests/cargo.sh build $(DEMO_PROGRAMS)

.PHONY: dist
dist: $(if $(HOLDFAST_BIN_DIR),,build) ## Pack the programs and deploy/ into an archive named after the commit
	@deploy/dist.sh $(BIN) $(TARGET_DIR)/holdfast-$(COMMIT).tar.gz

.PHONY: deb
deb: cargo $(if $(HOLDFAST_BIN_DIR),,build) ## Build the Debian packages for directors, proxies, backends, Kubernetes and the command line, in target/deb
	@$(SUDO) deploy/packages.sh deb
	@deploy/deb.sh "$(BIN)" "$(TARGET_DIR)/deb"

.PHONY: manual
manual: ## Build the manual as a searchable book, in target/manual
	@deploy/manual.sh "$(TARGET_DIR)/manual"

.PHONY: release
release: cargo $(if $(HOLDFAST_BIN_DIR),,build) ## Build the Debian and RPM packages, an archive, the image, an SBOM and checksums, in target/dist
	@$(SUDO) deploy/packages.sh release
	@rm -rf "$(TARGET_DIR)/dist" && mkdir -p "$(TARGET_DIR)"
	@deploy/release.sh "$(BIN)" "$(TARGET_DIR)/dist"

.PHONY: image
image: cargo $(if $(HOLDFAST_BIN_DIR),,build-kubernetes) ## Build the Kubernetes controller's container image, as target/holdfast-kubernetes.tar
	@deploy/image.sh "$(BIN)/holdfast-kubernetes" "$(TARGET_DIR)/holdfast-kubernetes.tar"

.PHONY: demo
demo: lab-packages $(if $(HOLDFAST_BIN_DIR),,$(if $(ARGS)$(watched),build-lab,build-demo)) ## Start the lab, inject faults under real traffic and report which connections survived
	$(if $(watched),@$(SUDO) deploy/packages.sh watch)
	@mkdir -p $(dir $(abspath $(REPORT)))
	$(SUDO) $(LAB_BIN)/holdfast-chaos demo --bin-dir $(LAB_BIN) --seed $(SEED) $(network) $(size) $(if $(watched),--prometheus) $(ARGS) --commit $(COMMIT) --report $(abspath $(REPORT))

.PHONY: chaos
chaos: lab-packages $(if $(HOLDFAST_BIN_DIR),,$(if $(enlarged),build,build-lab)) ## Run a matrix of faults in labs of up to six directors (SEEDS=5 or SEED=3, FAULTS=kill-all,cut-off, MATRIX=FILE)
	$(if $(watched),@$(SUDO) deploy/packages.sh watch)
	@mkdir -p $(dir $(abspath $(MATRIX)))
	$(SUDO) $(CHAOS_BIN)/holdfast-chaos chaos --bin-dir $(CHAOS_BIN) $(CHAOS_SEEDS) $(network) $(size) $(if $(watched),--prometheus) $(if $(FAULTS),--faults $(FAULTS)) $(ARGS) --commit $(COMMIT) --report $(abspath $(MATRIX))

.PHONY: lab-up
lab-up: $(if $(HOLDFAST_BIN_DIR),,lab-packages build-lab) ## Start the lab with traffic and the web console (DIRECTORS, BACKENDS, CLIENTS, PROXIES=0, CONSOLE=0, LAB=lab.json, PROMETHEUS=1)
	$(if $(watched),@$(SUDO) deploy/packages.sh watch)
	$(SUDO) $(LAB_BIN)/holdfast-chaos lab up --bin-dir $(LAB_BIN) --directors $(DIRECTORS) --backends $(BACKENDS) --clients $(CLIENTS) --lab $(abspath $(LAB)) $(if $(filter-out 0 no,$(PROXIES)),--proxies) $(if $(filter-out 0 no,$(CONSOLE)),--console) $(network) $(copies) $(if $(watched),--prometheus)

.PHONY: lab-down
lab-down: ## Remove the lab that LAB=lab.json describes
	$(SUDO) $(LAB_BIN)/holdfast-chaos lab down --lab $(abspath $(LAB))

.PHONY: quick
quick: packages ## Lint and test the changed crates, and run ten seeds (BASE=COMMIT, LAB_TEST=NAME)
	@SUDO="$(SUDO)" STAGES=quick tests/run.sh

.PHONY: check
check: packages ## Run the format check, the lints and the tests that need no lab
	@SUDO="$(SUDO)" STAGES="fmt javascript clippy unit controller" tests/run.sh

.PHONY: test
test: packages ## Run the lints, the unit tests, the labs and the simulation
	@SUDO="$(SUDO)" tests/run.sh

.PHONY: test-all
test-all: test ## Also run the labs with the release build, all ignored tests, the fuzz targets, the fault matrix and real kernels
	@SUDO="$(SUDO)" STAGES="release e2e ignored openapi kubernetes models seeds fuzz" tests/run.sh
	@$(MAKE) chaos HOLDFAST_BIN_DIR=$(BIN)
	@$(MAKE) test-kernels

MINIMUM_RUST = $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
.PHONY: test-minimum-rust
test-minimum-rust: build-packages ## Check that all crates compile with the oldest supported Rust, which rustup installs
	@rustc --version | grep -qF ' $(MINIMUM_RUST).' || rustup toolchain install --profile minimal $(MINIMUM_RUST)
	@RUSTUP_TOOLCHAIN=$(MINIMUM_RUST) tests/cargo.sh check -p 'holdfast-*'

.PHONY: test-peers
test-peers: packages ## Verify the recorded behaviour of nginx and haproxy, with which the tests compare the proxy
	@SUDO="$(SUDO)" STAGES="peers" tests/run.sh

.PHONY: test-openapi
test-openapi: packages ## Check the admin API against its OpenAPI description, with schemathesis
	@SUDO="$(SUDO)" STAGES="openapi" tests/run.sh

.PHONY: test-kubernetes
test-kubernetes: packages ## Test the Kubernetes controller and its chart with a real API server and kube-proxy
	@SUDO="$(SUDO)" STAGES="kubernetes" tests/run.sh

.PHONY: test-kernels
test-kernels: deb ## Test the packages and the quick start on real kernels with emulated network cards (RUNS, KERNELS, CARDS)
	@$(SUDO) deploy/packages.sh kernels
	@$(SUDO) env RUNS="$(RUNS)" KERNELS="$(KERNELS)" CARDS="$(CARDS)" LIMIT="$(LIMIT)" \
	    tests/kernels/run.sh "$(TARGET_DIR)/deb" "$(TARGET_DIR)/kernels"

# SEEDS on the command line overrides this default.
soak: SEEDS = $(SOAK_SEEDS)
.PHONY: soak
soak: packages ## Run SEEDS seeds of the simulation, beginning with FROM, on all processors
	@tests/cargo.sh build --quiet -p holdfast-simulation --bins
	@HOLDFAST_COMMIT=$(COMMIT) $(TARGET_DIR)/lab/holdfast-simulate soak --seeds $(SEEDS) --from $(FROM) --marks

.PHONY: bench
bench: cargo ## Run the benchmarks: other balancers, HTTP, packets, sessions, takeover (PARTS="packets sessions", ROUNDS=5-20)
	@$(SUDO) deploy/packages.sh bench
	@SUDO="$(SUDO)" ROUNDS="$(ROUNDS)" tests/bench.sh $(PARTS)

.PHONY: generate
generate: ## Regenerate the reference pages in docs/ and the Grafana dashboards
	@SUDO= STAGES="generate" tests/run.sh

.PHONY: screenshot
screenshot: $(if $(HOLDFAST_BIN_DIR),,packages build-lab) ## Take the README's screenshot of the web console in a lab
	$(SUDO) node tests/console/screenshot.mjs $(LAB_BIN) docs/console.png
