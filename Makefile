# Two commands do all the set-up: make run, make test. `make help` lists the rest.

.DEFAULT_GOAL := help
.PHONY: help run test check test-current-etcd test-export test-compose test-upgrade lint fmt build bench scale chaos sim model sharding mutations mutations-of-model \
	mutations-of-sim mutations-of-tests mutants coverage etcd zookeeper deploy-tools promtool dashboard-picture \
	python-example package test-package crates test-kubernetes helm chromium nginx page-tools lint-page fmt-page lint-tools lint-python s3 interruptions postgres \
	test-manual test-machines reference curl

CARGO ?= cargo
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
# A machine without nextest has cargo's own runner: slower, and just as good.
HAS_NEXTEST := $(shell $(CARGO) nextest --version >/dev/null 2>&1 && echo yes)

help:
	@echo 'Run and build'
	@echo '  make run                run a cluster on this machine; ARGS="--embedded" needs no etcd, ARGS="--for 20s" stops by itself'
	@echo '  make build              build metasrv, metactl and datanode into target/debug'
	@echo '  make package            build a Debian package and a tar archive into target/dist'
	@echo '  make crates             run cargo package for every public crate'
	@echo 'Test'
	@echo '  make test               run the linters and all tests that need no containers'
	@echo '  make check P=control    run clippy and the tests of one crate; ARGS=failover selects tests by name;'
	@echo '                          P=datanode-postgres needs make postgres'
	@echo '  make test-manual        run the commands of the README and the tutorials'
	@echo '  make test-machines      follow the install, scale and backup pages in containers (root, Docker)'
	@echo '  make test-compose       run deploy/compose and examples/accounts in containers (Docker); ARGS="--tool docker-compose"'
	@echo '  make test-kubernetes    run the overlays and the chart on real clusters (root, Docker); ARGS=dev runs one case'
	@echo '  make test-package       install the package and the archive in containers, and kill a datanode under a writer'
	@echo '  make test-upgrade       run this build beside each released commit, and a rolling upgrade; BASE=COMMIT picks one'
	@echo '  make test-current-etcd  run the election, failover and etcd tests on a current etcd release'
	@echo '  make test-export        test the export of traces, which is behind a Cargo feature'
	@echo 'Lint and generate'
	@echo '  make lint               run rustfmt, clippy, ruff and mypy; make lint-python checks Python only'
	@echo '  make lint-page          lint the page of the web console; make fmt-page formats it'
	@echo '  make fmt                format Rust and Python'
	@echo '  make reference          regenerate the reference pages in docs/'
	@echo '  make dashboard-picture  redraw docs/dashboard.png from a live cluster'
	@echo 'Measure (docs/benchmarks.md; ARGS=--quick only checks that a measurement works)'
	@echo '  make bench              measure against etcd, ZooKeeper, the bare engine and plain SQL; ARGS="--only steady,storm"'
	@echo '                          selects parts, ARGS="--nodes 1000" uses fewer datanodes, ARGS=--help lists the parts'
	@echo '  make scale              create, list and drain 100,000 regions on 100 datanodes'
	@echo '  make chaos              inject real faults and measure the pauses; ROUNDS=5 sets the rounds of each fault'
	@echo '                          FAULT=leader-kill selects one fault. These prefixes select a group:'
	@echo '                          leader-, etcd-, region-, keyspace-, fleet-, follower-, mixed (tests/CHAOS.md)'
	@echo '  make sharding           simulate sharding by load in virtual time; ARGS="--seeds 3" runs fewer seeds'
	@echo 'Verify the protocol'
	@echo '  make model              model-check the protocol, then remove each rule; ARGS=--steps prints the traces'
	@echo '  make sim                simulate clusters under random faults; SEEDS=2000 runs more, SEED=7 one, ARGS=--trace logs it'
	@echo '  make interruptions      interrupt a split, a merge and a migration before each storage operation'
	@echo '  make mutations          remove each safety rule, and check that a test fails; BUDGET=250 sets the seeds per rule'
	@echo '  make mutants            run cargo-mutants on the core; ARGS="-f metasrv/core/src/lease.rs" selects a file'
	@echo '  make coverage           list the lines of the core that its tests run'

build:
	$(CARGO) build -p metasrv -p datanode-reference --bins

# Without etcd there is the embedded store: no reason to install anything.
# The playground keeps its regions in a directory, so this build leaves out the object storage and its hundred crates.
run: $(if $(findstring --embedded,$(ARGS)),,etcd)
	$(CARGO) build -p metasrv -p datanode-reference --bins --no-default-features
	$(TARGET)/debug/metasrv playground $(ARGS)

