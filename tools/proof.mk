# The model checker, the simulation and the mutations. The Makefile includes this file, and defines CARGO, TARGET and STAGE.

PROOF_PARTS := model seeds interruptions mutations unit-mutations

.PHONY: proof-programs sim interruptions model sharding mutations mutations-of-model mutations-of-sim mutations-of-tests \
	deep-proof $(PROOF_PARTS:%=deep-proof-%) proof-model-programs proof-unit-mutations-programs

# Number of seeds in `make sim`.
SEEDS ?= 200
# Number of seeds within which the simulation must detect each mutation.
BUDGET ?= 250

# One build serves every target. The feature `mutations` disables no rule until a run asks for that.
PROOF := $(TARGET)/proof
BUILD_PROOF := $(CARGO) build --profile proof -p metasrv-sim -p metasrv-proof --features metasrv-sim/mutations

# Cargo locks its target directory. With a directory of their own, these tests can compile beside the other tests.
UNIT_MUTATIONS := env CARGO_TARGET_DIR=$(TARGET)/mutations sh tools/mutations-of-tests.sh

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

mutations-of-tests: proof-programs
	$(UNIT_MUTATIONS)
	$(PROOF)/interruptions --mutations

# The deep suite `proof`. It ignores SEEDS, SEED and ARGS, so that it always checks everything.
deep-proof: proof-programs $(PROOF_PARTS:%=deep-proof-%)

# The parts that .ci/run selects from compile only their own programs.
proof-model-programs:
	$(STAGE) 'proof: build the model' $(BUILD_PROOF) --bin model

proof-unit-mutations-programs:
	$(STAGE) 'proof: build the unit tests' $(UNIT_MUTATIONS) --build-only

deep-proof-model: proof-model-programs
	$(STAGE) 'proof: model and its mutations' $(PROOF)/model

deep-proof-seeds: proof-programs
	$(STAGE) 'proof: 200 seeds' $(PROOF)/sim --seeds 200

deep-proof-interruptions: proof-programs
	$(STAGE) 'proof: interruptions in a directory' $(PROOF)/interruptions
	$(STAGE) 'proof: interruptions on a bucket' $(PROOF)/object-interruptions

deep-proof-mutations: proof-programs
	$(STAGE) 'proof: mutations of the simulation' $(PROOF)/sim --mutations --seeds $(BUDGET)
	$(STAGE) 'proof: mutations of the interruption test' $(PROOF)/interruptions --mutations

deep-proof-unit-mutations: proof-unit-mutations-programs
	$(STAGE) 'proof: mutations of the unit tests' $(UNIT_MUTATIONS)
