# Clusters of this build and of each released commit: tests/README.md. Needs the git history.

.PHONY: test-upgrade deep-upgrade

BASE ?= 6167c3c ec2f32e 0d3ef40 4e1560b 2e0ff25
UPGRADE := $(TARGET)/upgrade
MIXED ?= election failover handover standby deposition regions datanode region_sets terms long_leases

# For each commit: a rolling upgrade, then cluster tests in which every second process is of that commit, in both orders. Its
# programs and figures are in target/upgrade/COMMIT. The first failure ends the run.
# This tree is built first, because the builds of the commits reuse its dependencies.
test-upgrade: export METASRV_BIN_DIR := $(TARGET)/debug
test-upgrade: etcd
	$(STAGE) 'upgrade: build' $(CARGO) build $(EVERYTHING)
	@set -e; export CARGO='$(CARGO)'; for base in $(BASE); do \
		old="$(UPGRADE)/$$base"; \
		$(STAGE) "upgrade: build $$base" sh tools/build-base.sh "$$base" "$$old" "$(UPGRADE)/build"; \
		$(STAGE) "upgrade: rolling upgrade from $$base" $(TARGET)/debug/upgrade --old "$$old/debug" --new $(TARGET)/debug; \
		cp $(TARGET)/figures/upgrade.json "$$old/figures.json"; \
		$(STAGE) "upgrade: tests beside $$base" sh tools/test-mixed.sh "$$old" $(MIXED); \
	done

deep-upgrade: test-upgrade
