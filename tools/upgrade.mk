# Compares this tree with the last release: tests/README.md. Needs the git history.

.PHONY: test-upgrade deep-upgrade

BASE ?= 0ae3b8ab
RELEASED := $(TARGET)/upgrade/$(BASE)

# This tree is built first, because the build of the release reuses its dependencies.
test-upgrade: export METASRV_BIN_DIR := $(TARGET)/debug
test-upgrade: etcd postgres
	$(STAGE) 'upgrade: build' $(CARGO) build $(EVERYTHING)
	$(STAGE) 'upgrade: build $(BASE)' sh tools/build-base.sh $(BASE) $(RELEASED)
	$(STAGE) 'upgrade: names' python3 tools/check-names.py $(RELEASED)/source
	$(STAGE) 'upgrade: examples' sh tools/check-released-examples.sh $(BASE) $(RELEASED)/examples
	$(STAGE) 'upgrade: clusters' $(TARGET)/debug/upgrade --old $(RELEASED)/debug --new $(TARGET)/debug

deep-upgrade: test-upgrade