# Dependencies are compiled anew for each choice of packages, as it asks for other features of them: so one choice for all that
# `.ci/run` does.
EVERYTHING := --workspace --all-targets

# The same for release builds: all measurements and container tests share one build.
RELEASE_PROGRAMS := -p metasrv -p datanode-reference -p metasrv-tests -p metasrv-bench -p accounts --bins

# Runs a command and prints its time.
STAGE := sh tools/stage.sh

# Unit tests run before cluster tests: by priorities under nextest (.config/nextest.toml), otherwise in a run of their own.
# `--lib` ignores `test = false`, so it would run the core's tests again in the proof's copy of the core.
UNIT_TESTS := --workspace --exclude metasrv-core-proof --lib --bins

# Checks the manual's Rust blocks, and runs the commands of the README and the tutorials.
TEST_MANUAL := python3 tests/manual/snippets.py && python3 tests/manual/tutorials.py

# Tests that start programs find them here, built once, before any of them runs.
test: export METASRV_BIN_DIR := $(TARGET)/debug
test: lint lint-page etcd postgres python-example deploy-tools promtool chromium nginx curl s3
	$(STAGE) 'make test: build' $(CARGO) build $(EVERYTHING)
	$(STAGE) 'make test: doc tests' $(CARGO) test --workspace --doc --quiet
ifeq ($(HAS_NEXTEST),yes)
	$(STAGE) 'make test: tests' $(CARGO) nextest run --workspace
else
	status=0; \
	$(STAGE) 'make test: unit tests' $(CARGO) test $(UNIT_TESTS) --no-fail-fast -- --test-threads=2 || status=$$?; \
	$(STAGE) 'make test: integration and cluster tests' $(CARGO) test --workspace --test '*' --no-fail-fast -- --test-threads=2 || status=$$?; \
	exit $$status
endif
	$(STAGE) 'make test: manual' sh -c '$(TEST_MANUAL)'
	@[ -x $(TARGET)/s3/bin/minio ] || echo 'note: no S3 server is installed, so these were skipped: the tests on a real bucket in' \
		'object_storage::, chaos_mixed:: and bench::. The stores in memory and in a directory were tested.'

test-manual: export METASRV_BIN_DIR := $(TARGET)/debug
test-manual: etcd postgres curl
	$(CARGO) build $(EVERYTHING)
	$(TEST_MANUAL)

# Follows docs/install-on-machines.md and the other how-to pages in containers. Needs root and Docker.
test-machines: export METASRV_BIN_DIR := $(TARGET)/debug
test-machines: etcd s3
	$(CARGO) build $(EVERYTHING)
	python3 tests/manual/machines.py $(ARGS)

# Rewrites the generated sections of the reference pages.
reference: export METASRV_BIN_DIR := $(TARGET)/debug
reference:
	$(CARGO) build $(EVERYTHING)
	UPDATE_GOLDEN=1 $(CARGO) test --workspace --test system reference::

# The first run for a crate compiles its dependencies again, with that crate's features.
check:
	@CARGO=$(CARGO) sh tools/check-crate.sh '$(P)' $(ARGS)

# Releases of etcd differ in what is relied on, and a system's release has but one. The other one is unpacked into target/. Where none is to be had,
# the run says so and goes on. The last line is the one to read: which versions were tested.
CURRENT_ETCD := $(TARGET)/current-etcd
ON_CURRENT_ETCD ?= election failover etcd_contract etcd_model etcd_quiet etcd_auth
test-current-etcd: export METASRV_BIN_DIR := $(TARGET)/debug
test-current-etcd: export METASRV_TEST_ETCD := $(CURRENT_ETCD)/usr/bin/etcd
test-current-etcd: etcd
	@if sh tools/install-current-etcd.sh $(CURRENT_ETCD); then \
		set -ex; $(CARGO) build $(EVERYTHING); \
		$(CARGO) $(if $(HAS_NEXTEST),nextest run,test) --workspace --test system \
			$(if $(HAS_NEXTEST),,-- --test-threads=2) $(ON_CURRENT_ETCD:%=%::); \
	fi
	@version() { "$$1" --version 2>/dev/null | sed -n 's/^etcd Version: *//p'; }; \
		current=$$(version "$$METASRV_TEST_ETCD"); \
		echo "etcd versions: $$(version etcd) (the system's, for make test)," \
			"$${current:-MISSING: no current one is to be had, so nothing was tested on it} (make test-current-etcd)"

lint: lint-python
	@if $(CARGO) fmt --version >/dev/null 2>&1; then set -x; $(CARGO) fmt --all --check; \
	else echo 'note: rustfmt is not installed (rustup component add rustfmt): formatting is not checked'; fi
	@if $(CARGO) clippy --version >/dev/null 2>&1; then set -x; $(CARGO) clippy --workspace --all-targets -- -D warnings; \
	else echo 'note: clippy is not installed (rustup component add clippy): lints are not checked'; fi

