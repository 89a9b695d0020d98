# The one door to NovaCron. `make` alone lists what there is.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

CARGO ?= cargo
# `make demo ONCE=1` runs through, takes everything down and exits with a status.
ONCE ?=
# `make chaos ROUNDS=50 SEED=7` replays a run.
ROUNDS ?= 50
SEED ?=
# `make sim SEEDS=1000` runs so many; `make sim SEED=7` runs one, and a failure says what else to pass.
SEEDS ?= 200
SECONDS ?= 600
CLIENTS ?=
FAULTS ?= all
# `make sim-bugs BUG=ForgetVote` tries this one alone.
BUG ?=
# `make fresh-test REVISION=v1.0` tries another commit than HEAD.
REVISION ?= HEAD
# `make bench-fleet QUICK=1` takes under ten minutes instead of half an hour, and so does bench-dwcp.
QUICK ?=
# `make bench-consensus FAILOVERS=100` loses each kind of leader more often.
FAILOVERS ?= 20
# `make bench-dwcp TRACES=DIR` measures recorded links, CSV files of `run,second,mbps`, as well.
TRACES ?=

LAB := target/debug/novacron-lab
# With one test among its targets Cargo gives libraries the features that tests need too, and compiles none twice.
BUILD := $(CARGO) build --workspace --bins --test tidy

.PHONY: help
help: ## List the targets
	@echo "NovaCron"
	awk -F ':.*## ' '/^[a-z%-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: setup
setup: ## Install what is missing to build, run and test (Debian; nothing when nothing is)
	@packaging/setup.sh build lab test

.PHONY: build
build: ## Build the programs and the lab
	@packaging/setup.sh build
	$(BUILD)

.PHONY: demo
demo: ## Run a fleet of 3 members and 3 hosts with real VMs; ONCE=1 takes it down again
	@packaging/setup.sh build lab
	$(BUILD)
	NOVACRON_BIN_DIR=target/debug $(LAB) demo $(if $(ONCE),--once)

.PHONY: demo-down
demo-down: ## Take the demo down
	@[ ! -x $(LAB) ] || $(LAB) down demo

.PHONY: lab-down
lab-down: ## Take down every lab on this machine, and what killed runs left behind
	@[ ! -x $(LAB) ] || $(LAB) down --all

.PHONY: test
test: ## Run every test of the workspace, end to end on real QEMU included
	@packaging/setup.sh build lab test
	$(BUILD)
	export NOVACRON_BIN_DIR="$$PWD/target/debug"
	tests/scripts/test.sh --workspace

.PHONY: cloud-init-test
cloud-init-test: ## Boot a whole Debian, whose cloud-init takes name and key from our seed; ten minutes; root
	@packaging/setup.sh build lab debian
	$(BUILD)
	NOVACRON_BIN_DIR="$$PWD/target/debug" $(CARGO) test --workspace --test cloud_init

.PHONY: check
check: ## Judge the tree without writing to it: format, lints, licences, rules, units
	@packaging/setup.sh build check
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked --quiet -- -D warnings
	$(CARGO) deny --log-level error check bans licenses sources
	tests/scripts/check-advisories.sh
	$(CARGO) test --locked --quiet --workspace --test tidy
	packaging/check-units.sh
	$(BUILD) --locked --quiet
	packaging/check-config.sh

.PHONY: advisories
advisories: ## Ask the RustSec database about our dependencies, and fail without it
	@packaging/setup.sh build check
	$(CARGO) deny check advisories

.PHONY: fix
fix: ## Format, and apply the lints' own suggestions
	@$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged

.PHONY: sim
sim: ## Simulate 10 minutes of a cluster under faults, SEEDS=200 times; SEED=n replays one
	@packaging/setup.sh build
	$(CARGO) run --quiet --package novacron-simulator --bin novacron-sim -- --seeds $(SEEDS) --seconds $(SECONDS) \
		--faults $(FAULTS) $(if $(SEED),--seed $(SEED)) $(if $(CLIENTS),--clients $(CLIENTS))

