# `make run` and `make test` need no set-up and no root. `make help` lists the rest.

.DEFAULT_GOAL := help
# The recipes share Cargo's lock, and tests with leases must not compete with a compiler.
.NOTPARALLEL:
MAKEFLAGS += --no-print-directory

CARGO ?= cargo
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
# An etcd on the PATH comes before the one that `make etcd` unpacks.
export PATH := $(PATH):$(TARGET)/etcd/usr/bin
export CARGO MAKE

# Cargo compiles the dependencies again for each set of features. All debug builds of the test tiers therefore select tests/features,
# which enables the features of the whole workspace and of its dev-dependencies.
EVERYTHING := --workspace --bins --tests --examples
QUICK_TARGETS ?= $(shell sh tools/run-tests.sh --targets)

# All release builds for measurements select the same packages, and each names the programs that it needs.
RELEASE := $(CARGO) build --release $(addprefix -p ,metasrv datanode-reference accounts metasrv-bench metasrv-chaos) \
	--bin metasrv --bin metactl --bin datanode

# With PROFILE=debug, `make chaos`, `make test-compose` and `make test-kubernetes` use the build of the tests.
# Their counts then hold, but their times do not.
PROFILE ?= release
PROGRAMS = $(if $(filter debug,$(PROFILE)),$(CARGO) programs,$(if $(filter release,$(PROFILE)),$(RELEASE),$(error PROFILE is debug or release)))

# Runs a command, and records its time and result.
STAGE := sh tools/stage.sh
# Runs other targets as stages, and prints the count of results as its last line.
PARTS := sh tools/run-parts.sh
# Runs a tier's tests. The programs under test must be built already.
TESTS := METASRV_BIN_DIR=$(TARGET)/debug sh tools/run-tests.sh
# Records that a step lacks a tool, or fails in CI.
SKIP := sh tools/skip.sh

include tools/proof.mk tools/upgrade.mk

.PHONY: help build run check reference docs package crates dashboard-picture bench scale chaos mutants coverage \
	test test-gate test-all test-deep quick-tests build-gate check-tiers check-snippets contract-tests cluster-tests gate-clusters \
	deep-system build-system heavy-tests system-clusters deployment-tests sampled-interruptions simulations doc-tests deep-tools tools-tests \
	test-manual test-sql-recipes test-install test-machines test-current-etcd test-export test-small-datanode test-compose test-kubernetes test-package \
	lint lint-format lint-clippy lint-features lint-python lint-page lint-examples lint-workflows fmt fmt-page \
	etcd current-etcd postgres chromium nginx curl h2load nftables lint-tools page-tools zookeeper deploy-tools helm s3 python-example applications languages promtool mdbook

help:
	@echo 'Run and build'
	@echo '  make run                run a cluster on this machine; ARGS="--embedded" needs no etcd, ARGS="--for 20s" stops by itself'
	@echo '  make build              build metasrv, metactl and datanode into target/debug'
	@echo '  make docs               build the manual as a site with search, into target/docs'
	@echo '  make package            build a Debian package, a tar archive and static programs into target/dist'
	@echo '  make crates             run cargo package for every public crate'
	@echo 'Test (tests/README.md)'
	@echo '  make test               run the unit tests, six simulations and the core tests on a real etcd; needs no root'
	@echo '  make test-gate          run what .ci/run runs: make test, the linters, the contracts, the unit mutations and the tests of safety (root)'
	@echo '  make test-all           run make test-gate, and then the deep suite system (root, Docker)'
	@echo '  make test-deep          run the deep suites (root, Docker, git history); SUITE=system, proof, upgrade or tools runs one'
	@echo '  make check P=control    run clippy and the tests of one crate; ARGS=failover selects tests by name;'
	@echo '                          P=datanode-postgres needs make postgres'
	@echo 'Parts of these, and other tests'
	@echo '  make test-manual        run the commands of the README and the tutorials, and check the links of the site'
	@echo '  make test-sql-recipes   run the SQL of docs/build/fencing.md on a disposable PostgreSQL server'
	@echo '  make test-install       install the last commit from a git URL, as the README says (root, apt-get)'
	@echo '  make test-machines      follow the how-to pages in containers (root, Docker)'
	@echo '  make test-compose       run deploy/compose and the examples in containers (Docker); ARGS="--tool docker-compose"'
	@echo '  make test-kubernetes    run the overlays and the chart on real clusters (root, Docker); ARGS=dev runs one case'
	@echo '  make test-package       run the package, the archive and the static programs in containers'
	@echo '  make test-upgrade       check the names and examples of the last release, and upgrade a cluster from it'
	@echo '  make test-current-etcd  run the election, failover and etcd tests on a current etcd release'
	@echo '  make test-export        test the export of traces, which is behind a Cargo feature'
	@echo 'Lint and generate'
	@echo '  make lint               run rustfmt, clippy, ruff and mypy; make lint-python checks Python only'
	@echo '  make lint-page          lint the page of the web console; make fmt-page formats it'
	@echo '  make lint-examples      lint the examples in Go and JavaScript'
	@echo '  make lint-workflows     run actionlint on .github/workflows'
	@echo '  make fmt                format Rust and Python'
	@echo '  make reference          regenerate the reference pages in docs/reference'
	@echo '  make dashboard-picture  redraw docs/dashboard.png from a live cluster'
	@echo 'Measure (docs/design/performance.md; ARGS=--quick only checks that a measurement works)'
	@echo '  make bench              measure against etcd, ZooKeeper, the bare engine and plain SQL; ARGS="--only steady,storm"'
	@echo '                          selects parts, ARGS="--nodes 1000" uses fewer datanodes, ARGS=--help lists the parts'
	@echo '  make scale              create, list and drain 100,000 regions on 100 datanodes'
	@echo '  make chaos              inject real faults and measure the pauses; ROUNDS=5 sets the rounds of each fault'
	@echo '                          PROFILE=debug checks the counts with the build of make test'
	@echo '                          FAULT=leader-kill selects one fault. These prefixes select a group:'
	@echo '                          leader-, etcd-, region-, keyspace-, fleet-, follower-, disaster-, contain-, sidecar-, heal-, mixed (tests/README.md)'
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