LINT_PYTHON := $(TARGET)/lint-tools/bin/python tools/lint-python.py
lint-python: lint-tools
	$(LINT_PYTHON)

fmt: lint-tools
	$(CARGO) fmt --all
	$(LINT_PYTHON) --format

PAGE := metasrv/console/src/ui
DENO := DENO_NO_UPDATE_CHECK=1 DENO_DIR=$(TARGET)/page-tools/cache $(TARGET)/page-tools/bin/deno
PAGE_FMT := $(DENO) fmt --line-width 140 $(PAGE)/*.js $(PAGE)/*.css
lint-page: page-tools
	$(PAGE_FMT) --check
	$(DENO) lint $(PAGE)

fmt-page: page-tools
	$(PAGE_FMT)

bench: etcd postgres zookeeper chromium s3
	$(CARGO) build --release $(RELEASE_PROGRAMS)
	METASRV_BIN_DIR=$(TARGET)/release $(TARGET)/release/bench $(ARGS)

scale: etcd
	$(CARGO) build --release $(RELEASE_PROGRAMS)
	METASRV_BIN_DIR=$(TARGET)/release $(TARGET)/release/scale $(ARGS)

# Network namespaces need root. The fleet and follower faults use none, but need storages and the example service. No FAULT includes them.
FLEET_FAULTS := $(filter fleet-%,$(or $(FAULT),fleet-))
ACCOUNTS_FAULTS := $(FLEET_FAULTS) $(filter follower-%,$(FAULT))
chaos: etcd $(if $(findstring s3,$(ARGS))$(FLEET_FAULTS),s3) $(if $(strip $(ACCOUNTS_FAULTS)),postgres)
	$(CARGO) build --release $(RELEASE_PROGRAMS)
	METASRV_BIN_DIR=$(TARGET)/release $(TARGET)/release/chaos \
		$(if $(FAULT),--fault $(FAULT)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(ARGS)

# Spans on their way to a collector: by a feature that nothing else builds.
test-export:
	$(CARGO) test -p metasrv-trace --features collector --test export

# In debug where time is short: the programs are there already, and figures are those of debug builds.
PROFILE ?= release
test-compose: s3 postgres
	$(CARGO) build $(if $(filter debug,$(PROFILE)),$(EVERYTHING),--profile $(PROFILE) $(RELEASE_PROGRAMS))
	METASRV_BIN_DIR=$(TARGET)/$(PROFILE) $(TARGET)/$(PROFILE)/compose $(ARGS)
	tools/test-accounts-compose.sh $(TARGET)/$(PROFILE)

# Needs root, Docker, and micromamba or conda. Programs and images stay in target/kubernetes.
test-kubernetes: etcd helm s3
	@sh tools/install-conda.sh $(TARGET)/kubernetes/programs $(foreach part,server node client,kubernetes-$(part)=1.34.3) coredns=1.8.4 cni-plugins=1.3.0
	$(CARGO) build --release $(RELEASE_PROGRAMS)
	$(CARGO) build -p embed
	tests/kubernetes/images.sh $(TARGET)
	PATH="$(TARGET)/release:$(TARGET)/helm/bin:$(TARGET)/s3/bin:$$PATH" tests/kubernetes/run.py $(TARGET) $(ARGS)

package:
	$(CARGO) build --locked --release -p metasrv -p datanode-reference --bins
	sh deploy/package/build.sh $(TARGET)/release $(TARGET)/dist

test-package: package
	sh tools/test-package.sh $(TARGET)/dist

# In one call: none is published, so each finds the others only among those that are packaged with it.
crates:
	$(CARGO) package --locked $(addprefix -p metasrv-,proto core client tls trace settings base store leader control report console server playground ctl) \
		-p datanode -p datanode-object -p datanode-postgres -p datanode-reference -p metasrv $(ARGS)

# For each released commit: a rolling upgrade, then cluster tests in which every second process is of that commit, in both orders.
# Its programs and figures are in target/upgrade/COMMIT. The first failure ends the run.
BASE ?= 4e1560b 2e0ff25
UPGRADE := $(TARGET)/upgrade
MIXED ?= election failover handover standby deposition regions datanode region_sets terms
test-upgrade: etcd
	@set -e; for base in $(BASE); do CARGO=$(CARGO) sh tools/build-base.sh "$$base" "$(UPGRADE)/$$base" "$(UPGRADE)/build"; done
	$(CARGO) build $(EVERYTHING)
	@set -ex; for base in $(BASE); do \
		$(TARGET)/debug/upgrade --old "$(UPGRADE)/$$base/debug" --new $(TARGET)/debug; \
		cp $(TARGET)/figures/upgrade.json "$(UPGRADE)/$$base/figures.json"; \
		METASRV_BIN_DIR=$(TARGET)/debug CARGO=$(CARGO) sh tools/test-mixed.sh "$(UPGRADE)/$$base" $(MIXED); \
	done

SEEDS ?= 200
sim:
	$(CARGO) build --release -p metasrv-sim --bin sim
	$(TARGET)/release/sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)

# `make test` runs all cases on the directory, and a sample on the bucket.
interruptions:
	$(CARGO) build --release -p metasrv-sim --bin interruptions --bin object-interruptions
	$(TARGET)/release/interruptions $(ARGS)
	$(TARGET)/release/object-interruptions $(ARGS)

model:
	$(CARGO) build --release -p metasrv-proof --bin model
	$(TARGET)/release/model $(ARGS)

sharding:
	$(CARGO) build --release -p metasrv-proof --bin sharding
	$(TARGET)/release/sharding $(ARGS)

# Every rule is removed once, one at a time: in the model, in the simulation (each must be found within so many seeds), and under
# the tests of what neither sees.
BUDGET ?= 250
mutations: mutations-of-model mutations-of-sim mutations-of-tests

mutations-of-model:
	$(CARGO) build --release -p metasrv-proof --bin model
	$(TARGET)/release/model --mutations $(ARGS)

mutations-of-sim:
	$(CARGO) build --release -p metasrv-sim --bin sim --features mutations
	$(TARGET)/release/sim --mutations --seeds $(BUDGET)

mutations-of-tests:
	CARGO=$(CARGO) sh tools/mutations-of-tests.sh

# Ends with the number of mutants that no test noticed: target/mutants.out/missed.txt lists them.
mutants:
	@$(CARGO) mutants --version >/dev/null 2>&1 || { echo 'cargo-mutants is not installed: cargo install cargo-mutants --locked'; exit 1; }
	$(CARGO) mutants -p metasrv-core -o $(TARGET) $(ARGS) -- --lib || true
	@mkdir -p $(TARGET)/figures
	@missed=$$(wc -l <$(TARGET)/mutants.out/missed.txt); echo "figure mutants_missed $$missed mutants"; \
		printf '{\n  "mutants_missed": %s\n}\n' "$$missed" >$(TARGET)/figures/mutants.json

# Beside the mutants: a line that runs is not yet one that a test depends on.
coverage:
	@CARGO=$(CARGO) sh tools/coverage.sh $(TARGET)

# Python with matplotlib comes from PyPI. The picture is looked at by people; no test does.
dashboard-picture: etcd promtool
	@sh tools/install-picture-tools.sh $(TARGET)/picture-tools
	$(CARGO) build -p metasrv -p datanode-reference -p metasrv-tests --bins
	METASRV_BIN_DIR=$(TARGET)/debug $(TARGET)/debug/dashboard --python $(TARGET)/picture-tools/bin/python3

etcd:
	@sh tools/install-etcd.sh

postgres:
	@sh tools/install-postgres.sh

chromium:
	@sh tools/install-chromium.sh

# The console is tested behind nginx, and the tutorials use curl.
nginx curl:
	@sh tools/install-program.sh $@

lint-tools:
	@sh tools/install-python.sh $(TARGET)/lint-tools tools/lint-tools.txt

page-tools:
	@sh tools/install-python.sh $(TARGET)/page-tools tools/page-tools.txt

# What bench compares with.
zookeeper:
	@sh tools/install-zookeeper.sh

# kubectl, schemas of Kubernetes, PyYAML: what deploy/ is checked with.
deploy-tools: helm
	@sh tools/install-python.sh $(TARGET)/deploy-tools tools/deploy-tools.txt

# A machine without conda-forge tests all but the chart.
helm:
	@sh tools/install-conda.sh $(TARGET)/helm kubernetes-helm=4.2.0 || echo 'note: Helm is missing: the chart is not tested'

# MinIO, and Garage as a server that must be refused. Without conda-forge their tests are skipped, unless REQUIRE_S3 is set.
s3:
	@sh tools/install-conda.sh $(TARGET)/s3 minio-server=2025.01.20.14.49.07 garage=2.2.0 || \
		{ [ -z "$$REQUIRE_S3" ] && echo 'note: no S3 server can be installed: the tests on a real bucket are skipped'; }

# gRPC for examples/python.
python-example:
	@sh tools/install-python.sh $(TARGET)/python-example examples/python/requirements.txt

# promtool and prometheus: what rules, dashboard and metrics are checked with.
promtool:
	@sh tools/install-promtool.sh $(TARGET)/promtool