.PHONY: sim-bugs
sim-bugs: ## Build mistakes into the product, one at a time (or BUG alone), and count the seeds that find each
	@packaging/setup.sh build
	$(CARGO) run --quiet --package novacron-simulator --features planted --bin novacron-sim-bugs -- $(BUG)

.PHONY: chaos
chaos: ## Random requests under kill -9, ROUNDS=50 of them; SEED=n replays
	@packaging/setup.sh build lab
	$(BUILD)
	export NOVACRON_BIN_DIR="$$PWD/target/debug" NOVACRON_ROUNDS=$(ROUNDS)
	$(if $(SEED),export NOVACRON_SEED=$(SEED))
	$(CARGO) test --workspace --test chaos -- --nocapture

.PHONY: fuzz
fuzz: ## Fuzz every decoder for a minute each; FUZZ_SECONDS=n for longer
	@tests/fuzz/run.sh

fuzz-%: ## Fuzz one decoder, such as fuzz-call
	@tests/fuzz/run.sh $*

.PHONY: bench
bench: bench-fleet bench-consensus bench-scale bench-dwcp bench-predict bench-hde bench-migration bench-start ## Run every benchmark

.PHONY: bench-fleet
bench-fleet: ## Latency, fail-over and memory, beside peers; QUICK=1 is a subset
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-controlplane --package novacron-agent \
		--package novacron-cli --package novacron-bench
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench fleet $(if $(QUICK),--quick)

.PHONY: bench-consensus
bench-consensus: ## Writes, reads and their cost beside etcd, and fail-over; QUICK=1, FAILOVERS=20
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-controlplane --package novacron-agent \
		--package novacron-cli --package novacron-bench
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench consensus --rounds $(FAILOVERS) \
		$(if $(QUICK),--quick)

.PHONY: bench-scale
bench-scale: ## Members that know 5,000 hosts and 50,000 VMs: memory, pauses, lists, restarts
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-controlplane --package novacron-agent \
		--package novacron-cli --package novacron-bench
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench scale

.PHONY: bench-dwcp
bench-dwcp: ## The transport beside TCP, gRPC, quinn and s2n-quic; root; QUICK=1, TRACES=DIR
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-bench
	$(CARGO) build --release --locked --manifest-path bench/peers/Cargo.toml --target-dir target
	target/release/novacron-bench dwcp $(if $(QUICK),--quick) $(if $(TRACES),--traces $(TRACES))

.PHONY: bench-predict
bench-predict: ## Predicted bandwidth beside simple predictors, on recorded links; TRACES=DIR
	@packaging/setup.sh build
	$(CARGO) build --release --package novacron-bench
	target/release/novacron-bench predict $(if $(TRACES),--traces $(TRACES))

.PHONY: bench-hde
bench-hde: ## Compression and deltas beside every fixed choice; QUICK=1 is a subset
	@packaging/setup.sh build lab
	$(CARGO) build --release --package novacron-bench
	target/release/novacron-bench hde $(if $(QUICK),--quick)

.PHONY: bench-migration
bench-migration: ## Live migration beside libvirt's own over TCP; root; QUICK=1 is fewer runs
	@packaging/setup.sh build lab
	$(CARGO) build --release --package novacron-controlplane --package novacron-agent \
		--package novacron-cli --package novacron-bench
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench migration $(if $(QUICK),--quick)

.PHONY: bench-start
bench-start: ## `vm start` beside `virsh start`; root
	@packaging/setup.sh build lab
	$(CARGO) build --release --package novacron-controlplane --package novacron-agent \
		--package novacron-cli --package novacron-bench
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench start

.PHONY: package
package: ## Build the Debian packages into target/debian
	@packaging/setup.sh build package
	packaging/build-debs.sh

.PHONY: package-test
package-test: ## Install the packages in a Debian 12 of its own, under a real systemd
	@packaging/test-install.sh

.PHONY: fresh-test
fresh-test: ## Run the demo and every test in a fresh Debian 12; REVISION=HEAD
	@tests/scripts/fresh-system.sh $(REVISION)