# If no etcd can be had, the playground uses the embedded store and says so.
# The programs are those of `make test`, which therefore compiles only the tests afterwards.
run:
	@$(if $(filter --embedded --etcd --etcd=%,$(ARGS)),,sh tools/install-etcd.sh $(TARGET)/etcd || true)
	$(CARGO) programs
	$(TARGET)/debug/metasrv playground $(ARGS)

# The tiers. .config/nextest.toml assigns the tests to them.
test:
	@$(PARTS) quick-tests

test-all:
	@$(PARTS) test-gate deep-system

# With this QUICK_TARGETS, `make test` takes its system tests from the program `system`, instead of compiling them again as `system_quick`.
test-gate: export QUICK_TARGETS = --workspace
test-gate:
	@$(PARTS) lint-format build-gate lint-python lint-page lint-examples lint-workflows lint-clippy \
		check-tiers check-snippets test contract-tests cluster-tests doc-tests

SUITES := system proof upgrade tools
test-deep:
	$(if $(filter-out $(SUITES),$(SUITE)),$(error SUITE is one of: $(SUITES)))
	@$(PARTS) $(addprefix deep-,$(or $(SUITE),$(SUITES)))

deep-system: export PROFILE = debug
deep-system:
	@$(PARTS) build-system lint-features heavy-tests deployment-tests

quick-tests: etcd
	@$(STAGE) build sh -c '$(CARGO) test --no-run $(QUICK_TARGETS) && $(CARGO) programs'
	@$(STAGE) tests env $(TESTS) quick $(QUICK_TARGETS)

# $(call build_with,TOOLS) builds everything. Downloads leave the processors idle, so the tools are installed meanwhile.
build_with = $(STAGE) 'install tools' $(MAKE) $(1) & $(STAGE) build $(CARGO) build $(EVERYTHING); built=$$?; wait $$! && exit $$built

build-gate: etcd
	@$(call build_with,postgres s3 curl nftables languages lint-tools page-tools)

build-system: etcd
	@$(call build_with,postgres s3 curl languages current-etcd python-example applications deploy-tools promtool chromium nginx h2load nftables mdbook)

check-tiers:
	@if $(CARGO) nextest --version >/dev/null 2>&1; then python3 tools/check-tiers.py; else $(SKIP) $@ 'it needs cargo-nextest'; fi

# Checks that the Rust blocks of the manual are quoted from code that compiles.
check-snippets:
	@python3 tests/manual/snippets.py

contract-tests:
	@$(TESTS) contracts --workspace

# $(call beside,TARGETS,OTHERS) runs OTHERS at the lowest priority beside TARGETS. Tests in real time leave the processors partly idle,
# and tests in virtual time can use that.
beside = nice -n 19 $(PARTS) $(2) >$(TARGET)/$@.log 2>&1 & \
	$(PARTS) $(1); status=$$?; wait $$! || status=1; cat $(TARGET)/$@.log; exit $$status

