#!/bin/sh
# Rules that neither the model nor the simulation sees missed: the tests named here must fail without them, and pass with them.
# Prints one row for each rule (sim/docs/mutations-tests.md), and the figures. Needs cargo; CARGO says which.
set -u
cargo=${CARGO:-cargo}
tried=0
survived=0

# What fails without a rule is no regression to be kept.
PROPTEST_DISABLE_FAILURE_PERSISTENCE=true
export PROPTEST_DISABLE_FAILURE_PERSISTENCE

# A package, and which of its tests are run.
run() {
    features=metasrv-core/mutations
    [ "$1" != metasrv-client ] || features=
    "$cargo" test --quiet -p "$1" --features "$features" --lib -- "$2" 2>&1
}

try() {
    rule=$1 package=$2 tests=$3
    tried=$((tried + 1))
    if ! with=$(unset METASRV_WITHOUT; run "$package" "$tests") || ! echo "$with" | grep -q '^test result: ok. [1-9]'; then
        echo "$with"
        echo "failed: the tests $tests of $package do not pass with all rules" >&2
        exit 1
    fi
    without=$(METASRV_WITHOUT=$rule; export METASRV_WITHOUT; run "$package" "$tests")
    missed=$(echo "$without" | sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' | head -1)
    # With --quiet the names come with the failures.
    [ -n "$missed" ] || missed=$(echo "$without" | sed -n 's/^---- \(.*\) stdout ----$/\1/p' | head -1)
    if [ -z "$missed" ]; then
        survived=$((survived + 1))
        echo "failed: $rule survived the tests $tests of $package" >&2
    fi
    echo "| \`$rule\` | $package | ${missed:-**nothing**} |"
}


try LeaseFromSending datanode alive_keeper
try SilenceOfThisTerm metasrv-core detector
try DeafnessIsNoSilence metasrv-core detector
try AttemptsAreApart metasrv-core election
try ChangedStandsApart metasrv-core node_regions
try AnswerNamesItsSet datanode common_lease
try RevisionsOnlyRise datanode common_lease
try SetCoversWhatItKnew datanode common_lease
try LeftOutStandsApart datanode common_lease
try MovesWithItsData metasrv-core placement
try KeyIsCheckedAtWrite datanode alive_keeper
try LoopNeedsLease metasrv-control commands::tests::restarts
try BudgetHolds metasrv-core sharding
try OlderVersionsDoNotLead metasrv-store schema::record
try RefusedMeansNotWritten metasrv-client tests::router
try LaneRefusesRepeats metasrv-core udp_renewal
try LaneAsksFirst metasrv-core udp_renewal
try BucketOpenExpectsEpoch datanode-object tests::races
try BucketFlushesBeforeClone datanode-object tests::ranges
try BucketKeepsHandOff datanode-object tests::ranges
try BucketVerifiesConflict datanode-object tests::faults
try UpgradeAfterCommit metasrv-control procedures::tests::faults
try ReplyNamesProcess metasrv-core procedure::migrate
try ReplyNamesEpoch metasrv-core procedure::migrate
try CatchUpTimesOut metasrv-control procedures::tests::undone
try StopCoversOlderEpochs datanode region_lease
try EvacuationNeedsFencing metasrv-control fleet::impairment::an_impaired_datanode_is_only_reported
try EvacuationNeedsMajority metasrv-control fleet::impairment::an_outage_of_most
try EvacuationLeavesZone metasrv-control fleet::impairment::regions_go_to_another_zone
try NoThirdDatanode metasrv-control fleet::impairment::a_region_that_hangs
try EvacueesGoBack metasrv-control fleet::impairment::a_region_that_hangs
try ProbationHolds metasrv-control fleet::impairment::a_flapping_datanode

# The model or the simulation sees these rules too. The procedure runner's tests must notice them in the real control loop.
for pair in UndoRaisesEpoch:faults SourceIsWaitedFor:faults GapIsWithheld:faults UnknownIsSettled:faults WritesCompareRevisions:undone; do
    try "${pair%:*}" metasrv-control "procedures::tests::${pair#*:}"
done

echo "figure mutations_of_tests $tried mutations"
echo "figure mutations_of_tests_survived $survived mutations"

# The interruption test lists its own mutations: sim/src/interruptions/mutations.rs.
"$cargo" run --quiet -p metasrv-sim --bin interruptions --features mutations -- --mutations || exit 1
[ "$survived" -eq 0 ]
