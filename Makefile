# Holdfast: `make help` lists the targets.
#
# Build folder: target/, or CARGO_TARGET_DIR if it is set. The programs for users are in release/, and those of the demo
# and the tests in lab/.

SHELL := /bin/bash
.DEFAULT_GOAL := help
# Prerequisites run in order, so that requirements are checked before anything is installed or compiled.
.NOTPARALLEL:

export CARGO ?= cargo
TARGET_DIR := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),$(CURDIR)/target)
# If HOLDFAST_BIN_DIR is set, the packages and the labs use the binaries in that folder.
BIN := $(or $(abspath $(HOLDFAST_BIN_DIR)),$(TARGET_DIR)/release)
LAB_BIN := $(or $(abspath $(HOLDFAST_BIN_DIR)),$(TARGET_DIR)/lab)
export SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# The tests run without sudo if the user may not use it.
run_tests = SUDO="$$($(SUDO) true 2>/dev/null && echo $(SUDO))" tests/run.sh
or_skip = $(if $(HOLDFAST_REQUIRE_ALL),,|| echo "The tests that need this will be skipped, and listed at the end." >&2)
# The programs that the demo runs without ARGS.
DEMO_PROGRAMS := $(addprefix --bin=holdfast,d -guard -chaos) --bin=holdfast

# make deb
ALL_PACKAGES := holdfast $(addprefix holdfast-,director proxy backend kubernetes)
PACKAGES := $(ALL_PACKAGES)
$(if $(filter-out $(ALL_PACKAGES),$(or $(PACKAGES),none)),$(error PACKAGES must be some of: $(ALL_PACKAGES)))
crates = $(patsubst holdfast,holdfast-cli,$(patsubst %-director,%-node,$(filter-out %-kubernetes,$(1))))
# Builds the programs of the given crates for users.
optimise = $(if $(filter %-node,$(1)),rocksdb=$$(deploy/rocksdb.sh "$(TARGET_DIR)" --release) && eval "$$rocksdb" &&) \
    $(if $(1),$(CARGO) build --release --locked $(addprefix -p ,$(1)))
# make test-release
RELEASE_STAGES ?= e2e upgrade ignored openapi kubernetes models seeds schedules docs fuzz
# make demo, make chaos: additional options for holdfast-chaos
ARGS ?=
# make demo
SEED ?= 1
REPORT ?= target/demo-report.json
# The commit that appears in reports and simulation failures. It ends in -dirty if the working tree
# has uncommitted changes.
COMMIT = $(shell grep -soE '^[0-9a-f]{12}' cli/version/archive-commit || \
    git --git-dir=.git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null || echo unknown)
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
RUNS ?= cards packages lan frr shared kubelet nodes compose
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
	@echo "    deb     PACKAGES=\"$(PACKAGES)\""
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
	@tests/requirements.sh build

.PHONY: packages
packages: lints ## Install the Debian packages that are missing (starts and enables no service)
	@deploy/packages.sh

.PHONY: lints
lints: cargo
	@{ $(CARGO) fmt --version && $(CARGO) clippy --version; } >/dev/null 2>&1 || rustup component add rustfmt clippy

.PHONY: test-requirements
test-requirements: cargo
	@tests/requirements.sh lab $(or_skip)

.PHONY: test-packages
test-packages: test-requirements build-packages lints
	@deploy/packages.sh test $(or_skip)

.PHONY: lab-requirements
lab-requirements:
	@tests/requirements.sh lab || { \
	    echo "A lab cannot run here. \`make demo-simulated' needs no privileges, and shows a simulated crash." >&2; exit 1; }

.PHONY: lab-packages
lab-packages: lab-requirements $(if $(HOLDFAST_BIN_DIR),,cargo)
	@deploy/packages.sh $(if $(filter dual-homed unnumbered leaf-spine,$(TOPOLOGY) $(ARGS)),fabric,lab)

.PHONY: build
build: build-kubernetes ## Build all programs with optimisation, in target/release
	@$(call optimise,$(call crates,$(ALL_PACKAGES)) holdfast-chaos)

.PHONY: build-shipped
build-shipped: build-packages $(if $(filter %-kubernetes,$(PACKAGES)),build-kubernetes)
	@$(call optimise,$(call crates,$(PACKAGES)))

.PHONY: build-packages
build-packages: cargo
	@deploy/packages.sh build

.PHONY: build-lab
build-lab: build-packages
	@tests/cargo.sh build --bins

