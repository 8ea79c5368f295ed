#!/bin/sh
# Checks the safety rules whose removal only unit tests detect (sim/README.md). The tests listed for a rule must
# pass with it, and one of them must fail without it. A compile error, a crash, a timeout or an empty filter fails the script.
# Prints one table row for each rule. CARGO selects the cargo to use.
set -eu
cd "$(dirname "$0")/.."
tried=0
survived=0
# The selections of tests that have passed with all rules.
controls=

# Property tests must not save the failures that a mutation causes.
export PROPTEST_RNG_SEED=1 PROPTEST_DISABLE_FAILURE_PERSISTENCE=true

# One line of JSON for each compiled target. These are the programs of `make test`.
built=$("${CARGO:-cargo}" test --no-run --lib --message-format json-render-diagnostics -p metasrv-features \
    -p metasrv-core -p metasrv-store -p metasrv-control -p metasrv-client -p datanode -p datanode-object -p datanode-sidecar \
    -p metasrv-sim)

# Runs the tests of $package that match $tests, with the rule $1 disabled. Sets $status, $output and $command.
run() {
    name=$(echo "$package" | tr - _)
    artifact=$(printf '%s\n' "$built" | grep "\"executable\":\"[^\"]*/$name-[0-9a-f]*\"") || {
        echo "failed: the tests of $package were not built" >&2
        exit 1
    }
    program=$(printf '%s\n' "$artifact" | sed 's/.*"executable":"\([^"]*\)".*/\1/')
    directory=$(printf '%s\n' "$artifact" | sed 's/.*"manifest_path":"\([^"]*\)\/Cargo.toml".*/\1/')
    command="cd '$directory' && PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED PROPTEST_DISABLE_FAILURE_PERSISTENCE=true"
    command="$command METASRV_WITHOUT=$1 '$program' $tests"
    status=0
    output=$(cd "$directory" && METASRV_WITHOUT=$1 timeout 900 "$program" --color never "$tests" 2>&1) || status=$?
}

# Succeeds if the last run exited with status $1, and its summary line begins with $2.
ended_with() {
    [ "$status" -eq "$1" ] && printf '%s\n' "$output" | grep -q "^test result: $2"
}

fail() {
    printf '%s\nfailed: the tests %s of %s %s (status %s)\n  again: %s\n' "$output" "$tests" "$package" "$1" "$status" "$command" >&2
    exit 1
}

