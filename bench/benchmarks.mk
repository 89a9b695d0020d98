# The benchmarks. `make bench NAME=x` runs the rule bench-x, which writes target/bench/x.jsonl.

# `QUICK=1` runs a subset of a benchmark.
QUICK ?=
# Leader failures of each kind in consensus.
FAILOVERS ?= 20
# Directory of recorded link traces (CSV with `run,second,mbps`) for dwcp and predict.
TRACES ?=
# VM usage trace for telemetry: a CSV file, or a directory with usage/bitbrains.csv.zst.
# scheduler takes the directory, and also reads placement/nodes.csv and placement/pods.csv.
DATA ?=
# `CASES=agent` selects cases. Those of telemetry are gauges (the default), counters, paced, replicated, agent.
CASES ?=

BUILD_BENCH := packaging/release/build.sh --bin novacron-bench --bin novacron-link

bench-fleet: ## Compare latency, failover and memory with peers; QUICK=1
	@packaging/setup.sh build
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench fleet $(if $(QUICK),--quick)

bench-consensus: ## Compare writes, reads and failover with etcd; QUICK=1, FAILOVERS=20
	@packaging/setup.sh build
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench consensus --rounds $(FAILOVERS) \
		$(if $(QUICK),--quick)

bench-scale: ## Measure members with 5,000 connected hosts and 50,000 VMs; BUSY_SECONDS=120, QUICK=1
	@packaging/setup.sh build
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench scale \
		$(if $(QUICK),--hosts 500 --seconds 10 --busy-seconds 20,--busy-seconds $(or $(BUSY_SECONDS),120))

bench-scheduler: ## Compare placement and rebalancing with simple schedulers; DATA=DIR, QUICK=1
	@packaging/setup.sh build $(if $(DATA),hbal)
	$(BUILD_BENCH)
	target/release/novacron-bench scheduler $(if $(DATA),--data "$(DATA)") $(if $(CASES),--only $(CASES)) \
		$(if $(QUICK),--quick)

bench-dashboard: $(NODE_MODULES) ## Measure the dashboard with 10 and 10,000 VMs
	@packaging/setup.sh build browser
	$(if $(NOVACRON_BIN_DIR),,$(BUILD_BENCH))
	export NOVACRON_BIN_DIR="$(or $(NOVACRON_BIN_DIR),target/release)"
	"$$NOVACRON_BIN_DIR/novacron-bench" dashboard

bench-dwcp: ## Compare the transport with TCP, gRPC, quinn and s2n-quic (root); QUICK=1, TRACES=DIR, CASES=trace
	@packaging/setup.sh build
	$(BUILD_BENCH)
	$(CARGO) build --release --locked --manifest-path bench/peers/Cargo.toml --target-dir target
	target/release/novacron-bench dwcp $(if $(QUICK),--quick) $(if $(TRACES),--traces $(TRACES)) \
		$(if $(CASES),--only $(CASES))

bench-predict: ## Compare bandwidth prediction with simple predictors; TRACES=DIR
	@packaging/setup.sh build
	$(BUILD_BENCH)
	target/release/novacron-bench predict $(if $(TRACES),--traces $(TRACES))

bench-hde: ## Compare adaptive compression with fixed levels; QUICK=1
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	target/release/novacron-bench hde $(if $(QUICK),--quick)

bench-migration: ## Compare live migration with libvirt's over TCP (root); QUICK=1 SHARED=1
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench migration $(if $(QUICK),--quick) $(if $(SHARED),--shared)

bench-replica: $(if $(PACKAGES),,package) ## Compare a synchronous replica with plain DRBD and local disks on stock hosts (root); QUICK=1
	@packaging/setup.sh build lab debian hosts
	$(CARGO) build --locked --workspace --test tidy --bin novacron-lab
	tests/hosts/host-image.sh trixie >/dev/null
	tests/hosts/guest-image.sh >/dev/null
	PATH=$$PATH:/usr/sbin PYTHONPATH=tests/hosts tests/hosts/isolate.sh /usr/bin/python3 -B -u bench/replica.py $(if $(QUICK),512,4096)

bench-federation: ## Compare migration and VM lists across clusters with those within one (root); QUICK=1
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench federation $(if $(QUICK),--quick)

bench-telemetry: ## Compare metrics with Prometheus, VictoriaMetrics and node_exporter (root); DATA=PATH, QUICK=1
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release tests/scripts/monitoring.sh target/release/novacron-bench telemetry \
		$(if $(DATA),--data "$(DATA)") $(if $(CASES),--only $(CASES)) $(if $(QUICK),--quick)

bench-firewall: ## Measure a change of one security group with 5 and 500 NICs (root)
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench firewall

bench-link: ## Measure the accuracy of the link emulator (root)
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	target/release/novacron-link calibrate

bench-import: ## Compare `image import` of a VMDK with `qemu-img convert`, and a live import with a cold one (root); CASES=vmdk or live
	@packaging/setup.sh build lab test
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench import $(if $(CASES),--only $(CASES))

bench-backup: ## Compare backup and restore with restic and borg (root); CASES=peers or live, QUICK=1
	@packaging/setup.sh build lab backup-peers
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release tests/scripts/integrations.sh --minio \
		target/release/novacron-bench backup \
		$(if $(CASES),--only $(CASES)) $(if $(QUICK),--size-mib 512)

bench-rollout: ## Roll an image out to 1,000 simulated sites, and count its bytes on a real site's uplink (root); QUICK=1
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench rollout $(if $(QUICK),--sites 100)

bench-site: ## Measure how closely three hosts stay to their site's bandwidth cap (root)
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench site

bench-trash: ## Time the deletion and restore of a VM with 4 MiB and with 4 GiB of data (root)
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench trash

bench-failover: ## Measure failover in a shop, and downtime without its uplink (root); BASELINE=DIR, LONG=1
	@packaging/setup.sh build lab
	$(if $(NOVACRON_BIN_DIR),,$(BUILD_BENCH))
	export NOVACRON_BIN_DIR="$(or $(NOVACRON_BIN_DIR),target/release)"
	"$$NOVACRON_BIN_DIR/novacron-bench" failover $(if $(BASELINE),--baseline "$(BASELINE)") $(if $(LONG),--long)

bench-encryption: ## Compare start, backup and migration of an encrypted and a plain VM (root)
	@packaging/setup.sh build lab test
	$(if $(NOVACRON_BIN_DIR),,$(BUILD_BENCH))
	export NOVACRON_BIN_DIR="$(or $(NOVACRON_BIN_DIR),target/release)"
	"$$NOVACRON_BIN_DIR/novacron-bench" encryption

bench-uplink: ## Measure the traffic of idle hosts and the missed deadlines of a busy uplink (root); TRACES=DIR, BASELINE=DIR, CASES=failover,relay
	@packaging/setup.sh build lab
	$(if $(NOVACRON_BIN_DIR),,$(BUILD_BENCH))
	export NOVACRON_BIN_DIR="$(or $(NOVACRON_BIN_DIR),target/release)"
	"$$NOVACRON_BIN_DIR/novacron-bench" uplink $(if $(TRACES),--traces $(TRACES)) $(if $(CASES),--only $(CASES)) \
		$(if $(BASELINE),--baseline "$(BASELINE)")

bench-start: ## Compare `vm start` with `virsh start` (root)
	@packaging/setup.sh build lab
	$(BUILD_BENCH)
	NOVACRON_BIN_DIR=target/release target/release/novacron-bench start

bench-disk: ## Compare the disk options of new VMs with QEMU's defaults
	@packaging/setup.sh build lab fio
	$(BUILD_BENCH)
	target/release/novacron-bench disk
