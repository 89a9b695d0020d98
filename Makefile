# Entry point for building, testing and benchmarking NovaCron. Run `make` to list the targets.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

CARGO ?= cargo
# `make demo ONCE=1` stops the fleet when the demo ends.
ONCE ?=
# `make test FILTER=drain` runs the tests whose names contain the text. Also for `make test-long`.
FILTER ?=
# Number of fault rounds for `make chaos`.
ROUNDS ?= 50
# Duration of the faults in `make soak`.
MINUTES ?= 30
# Replays one run of `make chaos`, `make soak` or `make sim`.
SEED ?=
# Number of runs, virtual seconds per run, client count and fault kinds for `make sim`.
SEEDS ?= 200
SECONDS ?= 600
CLIENTS ?=
FAULTS ?= all
# `make sim FEDERATION=1` simulates two peered clusters.
FEDERATION ?=
# `make sim-bugs BUG=ForgetVote` injects only that bug.
BUG ?=
# Commit that `make fresh-test` checks out.
REVISION ?= HEAD
# `QUICK=1` runs a subset of a benchmark.
QUICK ?=
# Leader failures of each kind in `make bench-consensus`.
FAILOVERS ?= 20
# Directory of recorded link traces (CSV with `run,second,mbps`) for bench-dwcp and bench-predict.
TRACES ?=
# VM usage trace for bench-telemetry: a CSV file, or a directory with usage/bitbrains.csv.zst.
# bench-scheduler takes the directory, and also reads placement/nodes.csv and placement/pods.csv.
DATA ?=
# `make bench-telemetry CASES=agent` selects cases: gauges (the default), counters, paced, replicated, agent.
CASES ?=
# Directory of prebuilt programs for test-dashboard, screenshots, bench-dashboard, package, release,
# terraform-test and inventory-test.
NOVACRON_BIN_DIR ?=

