# Entry point for building, testing and benchmarking NovaCron. Run `make` to list the targets.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

CARGO ?= cargo
# `make demo ONCE=1` stops the fleet when the demo ends.
ONCE ?=
# `make test FILTER=drain` runs the tests whose names contain the text.
FILTER ?=
# `make test SUITE=hosts` selects a suite from tests/suites.mk.
SUITE ?= default
# Directory of prebuilt programs for screenshots, package, release, the dashboard benchmark, and the
# suites dashboard, terraform and inventory.
NOVACRON_BIN_DIR ?=

NPM := npm --prefix dashboard
NODE_MODULES := dashboard/node_modules/.package-lock.json
PLAYWRIGHT := dashboard/node_modules/.bin/playwright test --config dashboard/e2e
# Directories are listed so that deleting a file causes a rebuild.
DASHBOARD_SOURCES := $(shell find dashboard/* \( -name node_modules -o -name dist -o -name e2e \
	-o -name schema.d.ts -o -name bounds.ts \) -prune -o -print)
LAB := target/debug/novacron-lab
# Selecting one small test makes Cargo resolve features as it does for tests, so `make test` reuses
# every library from this build.
BUILD := $(CARGO) build --locked --workspace --test tidy \
	--bin novacron --bin novacron-agent --bin novacron-controlplane --bin novacron-lab
TERRAFORM := --manifest-path clients/terraform/Cargo.toml
TERRAFORM_BUILD := $(TERRAFORM) --locked --target-dir target/terraform

.PHONY: help
help: ## List the targets
	@echo "make TARGET"
	list() { awk -F ':.*## ' -v prefix="$$2" '/^[a-z-]+:.*## / { sub(prefix, ""); printf "  %-20s %s\n", $$1, $$2 }' $$1; }
	list Makefile ^
	printf '\nmake test SUITE=NAME\n'
	list tests/suites.mk ^suite-
	printf '\nmake bench NAME=NAME\n'
	list bench/benchmarks.mk ^bench-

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
dashboard: dashboard/dist/index.html ## Build the web dashboard and the site page, which members and agents embed

.PHONY: build
build: dashboard ## Build the programs and the lab
	@packaging/setup.sh build
	$(BUILD)

.PHONY: demo
demo: dashboard ## Run 3 members and 3 hosts with real VMs; ONCE=1 stops them afterwards
	@packaging/setup.sh build lab
	$(BUILD)
	NOVACRON_BIN_DIR=target/debug $(LAB) demo $(if $(ONCE),--once)

.PHONY: demo-federation
demo-federation: dashboard ## Run two peered clusters 100 ms apart and migrate a VM between them; ONCE=1
	@packaging/setup.sh build lab
	$(BUILD) --bin novacron-link
	NOVACRON_BIN_DIR=target/debug $(LAB) demo --federation $(if $(ONCE),--once)

.PHONY: demo-down
demo-down: ## Stop both demos
	@[ ! -x $(LAB) ] || $(LAB) down demo

.PHONY: lab-down
lab-down: ## Stop all test labs on this machine and clean up after killed runs
	@[ ! -x $(LAB) ] || $(LAB) down --all

include tests/suites.mk bench/benchmarks.mk

.PHONY: test
test: ## Run the default test suite; SUITE=NAME or SUITE=all runs others, FILTER=text selects tests
	@tests/scripts/suites.sh $(SUITE)

.PHONY: bench
bench: ## Run the benchmark NAME with release programs
	@grep -q '^bench-$(NAME):' bench/benchmarks.mk || { echo "unknown benchmark '$(NAME)': 'make help' lists the names" >&2; exit 2; }
	$(MAKE) --no-print-directory bench-$(NAME)

.PHONY: screenshots
screenshots: $(NODE_MODULES) $(if $(NOVACRON_BIN_DIR),,build) ## Take the dashboard screenshots in docs/images
	@packaging/setup.sh lab browser
	SCREENSHOTS=1 $(PLAYWRIGHT)

.PHONY: terraform-provider
terraform-provider: ## Build the Terraform and OpenTofu provider into target/terraform/release
	@if command -v apt-get >/dev/null; then packaging/setup.sh terraform; fi
	$(CARGO) build $(TERRAFORM_BUILD) --release

.PHONY: check
check: dashboard ## Check formatting, types, lints, licences, source rules and systemd units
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

.PHONY: package
package: ## Build the Debian packages into target/debian
	@packaging/setup.sh build package
	packaging/build-debs.sh

.PHONY: host-image
host-image: $(if $(PACKAGES),,package) ## Build the installer for hosts into target/host-image/out (root); PACKAGES=DIR
	@packaging/setup.sh host-image
	packaging/host-image/build.sh

.PHONY: release
release: ## Build and sign all release files into target/dist; SIGNING_KEY=FILE, ARCHES=amd64
	@packaging/setup.sh build dashboard package release
	packaging/release/release.sh

.PHONY: release-programs
release-programs: ## Compile only the programs of a release, into target/programs; ARCHES=amd64
	@packaging/setup.sh build dashboard package release
	packaging/release/build-programs.sh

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

.PHONY: coverage
coverage: dashboard ## Measure the line coverage of the Rust tests into target/coverage; FILTER=name
	@packaging/setup.sh build lab test coverage
	tests/scripts/integrations.sh --default tests/scripts/coverage.sh $(FILTER)