cluster-tests:
	@$(call beside,gate-clusters,unit-mutations)

heavy-tests:
	@$(call beside,system-clusters,sampled-interruptions)

deployment-tests:
	@$(call beside,test-manual test-current-etcd test-compose,simulations)

gate-clusters:
	@$(TESTS) clusters --workspace

system-clusters:
	@$(TESTS) system --workspace

sampled-interruptions:
	@$(TESTS) interruptions --workspace

simulations:
	@$(TESTS) simulations --workspace

doc-tests:
	@$(TESTS) plain --workspace --doc

deep-tools:
	@$(PARTS) tools-tests test-sql-recipes test-machines test-install test-export test-small-datanode

tools-tests: etcd postgres chromium nginx s3
	@$(STAGE) build $(CARGO) build $(EVERYTHING)
	@$(STAGE) tests env $(TESTS) tools --workspace

# Checks the site's links, and runs the commands of the README and the tutorials.
test-manual: export METASRV_BIN_DIR := $(TARGET)/debug
test-manual: etcd postgres curl docs applications
	$(CARGO) build $(EVERYTHING)
	PATH="$$PATH:$(TARGET)/applications/bin" python3 tests/manual/tutorials.py

# Runs the SQL of docs/build/fencing.md on a disposable PostgreSQL server.
test-sql-recipes: postgres
	@sh tools/install-python.sh $(TARGET)/sql-recipes tests/recipes/requirements.txt
	$(TARGET)/sql-recipes/bin/python tests/recipes/sql.py postgresql

test-install:
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && [ -e .git ]; then python3 tests/manual/install.py; \
	else $(SKIP) $@ 'it needs root, apt-get and a git clone'; fi

HAS_DOCKER := docker info >/dev/null 2>&1
HAS_S3 := [ -x $(TARGET)/s3/bin/minio ]

# Follows docs/deploy/machines.md and the other how-to pages in containers.
test-machines: export METASRV_BIN_DIR := $(TARGET)/debug
test-machines: etcd s3
	@if [ "$$(id -u)" = 0 ] && $(HAS_DOCKER) && $(HAS_S3); then set -e; $(CARGO) programs --bin accounts; \
		python3 tests/manual/machines.py $(ARGS); \
	else $(SKIP) $@ 'it needs root, a Docker engine and an S3 server (make s3)'; fi

# Rewrites the generated sections of the reference pages.
reference: export METASRV_BIN_DIR := $(TARGET)/debug
reference:
	$(CARGO) build $(EVERYTHING)
	UPDATE_GOLDEN=1 $(CARGO) test --workspace --test system --test system_linked reference::

docs: mdbook
	PATH="$(TARGET)/mdbook/bin:$$PATH" python3 tools/build-docs.py $(TARGET)/docs

check:
	@sh tools/check-crate.sh '$(P)' $(ARGS)

# Releases of etcd differ in the behaviour that metasrv relies on, and distributions ship an old one.
CURRENT_ETCD := $(TARGET)/current-etcd
test-current-etcd: export METASRV_TEST_ETCD := $(CURRENT_ETCD)/usr/bin/etcd
test-current-etcd:
	@if sh tools/install-etcd.sh --current $(CURRENT_ETCD); then \
		"$$METASRV_TEST_ETCD" --version | head -n1 && $(CARGO) programs && $(TESTS) current-etcd --workspace --test system --test system_linked; \
	else $(SKIP) $@ 'no current etcd can be downloaded'; fi

lint: lint-python lint-format lint-clippy

# $(call component,SUBCOMMAND,COMPONENT,ARGUMENTS) runs a subcommand of Cargo that an optional component of the toolchain provides.
component = if $(CARGO) $(1) --version >/dev/null 2>&1; then set -x; $(CARGO) $(1) $(3); \
	else $(SKIP) $@ '$(2) is not installed: rustup component add $(2)'; fi

lint-format:
	@$(call component,fmt,rustfmt,--all --check)

# The second command covers the core without the feature `mutations`, and the SDK with only its default features, as users compile them.
lint-clippy:
	@$(call component,clippy,clippy,--workspace --all-targets -- -D warnings && $(CARGO) clippy -p metasrv-core -p datanode -- -D warnings)

# Each feature of the SDK must compile alone, because a user may select only that one.
lint-features:
	@$(call component,clippy,clippy,--version && for feature in metrics http process serde testing internal; do \
		$(CARGO) clippy -p datanode --features $$feature -- -D warnings || exit; done)