NPM := npm --prefix dashboard
NODE_MODULES := dashboard/node_modules/.package-lock.json
PLAYWRIGHT := dashboard/node_modules/.bin/playwright test --config dashboard/e2e
# Directories are listed so that deleting a file causes a rebuild.
DASHBOARD_SOURCES := $(shell find dashboard/* \( -name node_modules -o -name dist -o -name e2e \
	-o -name schema.d.ts \) -prune -o -print)
LAB := target/debug/novacron-lab
# Selecting one small test makes Cargo resolve features as it does for tests, so `make test` reuses
# every library from this build.
BUILD := $(CARGO) build --locked --workspace --test tidy \
	--bin novacron --bin novacron-agent --bin novacron-controlplane --bin novacron-lab
# One build serves both simulator programs. Only novacron-sim-bugs activates the injected bugs.
BUILD_SIMULATOR := $(CARGO) build --locked --workspace --test tidy --config tests/simulator/optimize.toml \
	--features novacron-simulator/planted --bin novacron-sim --bin novacron-sim-bugs
TERRAFORM := --manifest-path cli/terraform/Cargo.toml
TERRAFORM_BUILD := $(TERRAFORM) --locked --target-dir target/terraform
LONG_TESTS := --locked --workspace --tests
BUILD_RELEASE := $(CARGO) build --release --features novacron-controlplane/jemalloc \
	--package novacron-controlplane --package novacron-agent --package novacron-cli --package novacron-bench

.PHONY: help
help: ## List the targets
	@echo "NovaCron"
	awk -F ':.*## ' '/^[a-z%-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: setup
setup: ## Install the missing Debian packages for building and testing
	@packaging/setup.sh build lab test dashboard browser

$(NODE_MODULES): dashboard/package.json dashboard/package-lock.json
	@packaging/setup.sh dashboard
	$(NPM) ci --include=dev

dashboard/dist/index.html: $(NODE_MODULES) $(DASHBOARD_SOURCES) docs/openapi.json
	@$(NPM) run --silent generate
	$(NPM) run --silent build

.PHONY: dashboard
dashboard: dashboard/dist/index.html ## Build the web dashboard, which members embed

# Targets that compile a member. A missing dashboard would not fail their build.
build demo demo-federation test test-long test-integrations check chaos soak: dashboard
bench-fleet bench-consensus bench-scale bench-migration bench-telemetry bench-import bench-start bench-backup bench-federation: dashboard

.PHONY: build
build: ## Build the programs and the lab
	@packaging/setup.sh build
	$(BUILD)

.PHONY: demo
demo: ## Run 3 members and 3 hosts with real VMs; ONCE=1 stops them afterwards
	@packaging/setup.sh build lab
	$(BUILD)
	NOVACRON_BIN_DIR=target/debug $(LAB) demo $(if $(ONCE),--once)

.PHONY: demo-federation
demo-federation: ## Run two peered clusters 100 ms apart and migrate a VM between them; ONCE=1
	@packaging/setup.sh build lab
	$(BUILD) --bin novacron-link
	NOVACRON_BIN_DIR=target/debug $(LAB) demo --federation $(if $(ONCE),--once)

.PHONY: demo-down
demo-down: ## Stop both demos
	@[ ! -x $(LAB) ] || $(LAB) down demo

.PHONY: lab-down
lab-down: ## Stop all test labs on this machine and clean up after killed runs
	@[ ! -x $(LAB) ] || $(LAB) down --all

.PHONY: test
test: ## Run the unit, integration, end-to-end and browser tests; FILTER=name selects some
	@packaging/setup.sh build lab test
	tests/scripts/test.sh $(FILTER)

.PHONY: test-dashboard
test-dashboard: $(NODE_MODULES) $(if $(NOVACRON_BIN_DIR),,build) ## Run the dashboard's unit and browser tests; FILTER=name
	@packaging/setup.sh lab browser
	$(if $(FILTER),,$(NPM) test)
	$(PLAYWRIGHT) --forbid-only $(if $(FILTER),--grep "$(FILTER)",--grep-invert @long)

.PHONY: screenshots
screenshots: $(NODE_MODULES) $(if $(NOVACRON_BIN_DIR),,build) ## Take the dashboard screenshots in docs/images
	@packaging/setup.sh lab browser
	SCREENSHOTS=1 $(PLAYWRIGHT)

.PHONY: test-long
test-long: ## Run the soak tests and slow end-to-end tests; FILTER=name selects some
	@packaging/setup.sh build lab test debian
	export NOVACRON_BIN_DIR="$$PWD/target/debug"
	$(CARGO) build $(LONG_TESTS) --bins
	$(CARGO) test $(LONG_TESTS) --no-fail-fast -- --skip integrations:: $(or $(FILTER),long::)
	$(if $(FILTER),,$(MAKE) --no-print-directory test-dashboard FILTER=@long)

.PHONY: test-integrations
test-integrations: ## Test against Prometheus, Vault, an OIDC provider and other third-party programs; FILTER=name
	@packaging/setup.sh build lab test browser integrations
	export NOVACRON_BIN_DIR="$$PWD/target/debug"
	$(CARGO) build --locked --workspace --bins --tests
	tests/scripts/integrations.sh $(CARGO) test --locked --workspace --tests --no-fail-fast -- \
		$(or $(FILTER),integrations::)

.PHONY: terraform-provider
terraform-provider: ## Build the Terraform and OpenTofu provider into target/terraform/release
	@if command -v apt-get >/dev/null; then packaging/setup.sh terraform; fi
	$(CARGO) build $(TERRAFORM_BUILD) --release

.PHONY: terraform-test
terraform-test: $(if $(NOVACRON_BIN_DIR),,build) ## Lint the provider, and test it with OpenTofu (root, micromamba)
	@packaging/setup.sh terraform automation tools
	$(CARGO) clippy $(TERRAFORM_BUILD) --all-targets --quiet -- -D warnings
	$(CARGO) deny --log-level error $(TERRAFORM) check bans licenses sources
	$(CARGO) test $(TERRAFORM_BUILD) --quiet
	$(CARGO) build $(TERRAFORM_BUILD)
	cli/terraform/test/run.sh opentofu target/terraform/debug/terraform-provider-novacron

.PHONY: inventory-test
inventory-test: $(if $(NOVACRON_BIN_DIR),,build) ## Test `novacron inventory` with Ansible (root)
	@packaging/setup.sh automation
	cli/terraform/test/run.sh ansible

.PHONY: check
check: ## Check formatting, types, lints, licences, source rules and systemd units
	@packaging/setup.sh build check
	$(NPM) run --silent check
	$(CARGO) fmt --all --check
	$(CARGO) fmt $(TERRAFORM) --check
	$(CARGO) clippy --workspace --all-targets --locked --quiet -- -D warnings
	$(CARGO) deny --log-level error check bans licenses sources
	tests/scripts/check-advisories.sh
	$(CARGO) test --locked --quiet --workspace --test tidy
	packaging/check-units.sh

.PHONY: advisories
advisories: ## Check dependencies against the RustSec database (needs network access)
	@packaging/setup.sh build check
	$(CARGO) deny check advisories

.PHONY: fix
fix: $(NODE_MODULES) ## Format the code and apply the linters' suggestions
	@$(CARGO) fmt --all
	$(CARGO) fmt $(TERRAFORM)
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(NPM) run --silent fix

.PHONY: sim
sim: ## Simulate 10 minutes of a cluster under faults, SEEDS=200 times; SEED=n replays one; FEDERATION=1
	@packaging/setup.sh build
	$(BUILD_SIMULATOR)
	target/debug/novacron-sim --seeds $(SEEDS) --seconds $(SECONDS) $(if $(FEDERATION),--federation) \
		--faults $(FAULTS) $(if $(SEED),--seed $(SEED)) $(if $(CLIENTS),--clients $(CLIENTS))

.PHONY: sim-bugs
sim-bugs: ## Inject known bugs one at a time and check that the simulator detects each
	@packaging/setup.sh build
	$(BUILD_SIMULATOR)
	target/debug/novacron-sim-bugs $(BUG)

.PHONY: chaos
chaos: ## Send random requests while killing processes; ROUNDS=50, SEED=n replays
	@packaging/setup.sh build lab
	$(BUILD)
	export NOVACRON_BIN_DIR="$$PWD/target/debug" NOVACRON_ROUNDS=$(ROUNDS)
	$(if $(SEED),export NOVACRON_SEED=$(SEED))
	$(CARGO) test --workspace --test it -- chaos::long:: --nocapture

.PHONY: soak
soak: ## Use a fleet under random faults, and check that resource use levels off; MINUTES=30, SEED=n
	@packaging/setup.sh build lab
	$(BUILD)
	NOVACRON_BIN_DIR=target/debug $(LAB) soak --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

.PHONY: fuzz
fuzz: ## Fuzz every decoder for a minute each; FUZZ_SECONDS=n for longer
	@tests/fuzz/run.sh

fuzz-%: ## Fuzz one decoder, such as fuzz-call
	@tests/fuzz/run.sh $*

.PHONY: bench
bench: bench-dashboard bench-fleet bench-consensus bench-scale bench-scheduler bench-dwcp bench-site bench-predict bench-hde bench-migration bench-federation bench-start bench-import bench-backup $(if $(DATA),bench-telemetry) ## Run every benchmark; bench-telemetry only with DATA=PATH

.PHONY: bench-fleet
bench-fleet: ## Compare latency, failover and memory with peers; QUICK=1
	@packaging/setup.sh build
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench fleet $(if $(QUICK),--quick)

.PHONY: bench-consensus
bench-consensus: ## Compare writes, reads and failover with etcd; QUICK=1, FAILOVERS=20
	@packaging/setup.sh build
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench consensus --rounds $(FAILOVERS) \
		$(if $(QUICK),--quick)

.PHONY: bench-scale
bench-scale: ## Measure members with 5,000 connected hosts and 50,000 VMs; BUSY_SECONDS=120, QUICK=1
	@packaging/setup.sh build
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench scale \
		$(if $(QUICK),--hosts 500 --seconds 10 --busy-seconds 20,--busy-seconds $(or $(BUSY_SECONDS),120))

.PHONY: bench-scheduler
bench-scheduler: ## Compare placement and rebalancing with simple schedulers; DATA=DIR, QUICK=1
	@packaging/setup.sh build $(if $(DATA),hbal)
	$(CARGO) build --release --package novacron-bench
	target/release/novacron-bench scheduler $(if $(DATA),--data "$(DATA)") $(if $(CASES),--only $(CASES)) \
		$(if $(QUICK),--quick)

.PHONY: bench-dashboard
bench-dashboard: $(NODE_MODULES) $(if $(NOVACRON_BIN_DIR),,dashboard) ## Measure the dashboard with 10 and 10,000 VMs
	@packaging/setup.sh build browser
	$(if $(NOVACRON_BIN_DIR),,$(BUILD_RELEASE))
	export NOVACRON_BIN_DIR="$(or $(NOVACRON_BIN_DIR),target/release)"
	"$$NOVACRON_BIN_DIR/novacron-bench" dashboard

.PHONY: bench-dwcp
bench-dwcp: ## Compare the transport with TCP, gRPC, quinn and s2n-quic (root); QUICK=1, TRACES=DIR
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-bench
	$(CARGO) build --release --locked --manifest-path bench/peers/Cargo.toml --target-dir target
	target/release/novacron-bench dwcp $(if $(QUICK),--quick) $(if $(TRACES),--traces $(TRACES))

.PHONY: bench-predict
bench-predict: ## Compare bandwidth prediction with simple predictors; TRACES=DIR
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-bench
	target/release/novacron-bench predict $(if $(TRACES),--traces $(TRACES))

.PHONY: bench-hde
bench-hde: ## Compare adaptive compression with fixed levels; QUICK=1
	@packaging/setup.sh build lab
	$(CARGO) build --release --package novacron-bench
	target/release/novacron-bench hde $(if $(QUICK),--quick)

.PHONY: bench-migration
bench-migration: ## Compare live migration with libvirt's over TCP (root); QUICK=1 SHARED=1
	@packaging/setup.sh build lab
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench migration $(if $(QUICK),--quick) $(if $(SHARED),--shared)

.PHONY: bench-federation
bench-federation: ## Compare migration and VM lists across clusters with those within one (root); QUICK=1
	@packaging/setup.sh build lab
	$(BUILD_RELEASE) --package novacron-emulator
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench federation $(if $(QUICK),--quick)

.PHONY: bench-telemetry
bench-telemetry: ## Compare metrics with Prometheus, VictoriaMetrics and node_exporter (root); DATA=PATH, QUICK=1
	@packaging/setup.sh build lab
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release tests/scripts/monitoring.sh target/release/novacron-bench telemetry \
		$(if $(DATA),--data "$(DATA)") $(if $(CASES),--only $(CASES)) $(if $(QUICK),--quick)

.PHONY: bench-firewall
bench-firewall: dashboard ## Measure a change of one security group with 5 and 500 NICs (root)
	@packaging/setup.sh build lab
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench firewall

.PHONY: bench-link
bench-link: ## Measure the accuracy of the link emulator (root)
	@packaging/setup.sh build lab
	$(CARGO) run --release --package novacron-emulator -- calibrate

.PHONY: bench-import
bench-import: ## Compare `image import` of a VMDK with `qemu-img convert` (root)
	@packaging/setup.sh build lab
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench import

.PHONY: bench-backup
bench-backup: ## Compare backup and restore with restic and borg (root); CASES=peers or live, QUICK=1
	@packaging/setup.sh build lab backup-peers
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release tests/scripts/integrations.sh --minio \
		target/release/novacron-bench backup \
		$(if $(CASES),--only $(CASES)) $(if $(QUICK),--size-mib 512)

.PHONY: bench-site
bench-site: ## Measure how closely three hosts stay to their site's bandwidth cap (root)
	@packaging/setup.sh build lab
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench site

.PHONY: bench-start
bench-start: ## Compare `vm start` with `virsh start` (root)
	@packaging/setup.sh build lab
	$(BUILD_RELEASE)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench start

.PHONY: package
package: ## Build the Debian packages into target/debian
	@packaging/setup.sh build package
	packaging/build-debs.sh

.PHONY: package-test
package-test: ## Install and test the packages in Debian 12 containers with systemd
	@packaging/setup.sh debian
	packaging/test-install.sh
	packaging/test-install.sh --migration

.PHONY: upgrade-test
upgrade-test: ## Upgrade, roll back and reboot 8 containers with systemd, between two builds (root); PROFILE=dev
	@packaging/setup.sh build package test debian
	packaging/tests/upgrade.sh

.PHONY: kubernetes-test
kubernetes-test: package ## Test the Helm chart and the image with a Kubernetes API server (root, micromamba)
	@packaging/setup.sh kubernetes
	packaging/kubernetes/test/run.sh

.PHONY: ansible-test
ansible-test: package ## Test the Ansible role in Debian 12 containers with systemd (root)
	@packaging/setup.sh debian ansible
	packaging/ansible/test.sh

.PHONY: tutorial-test
tutorial-test: package ## Run every command of docs/tutorial.md in a Debian 12 container (root)
	@packaging/setup.sh debian
	packaging/test-install.sh --tutorial

.PHONY: release
release: ## Build and sign all release files into target/dist; SIGNING_KEY=FILE, ARCHES=amd64
	@packaging/setup.sh build dashboard package release
	packaging/release/release.sh

.PHONY: release-programs
release-programs: ## Compile only the programs of a release, into target/programs; ARCHES=amd64
	@packaging/setup.sh build dashboard package release
	packaging/release/build-programs.sh

.PHONY: release-test
release-test: ## Verify the files in target/dist, and form a cluster on each architecture (root)
	@packaging/setup.sh dashboard release
	packaging/release/test.sh

.PHONY: release-publish
release-publish: ## Upload target/dist as a draft GitHub release
	@packaging/setup.sh publish
	packaging/release/publish.sh

.PHONY: check-compatibility
check-compatibility: ## Check encodings and the API against the previous release; BASE=REVISION
	@packaging/setup.sh dashboard
	packaging/release/check-compatibility.sh

.PHONY: bench-compare
bench-compare: ## Compare benchmarks with the previous release; BASE=REVISION, BENCH=fleet, RUNS=3
	@packaging/setup.sh dashboard
	packaging/release/bench-compare.sh

.PHONY: check-pipeline
check-pipeline: ## Lint the workflows and release scripts, and test the comparisons (micromamba)
	@packaging/setup.sh dashboard pipeline
	packaging/release/check-pipeline.sh

.PHONY: coverage
coverage: dashboard ## Measure the line coverage of the Rust tests into target/coverage; FILTER=name
	@packaging/setup.sh build lab test coverage
	tests/scripts/coverage.sh $(FILTER)

.PHONY: fresh-test
fresh-test: ## Run the demo and every test in a fresh Debian 12; REVISION=HEAD
	@packaging/setup.sh debian
	tests/scripts/fresh-system.sh $(REVISION)