try() {
    rule=$1 package=$2 tests=$3
    tried=$((tried + 1))
    case "$controls" in
    *" $package/$tests "*) ;;
    *)
        run ''
        ended_with 0 'ok. [1-9]' || fail 'do not exist, or do not pass with all rules'
        controls="$controls $package/$tests "
        ;;
    esac
    run "$rule"
    if ended_with 0 ok; then
        survived=$((survived + 1))
        printf 'failed: %s survived the tests %s of %s\n  again: %s\n' "$rule" "$tests" "$package" "$command" >&2
        found='**nothing**'
    else
        # The test harness lists the names of the failed tests, sorted, under its last heading `failures:`.
        found=$(printf '%s\n' "$output" | awk '/^failures:$/ { getline; name = $1 } END { print name }')
        { ended_with 101 FAILED && [ -n "$found" ]; } || fail "crashed or timed out without $rule"
    fi
    echo "| \`$rule\` | $package | $found |"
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
try DisagreementStops metasrv-core cluster_choice
try OwnClusterKeeps metasrv-core cluster_choice
try CopyMustBeConfigured metasrv-core cluster_choice
try CopyMustSucceed metasrv-core cluster_choice
try TwinIsACopy metasrv-core cluster_choice
try ResumeNeedsOneHistory metasrv-client route_cache::a_cache_resumes_only
try SuspectsOpenApart metasrv-core quarantine
try OtherDeathsExcuse metasrv-core quarantine
try SmallRegionsProveSooner metasrv-control fleet::quarantine::a_series_of_kills
try MigrationProves metasrv-control fleet::quarantine::a_migration
try LastDatanodeIsSpared metasrv-control fleet::quarantine::without_a_supervisor
try QuarantineIsStored metasrv-control fleet::quarantine::a_new_leader
try CopiesWaitForWriter metasrv-control fleet::quarantine::a_new_follower_waits
try CopiesQuarantine metasrv-control fleet::quarantine::a_copy_that
try FailuresQuarantine metasrv-control fleet::quarantine::damaged_regions
try ReachedPortsAreStored metasrv-control fleet::impairment::ports_that_an_earlier
try RequestsShowFirewall metasrv-control fleet::impairment::successful_requests
try FailedRequestsImpair metasrv-control fleet::impairment::failing_requests
try RecentLossesCount metasrv-control fleet::capacity::the_brake_counts
try TargetIsHeard metasrv-control fleet::capacity::no_region_goes
try SettlingIsLimited metasrv-core disruption
try AutomaticIdsExpire metasrv-core pool
try ExitPassesBrake metasrv-core pool
try RecoveryIsShared metasrv-core quarantine
try SearchIsLimited metasrv-core quarantine
try CallsMustOverlap metasrv-core impairment
try KeyspaceMustExist metasrv-control fleet::applications
try KeyspaceMustBeOwn metasrv-control fleet::applications
try LostKeyspaceReturns datanode-sidecar keyspace
try DroppedKeyspaceStays datanode-sidecar keyspace
try RenewalEndsNoWrite datanode write_progress
try BacklogSlowsPace metasrv-control fleet::overload::a_leader_that_is_behind_sheds
try LateProbeIsNoEvidence metasrv-control fleet::overload::a_probe_that_times_out
try ReturnRevokesStrikes metasrv-control fleet::overload::processes_that_return
try ReturnsProlongPause metasrv-control fleet::overload::failovers_wait_while
try PredecessorDrains metasrv-control fleet::overload::a_successor_waits
try SilenceFollowsLease metasrv-control fleet::long_leases::a_datanode_is_lost
try LongLeasesAreInherited metasrv-control fleet::long_leases::a_successor_continues
try RecoveryIsResumed metasrv-control fleet::long_leases::changes_of_leader
try LostTermsHoldGrants metasrv-control fleet::long_leases::a_leader_completes
try WritesNeedLastChange metasrv-store fenced::tests::a_write_fails_once
try LongLeasesOutlastShedding metasrv-control fleet::long_leases::a_lasting_overload
try UnnamedStorageIsPrivate metasrv-control storage::unnamed
try ReadsAreLogged metasrv-sim etcd::bugs
try OpenChecksOwner metasrv-core fit::
try OpenChecksRange metasrv-core fit::
try OpenChecksTakers metasrv-core fit::
try RollbackRaisesEpochs metasrv-control fleet::rollback::one_higher_epoch
try RollbackComparesRanges metasrv-control fleet::rollback::a_lost_split_is_adopted
try RollbackHoldsUnlisted metasrv-control fleet::rollback::a_lost_split_on_a_storage
try StoredIdsAreChecked metasrv-control fleet::rollback::a_stored_id
try ReportedIdsCount metasrv-control fleet::rollback::an_open_region
try UncheckedRoutesAreHeld metasrv-control fleet::restore::keys_that_cannot_be_checked
try DropFenceOutlivesLeader metasrv-control fleet::drops

# The model or the simulation sees these rules too. The procedure runner's tests must notice them in the real control loop.
for pair in UndoRaisesEpoch:faults SourceIsWaitedFor:faults GapIsWithheld:faults UnknownIsSettled:faults WritesCompareRevisions:undone; do
    try "${pair%:*}" metasrv-control "procedures::tests::${pair#*:}"
done
for rule in UnrecordedLeasesAreLong LongLeaseIsWaitedFor; do
    try "$rule" metasrv-control fleet::long_leases
done

echo "figure mutations_of_tests $tried mutations"
echo "figure mutations_of_tests_survived $survived mutations"
[ "$survived" -eq 0 ]