# A separate command keeps the features that kube enables in shared dependencies out of the other programs.
.PHONY: build-kubernetes
build-kubernetes: build-packages
	@$(call optimise,holdfast-kubernetes)

.PHONY: build-demo
build-demo: build-packages
	@tests/cargo.sh build $(DEMO_PROGRAMS)

.PHONY: dist
dist: $(if $(HOLDFAST_BIN_DIR),,build-shipped) ## Pack the programs and deploy/ into an archive named after the commit
	@deploy/dist.sh $(BIN) $(TARGET_DIR)/holdfast-$(COMMIT).tar.gz

.PHONY: deb
deb: cargo $(if $(HOLDFAST_BIN_DIR),,build-shipped) ## Build the Debian packages, in target/deb (PACKAGES="holdfast holdfast-director" selects some)
	@deploy/packages.sh deb
	@deploy/deb.sh "$(BIN)" "$(TARGET_DIR)/deb" $(PACKAGES)

.PHONY: manual
manual: ## Build the manual as a searchable book, in target/manual
	@deploy/manual.sh "$(TARGET_DIR)/manual"

.PHONY: release
release: cargo $(if $(HOLDFAST_BIN_DIR),,build-shipped) ## Build the Debian and RPM packages, an archive, the image, an SBOM and checksums, in target/dist
	@deploy/packages.sh release
	@rm -rf "$(TARGET_DIR)/dist" && mkdir -p "$(TARGET_DIR)"
	@deploy/release.sh "$(BIN)" "$(TARGET_DIR)/dist"

.PHONY: image
image: cargo $(if $(HOLDFAST_BIN_DIR),,build-shipped) ## Build the container images target/holdfast.tar and, with only the controller, target/holdfast-kubernetes.tar
	@deploy/packages.sh image
	@deploy/image.sh "$(BIN)/holdfastd" "$(TARGET_DIR)/holdfast.tar"
	@deploy/image.sh "$(BIN)/holdfast-kubernetes" "$(TARGET_DIR)/holdfast-kubernetes.tar"

.PHONY: demo
demo: lab-packages $(if $(HOLDFAST_BIN_DIR),,$(if $(ARGS)$(watched),build-lab,build-demo)) ## Start the lab, inject faults under real traffic and report which connections survived
	$(if $(watched),@deploy/packages.sh watch)
	@mkdir -p $(dir $(abspath $(REPORT)))
	@tests/awake.sh $(SUDO) $(LAB_BIN)/holdfast-chaos demo --bin-dir $(LAB_BIN) --seed $(SEED) $(network) $(size) $(if $(watched),--prometheus) $(ARGS) --commit $(COMMIT) --report $(abspath $(REPORT))

.PHONY: demo-simulated
demo-simulated: build-packages ## Show a director's crash in the simulation, which needs no privileges
	@tests/cargo.sh build --bin holdfast-simulate
	@$(TARGET_DIR)/lab/holdfast-simulate demo

.PHONY: chaos
chaos: lab-packages $(if $(HOLDFAST_BIN_DIR),,$(if $(enlarged),build,build-lab)) ## Run a matrix of faults in labs of up to six directors (SEEDS=5 or SEED=3, FAULTS=kill-all,cut-off, MATRIX=FILE)
	$(if $(watched),@deploy/packages.sh watch)
	@mkdir -p $(dir $(abspath $(MATRIX)))
	tests/awake.sh $(SUDO) $(CHAOS_BIN)/holdfast-chaos chaos --bin-dir $(CHAOS_BIN) $(CHAOS_SEEDS) $(network) $(size) $(if $(watched),--prometheus) $(if $(FAULTS),--faults $(FAULTS)) $(ARGS) --commit $(COMMIT) --report $(abspath $(MATRIX))

.PHONY: lab-up
lab-up: $(if $(HOLDFAST_BIN_DIR),,lab-packages build-lab) ## Start the lab with traffic and the web console (DIRECTORS, BACKENDS, CLIENTS, PROXIES=0, CONSOLE=0, LAB=lab.json, PROMETHEUS=1)
	$(if $(watched),@deploy/packages.sh watch)
	$(SUDO) $(LAB_BIN)/holdfast-chaos lab up --bin-dir $(LAB_BIN) --directors $(DIRECTORS) --backends $(BACKENDS) --clients $(CLIENTS) --lab $(abspath $(LAB)) $(if $(filter-out 0 no,$(PROXIES)),--proxies) $(if $(filter-out 0 no,$(CONSOLE)),--console) $(network) $(copies) $(if $(watched),--prometheus)

