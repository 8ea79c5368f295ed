# The model checker, the simulation and the mutations. The Makefile includes this file, and defines CARGO, TARGET and STAGE.

.PHONY: proof-programs sim interruptions model sharding mutations mutations-of-model mutations-of-sim mutations-of-tests \
	unit-mutations deep-proof

# Number of seeds in `make sim`.
SEEDS ?= 200
# Number of seeds within which the simulation must detect each mutation.
BUDGET ?= 250

# One build serves every target. The feature `mutations` disables no rule until a run asks for that.
PROOF := $(TARGET)/proof
BUILD_PROOF := $(CARGO) build --profile proof -p metasrv-sim -p metasrv-proof --features metasrv-sim/mutations

proof-programs:
	$(STAGE) 'proof: build' $(BUILD_PROOF) --bins

sim: proof-programs
	$(PROOF)/sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)

interruptions: proof-programs
	$(PROOF)/interruptions $(ARGS)
	$(PROOF)/object-interruptions $(ARGS)

model: proof-programs
	$(PROOF)/model $(ARGS)

sharding: proof-programs
	$(PROOF)/sharding $(ARGS)

mutations: mutations-of-model mutations-of-sim mutations-of-tests

mutations-of-model: proof-programs
	$(PROOF)/model --mutations $(ARGS)

mutations-of-sim: proof-programs
	$(PROOF)/sim --mutations --seeds $(BUDGET)

unit-mutations:
	sh tools/mutations-of-tests.sh

mutations-of-tests: unit-mutations proof-programs
	$(PROOF)/interruptions --mutations

# The deep suite `proof`. It ignores SEEDS, SEED and ARGS, so that it always checks everything.
deep-proof: etcd postgres s3 proof-programs unit-mutations
	$(STAGE) 'proof: model and its mutations' $(PROOF)/model
	$(STAGE) 'proof: 200 new seeds' $(PROOF)/sim --seeds 200
	$(STAGE) 'proof: interruptions in a directory' $(PROOF)/interruptions
	$(STAGE) 'proof: interruptions on a bucket' $(PROOF)/object-interruptions
	$(STAGE) 'proof: mutations of the simulation' $(PROOF)/sim --mutations --seeds $(BUDGET)
	$(STAGE) 'proof: mutations of the interruption test' $(PROOF)/interruptions --mutations
	$(STAGE) 'proof: build the tests' $(CARGO) build $(EVERYTHING)
	$(STAGE) 'proof: planted mistakes' env $(TESTS) planted --workspace
	seed=PROPTEST_RNG_SEED=$$(od -An -N4 -tu4 /dev/urandom | tr -d ' '); \
		$(STAGE) "proof: property tests with $$seed" env $$seed $(TESTS) properties --workspace