lint-workflows:
	@if sh tools/install-conda.sh $(TARGET)/actionlint actionlint=1.7.12; then \
		PATH="$(TARGET)/actionlint/bin:$$PATH" actionlint .github/workflows/*.yaml; \
	else $(SKIP) $@ 'actionlint cannot be installed'; fi

# Lints the datanode without object storage, which the README suggests for the sidecar, and runs the sidecar's guarantees on it.
SMALL := -p datanode-reference --no-default-features
test-small-datanode: etcd postgres
	@$(call component,clippy,clippy,$(SMALL) -- -D warnings)
	$(CARGO) build $(SMALL)
	install -D -t $(TARGET)/small $(TARGET)/debug/datanode
	sh tools/check-shipped.sh $(TARGET)/small/datanode
	$(CARGO) programs
	ln -sf ../debug/metasrv ../debug/metactl $(TARGET)/small
	METASRV_BIN_DIR=$(TARGET)/small sh tools/run-tests.sh clusters --workspace --test system sidecar::guarantees::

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

lint-examples: page-tools languages
	$(DENO) fmt --check --line-width 140 examples/sidecar/worker.mjs
	$(DENO) lint examples/sidecar/worker.mjs
	test -z "$$($(TARGET)/languages/bin/gofmt -d examples/sidecar | tee -a /dev/stderr)"
	GOCACHE=$(TARGET)/languages/cache $(TARGET)/languages/bin/go vet examples/sidecar/worker.go

fmt-page: page-tools
	$(PAGE_FMT)

bench: etcd postgres zookeeper chromium nginx s3
	$(RELEASE) --bin bench --bin echo --bin routes-in-memory
	METASRV_BIN_DIR=$(TARGET)/release $(TARGET)/release/bench $(ARGS)

scale: etcd
	$(RELEASE) --bin scale
	METASRV_BIN_DIR=$(TARGET)/release $(TARGET)/release/scale $(ARGS)

# Network namespaces need root. The fleet faults and the disasters use all storages, and the follower, sidecar and heal faults PostgreSQL. Without FAULT, all faults run.
FLEET_FAULTS := $(filter fleet-% disaster-%,$(or $(FAULT),fleet-))
chaos: etcd $(if $(FLEET_FAULTS)$(findstring s3,$(ARGS)),s3) \
		$(if $(FLEET_FAULTS)$(filter follower-% sidecar-% heal-%,$(FAULT))$(findstring postgres,$(ARGS)),postgres) \
		$(if $(filter sidecar-%,$(or $(FAULT),sidecar-)),nginx)
	$(PROGRAMS) --bin chaos --bin kv-shard --bin accounts
	METASRV_BIN_DIR=$(TARGET)/$(PROFILE) $(TARGET)/$(PROFILE)/chaos \
		$(if $(FAULT),--fault $(FAULT)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(ARGS)

# The export of spans is behind a feature that no other build enables.
test-export:
	@$(TESTS) plain -p metasrv-trace --features collector --test export

test-compose: s3 postgres curl
	@if $(HAS_DOCKER) && { docker compose version || docker-compose version; } >/dev/null 2>&1; then set -ex; \
		$(PROGRAMS) --bin accounts --bin compose; \
		METASRV_BIN_DIR=$(TARGET)/$(PROFILE) $(TARGET)/$(PROFILE)/compose $(ARGS); \
		tools/test-accounts-compose.sh $(TARGET)/$(PROFILE); \
		tools/test-sidecar-compose.sh; \
	else $(SKIP) $@ 'it needs a Docker engine, and docker compose or docker-compose'; fi

# Needs root, Docker, and micromamba or conda. Programs and images stay in target/kubernetes.
test-kubernetes: etcd helm s3
	@sh tools/install-conda.sh $(TARGET)/kubernetes/programs $(foreach part,server node client,kubernetes-$(part)=1.34.3) coredns=1.8.4 cni-plugins=1.3.0
	$(PROGRAMS) --bin pod-writer
	$(CARGO) programs --bin embed
	tests/kubernetes/images.sh $(TARGET) $(PROFILE)
	PATH="$(TARGET)/$(PROFILE):$(TARGET)/helm/bin:$(TARGET)/s3/bin:$$PATH" tests/kubernetes/run.py $(TARGET) $(ARGS)

# One package at a time, as static.sh must select them. Other features would compile the libraries again.
package:
	sh deploy/package/static.sh $(TARGET) $(TARGET)/dist/static
	$(CARGO) build --locked --release -p metasrv --bins
	$(CARGO) build --locked --release -p datanode-reference --bins
	sh tools/check-shipped.sh $(TARGET)/dist/static/* $(addprefix $(TARGET)/release/,metasrv metactl datanode)
	@if $(MAKE) mdbook; then $(MAKE) docs; else rm -rf $(TARGET)/docs; $(SKIP) docs 'without mdBook, the manual is packaged only as Markdown'; fi
	sh deploy/package/build.sh $(TARGET)/release $(TARGET)/dist $(TARGET)/docs

test-package: package
	sh tools/test-package.sh $(TARGET)/dist

# In one call: none is published, so each finds the others only among those that are packaged with it.
crates:
	$(CARGO) package --locked $(addprefix -p metasrv-,proto core client tls trace settings base store leader control report console server playground ctl) \
		-p datanode -p datanode-object -p datanode-postgres -p datanode-sidecar -p datanode-reference -p metasrv $(ARGS)

# Ends with the number of mutants that no test noticed: target/mutants.out/missed.txt lists them.
mutants:
	@$(CARGO) mutants --version >/dev/null 2>&1 || { echo 'cargo-mutants is not installed: cargo install cargo-mutants --locked'; exit 1; }
	$(CARGO) mutants -p metasrv-core -o $(TARGET) $(ARGS) -- --lib || true
	@mkdir -p $(TARGET)/figures
	@missed=$$(wc -l <$(TARGET)/mutants.out/missed.txt); echo "figure mutants_missed $$missed mutants"; \
		printf '{\n  "mutants_missed": %s\n}\n' "$$missed" >$(TARGET)/figures/mutants.json

# Beside the mutants: a line that runs is not yet one that a test depends on.
coverage:
	@sh tools/coverage.sh $(TARGET)

# Python with matplotlib comes from PyPI. The picture is looked at by people; no test does.
dashboard-picture: etcd promtool
	@sh tools/install-picture-tools.sh $(TARGET)/picture-tools
	$(CARGO) programs --example dashboard
	METASRV_BIN_DIR=$(TARGET)/debug $(TARGET)/debug/examples/dashboard --python $(TARGET)/picture-tools/bin/python3

# Tests that need it apply the skip rule.
current-etcd:
	@sh tools/install-etcd.sh --current $(CURRENT_ETCD) || true

etcd:
	@sh tools/install-etcd.sh $(TARGET)/etcd || { echo 'error: etcd is missing. Install it, for example with:' \
		'apt-get install etcd-server (as root), or from https://etcd.io/docs/latest/install/' >&2; exit 1; }

postgres:
	@sh tools/install-postgres.sh

chromium:
	@sh tools/install-chromium.sh

# The console is tested behind nginx, and the tutorials use curl.
nginx curl:
	@sh tools/install-program.sh $@

# The sidecar is tested with this client of HTTP/2.
h2load:
	@sh tools/install-program.sh $@ nghttp2-client

# The fault harness drops established connections with it.
nftables:
	@sh tools/install-program.sh nft $@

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

# Without Helm or an S3 server, the tests that need them skip themselves and are counted. In CI, the installation must succeed.
helm:
	@sh tools/install-conda.sh $(TARGET)/helm kubernetes-helm=4.2.0 || [ -z "$$CI" ]

# MinIO and SeaweedFS, and Garage as a server that must be refused.
s3:
	@sh tools/install-conda.sh $(TARGET)/s3 minio-server=2025.01.20.14.49.07 garage=2.2.0 seaweedfs=4.18 || [ -z "$$CI" ]

# Without micromamba or conda, `cargo install --locked mdbook mdbook-mermaid` provides the two programs.
mdbook:
	@{ command -v mdbook && command -v mdbook-mermaid; } >/dev/null || sh tools/install-conda.sh $(TARGET)/mdbook mdbook=0.5.2 mdbook-mermaid=0.17.0

# Go and Node, for examples/sidecar.
languages:
	@sh tools/install-conda.sh $(TARGET)/languages go-nocgo=1.26.3 nodejs=22 || [ -z "$$CI" ]

# Other people's servers, which run behind the sidecar.
applications:
	@sh tools/install-python.sh $(TARGET)/applications tests/applications/requirements.txt

# gRPC for examples/python.
python-example:
	@sh tools/install-python.sh $(TARGET)/python-example examples/python/requirements.txt

# promtool and prometheus: what rules, dashboard and metrics are checked with.
promtool:
	@sh tools/install-promtool.sh $(TARGET)/promtool