.PHONY: lab-down
lab-down: ## Remove the lab that LAB=lab.json describes
	$(SUDO) $(LAB_BIN)/holdfast-chaos lab down --lab $(abspath $(LAB))

.PHONY: quick
quick: test-packages ## Lint and test the changed crates, and run ten seeds (BASE=COMMIT, LAB_TEST=NAME)
	@STAGES=quick $(run_tests)

.PHONY: check
check: test-packages ## Run the format check, the lints and the tests that need no lab
	@STAGES="fmt javascript clippy unit controller" $(run_tests)

.PHONY: test
test: test-packages ## Run the lints, the unit tests, the labs and the simulation
	@$(run_tests)

.PHONY: test-upgrade
test-upgrade: lab-requirements packages ## Test upgrades from the previous release, which is built unless HOLDFAST_PREVIOUS_BIN has its programs
	@HOLDFAST_REQUIRE_ALL=1 STAGES=upgrade tests/run.sh

.PHONY: test-release
test-release: lab-requirements packages build ## Run the labs with the release build, all ignored tests and the fuzz targets (RELEASE_STAGES)
	$(if $(filter ignored,$(RELEASE_STAGES)),@deploy/packages.sh recipes)
	@STAGES="release $(RELEASE_STAGES)" tests/run.sh

.PHONY: test-all
test-all: export HOLDFAST_REQUIRE_ALL = 1
test-all: test test-upgrade test-release ## Run the three targets above, the fault matrix, and the tests on real kernels and with Ansible
	@$(MAKE) chaos HOLDFAST_BIN_DIR=$(BIN)
	@$(MAKE) test-kernels HOLDFAST_BIN_DIR=$(BIN)
	@$(MAKE) test-ansible HOLDFAST_BIN_DIR=$(BIN)

.PHONY: test-peers
test-peers: lab-requirements packages ## Verify the recorded behaviour of nginx and haproxy, with which the tests compare the proxy
	@STAGES="peers" tests/run.sh

.PHONY: test-openapi
test-openapi: lab-requirements packages ## Check the admin API against its OpenAPI description, with schemathesis
	@STAGES="openapi" tests/run.sh

.PHONY: test-kubernetes
test-kubernetes: lab-requirements packages ## Test the Kubernetes controller and its chart with a real API server and kube-proxy
	@STAGES="kubernetes" tests/run.sh

.PHONY: test-kernels
test-kernels: deb ## Test the packages and the quick start on real kernels with emulated network cards (RUNS, KERNELS, CARDS)
	@deploy/packages.sh kernels
	@deploy/notices.sh >"$(TARGET_DIR)/notices"
	@$(SUDO) env HOLDFAST_NOTICES="$(abspath $(TARGET_DIR))/notices" RUNS="$(RUNS)" KERNELS="$(KERNELS)" CARDS="$(CARDS)" LIMIT="$(LIMIT)" \
	    tests/kernels/run.sh "$(TARGET_DIR)/deb" "$(TARGET_DIR)/kernels"

.PHONY: test-ansible
test-ansible: PACKAGES = holdfast holdfast-director
test-ansible: lab-requirements deb ## Install, scale, replace and upgrade directors with the Ansible playbook, in containers with systemd
	@deploy/packages.sh ansible
	@$(SUDO) tests/ansible/run.sh "$(TARGET_DIR)"

# SEEDS on the command line overrides this default.
soak: SEEDS = $(SOAK_SEEDS)
.PHONY: soak
soak: build-packages ## Run SEEDS seeds of the simulation, beginning with FROM, on all processors
	@tests/cargo.sh build --quiet -p holdfast-simulation --bins
	@HOLDFAST_COMMIT=$(COMMIT) $(TARGET_DIR)/lab/holdfast-simulate soak --seeds $(SEEDS) --from $(FROM) --marks

.PHONY: bench
bench: lab-requirements cargo ## Run the benchmarks: other balancers, connections, HTTP, packets, sessions, takeover (PARTS="packets sessions", ROUNDS=5-20)
	@deploy/packages.sh bench
	@ROUNDS="$(ROUNDS)" tests/bench.sh $(PARTS)

.PHONY: generate
generate: ## Regenerate the reference pages in docs/ and the Grafana dashboards
	@SUDO= STAGES="generate" tests/run.sh

.PHONY: screenshot
screenshot: $(if $(HOLDFAST_BIN_DIR),,packages build-lab) ## Take the README's screenshot of the web console in a lab
	$(SUDO) node tests/console/screenshot.mjs $(LAB_BIN) docs/console.png
