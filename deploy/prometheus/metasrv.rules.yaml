# Alert rules. docs/runbook.md has a section for each alert: `runbook_url` is its path in this repository.
# deploy/prometheus/metasrv.test.yaml fires each of them. The same groups stand in
# deploy/kubernetes/overlays/observe/prometheusrule.yaml: after a change, UPDATE_GOLDEN=1 cargo test --workspace --test system observe::
#
# Every rule is evaluated for each installation. Two replicas belong to one installation if they agree in the target labels job,
# namespace, cluster, env and installation; any of these may be absent. See docs/reference/metrics.md, "Several installations".
groups:
  - name: metasrv
    rules:
      - alert: MetasrvNoLeader
        # A replica that is down exports nothing. It counts as 0 through `up`, or for an hour after its target is gone.
        # The last line fires if no installation is known at all.
        expr: |-
          max by (job, namespace, cluster, env, installation) (
            metasrv_leader
            or 0 * (up{job="metasrv"} or (up and on (job, namespace, cluster, env, installation, instance) max_over_time(metasrv_leader[1d])))
            or 0 * max_over_time(metasrv_leader[1h])
          ) < 1
          or on () absent(metasrv_leader)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: 'metasrv has no leader.'
          description: 'No failover can run. On storages that use leases, regions become read-only when their leases expire. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvnoleader
      - alert: MetasrvLeaderChanges
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_term) - max by (job, namespace, cluster, env, installation) (metasrv_term offset 15m) > 4'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The leader of metasrv changes too often.'
          description: '{{ $value }} new terms within 15 minutes. Each change leaves the cluster without a leader for a moment.'
          runbook_url: docs/runbook.md#metasrvleaderchanges
      - alert: MetasrvRenewalsWithheld
        expr: 'increase(metasrv_renewals_withheld_total[5m]) > 5'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The leader {{ $labels.instance }} does not answer its own probe in time.'
          description: 'The leader skips renewals of its etcd lease while its probe heartbeats time out. The process is overloaded, throttled or paused.'
          runbook_url: docs/runbook.md#metasrvrenewalswithheld
      - alert: MetasrvReplicaDown
        # Under another job name, a target counts as a replica if it has exported metasrv_leader within a day.
        expr: '(up{job="metasrv"} or (up and on (job, namespace, cluster, env, installation, instance) max_over_time(metasrv_leader[1d]))) == 0'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The replica {{ $labels.instance }} is down.'
          description: 'With fewer than three replicas, a hung leader is replaced only when its etcd lease expires. Restart this replica.'
          runbook_url: docs/runbook.md#metasrvreplicadown
      - alert: MetasrvReplicaNotReady
        expr: 'metasrv_ready == 0'
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The replica {{ $labels.instance }} is not ready.'
          description: 'The replica is running, but cannot take over. It cannot reach etcd, has not loaded the metadata, or knows no leader. Run `metactl doctor`.'
          runbook_url: docs/runbook.md#metasrvreplicanotready
      - alert: MetasrvMirrorOld
        expr: 'metasrv_mirror_age_seconds > 10 and on (job, namespace, cluster, env, installation, instance) metasrv_leader == 0'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The standby {{ $labels.instance }} has stale metadata.'
          description: 'Its copy of the metadata is {{ $value }} s old. This standby would have to reload the metadata before taking over.'
          runbook_url: docs/runbook.md#metasrvmirrorold
      - alert: MetasrvVersionsMixed
        expr: 'count by (job, namespace, cluster, env, installation) (count by (job, namespace, cluster, env, installation, version, commit) (metasrv_build_info)) > 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'Replicas of metasrv run different builds.'
          description: 'A rolling upgrade is unfinished. `metactl member list` shows the version and commit of each replica.'
          runbook_url: docs/runbook.md#metasrvversionsmixed
      - alert: MetasrvNodesLost
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_nodes{health="lost"}) > 0'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} datanodes are lost.'
          description: 'These datanodes have been silent for longer than their lease, and still hold regions. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvnodeslost
      - alert: MetasrvRegionsWaiting
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_regions_waiting) > 0'
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} regions have no writer.'
          description: 'The datanode of these regions is gone, and they have not failed over. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvregionswaiting
      - alert: MetasrvFailoversHeld
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_failovers_held{why=~"too_many_silent|calming_down|stalled"}) == 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The brake is holding failovers.'
          description: 'Many datanodes went silent together, which suggests a network fault. If they are really down, run `metactl failover resume --for 10m`.'
          runbook_url: docs/runbook.md#metasrvfailoversheld
      - alert: MetasrvFailoversPaused
        expr: 'max by (job, namespace, cluster, env, installation, why) (metasrv_failovers_held{why=~"paused|maintenance"}) == 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'An operator paused failovers more than an hour ago: {{ $labels.why }}.'
          description: 'If a datanode dies now, its regions stay without a writer. Run `metactl failover show`.'
          runbook_url: docs/runbook.md#metasrvfailoverspaused
      - alert: MetasrvConditionBad
        expr: 'max by (job, namespace, cluster, env, installation, condition) (metasrv_conditions{condition!~"duplicate_replica_name|storage_not_named|etcd_version|start_failed|stale_addresses|storage_changed|storage_copied|keyspace_spans_storages|no_successor|outside_zones|port_unreachable|node_impaired|writes_stuck|storage_down|fleet_uneven|balance_blocked|sharding_fails|followers_missing|requests_fail|region_quarantined|etcd_member_down|etcd_growing|certificate_expires|name_lookup_slow|store_limits|leader_overloaded|key_rules_differ|crash_loop"}) > 0'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'A replica has detected a fault: {{ $labels.condition }}.'
          description: 'Run `metactl status` for the details and the fix.'
          runbook_url: docs/runbook.md#metasrvconditionbad
      - alert: MetasrvCrashLoop
        expr: 'max by (job, namespace, cluster, env, installation, keyspace, exit_code) (metasrv_crash_loop_exits) > 0'
        labels: {severity: critical}
        annotations:
          summary: 'The application of keyspace {{ $labels.keyspace }} keeps exiting, with code {{ $labels.exit_code }}.'
          description: 'Run `metactl status` for the cause, and read the log of a sidecar.'
          runbook_url: docs/runbook.md#metasrvcrashloop
      - alert: MetasrvHeartbeatsRefused
        expr: 'sum by (job, namespace, cluster, env, installation, reason) (rate(metasrv_heartbeat_refused_total[5m])) > 0.1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Heartbeats are refused: {{ $labels.reason }}.'
          description: 'Nodes send invalid heartbeats, or do not read the responses. The log of the leader names these nodes.'
          runbook_url: docs/runbook.md#metasrvheartbeatsrefused
      - alert: MetasrvHeartbeatsSlow
        expr: 'histogram_quantile(0.99, sum by (job, namespace, cluster, env, installation, le) (rate(metasrv_heartbeat_duration_seconds_bucket[5m]))) > 0.05'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The leader handles heartbeats slowly.'
          description: 'The 99th percentile is {{ $value }} s. Nodes suspect a leader after 0.3 s.'
          runbook_url: docs/runbook.md#metasrvheartbeatsslow
      - alert: MetasrvLeaderSaturating
        expr: 'max by (job, namespace, cluster, env, installation) ((avg_over_time(metasrv_busy_ratio[2m]) > 0.6 or avg_over_time(metasrv_lag_seconds[2m]) > 0.05 or metasrv_conditions{condition="leader_overloaded"} > 0) and ignoring (condition) metasrv_leader == 1)'
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The leader is short of CPU time.'
          description: 'It is close to an overload, or in one. Failed datanodes are then noticed later.'
          runbook_url: docs/runbook.md#metasrvleadersaturating
      - alert: MetasrvStoreOutOfSpace
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_store_out_of_space) == 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'etcd refuses writes, because it is out of space.'
          description: 'Leases are still renewed, but no region can be created, moved or failed over. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvstoreoutofspace
      - alert: MetasrvEtcdSlow
        expr: 'histogram_quantile(0.99, sum by (job, namespace, cluster, env, installation, le, operation) (rate(metasrv_etcd_request_duration_seconds_bucket{operation=~"commit|keep_a_lease_alive"}[5m]))) > 0.5'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'etcd is slow: {{ $labels.operation }}.'
          description: 'The 99th percentile is {{ $value }} s. The leader steps down if etcd does not respond for most of etcd-lease-ttl.'
          runbook_url: docs/runbook.md#metasrvetcdslow
      - alert: MetasrvEtcdFails
        expr: |-
          sum by (job, namespace, cluster, env, installation) (rate(metasrv_etcd_requests_total{outcome!="ok"}[2m]))
          / sum by (job, namespace, cluster, env, installation) (rate(metasrv_etcd_requests_total[2m])) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Requests to etcd fail.'
          description: '{{ $value | humanizePercentage }} of the requests fail. The leader steps down if it cannot renew its etcd lease.'
          runbook_url: docs/runbook.md#metasrvetcdfails
      - alert: MetasrvWriteBehindLags
        expr: 'histogram_quantile(0.99, sum by (job, namespace, cluster, env, installation, le) (rate(metasrv_write_behind_lag_seconds_bucket[5m]))) > 2.5'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Background writes to etcd are delayed.'
          description: 'The statistics and last-activity times of nodes reach etcd seconds late, so a new leader would start with older data.'
          runbook_url: docs/runbook.md#metasrvwritebehindlags
      - alert: MetasrvWriteBehindFull
        expr: 'increase(metasrv_write_behind_refused_total[5m]) > 0'
        labels: {severity: warning}
        annotations:
          summary: 'The queue of background writes on {{ $labels.instance }} is full.'
          description: 'Records were dropped, because they arrive faster than etcd stores them.'
          runbook_url: docs/runbook.md#metasrvwritebehindfull
      - alert: MetasrvCertificateExpires
        expr: 'metasrv_tls_certificate_expiry_timestamp_seconds > 0 and metasrv_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expires within a week.'
          description: 'New connections to this replica will fail after that. Replace the certificate files.'
          runbook_url: docs/runbook.md#metasrvcertificateexpires
      - alert: MetasrvCallersRefused
        expr: 'sum by (job, namespace, cluster, env, installation, reason) (rate(metasrv_tls_refused_total[5m])) > 0.1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Client certificates are being rejected: {{ $labels.reason }}.'
          description: 'Nodes, replicas or operators keep retrying with a certificate that is not accepted.'
          runbook_url: docs/runbook.md#metasrvcallersrefused
      - alert: MetasrvMigrationsUndone
        expr: 'sum by (job, namespace, cluster, env, installation) (increase(metasrv_migrations_total{outcome="undone"}[30m])) > 5'
        labels: {severity: warning}
        annotations:
          summary: 'Migrations keep failing.'
          description: '{{ $value | humanize }} migrations were undone within half an hour. Their regions stay on their datanodes. Run `metactl events`.'
          runbook_url: docs/runbook.md#metasrvmigrationsundone
      - alert: MetasrvProceduresStuck
        expr: |-
          max by (job, namespace, cluster, env, installation, kind) (metasrv_procedures) > 0
          unless on (job, namespace, cluster, env, installation)
          sum by (job, namespace, cluster, env, installation) (increase(metasrv_migrations_total[30m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'Procedures are stuck: {{ $labels.kind }}.'
          description: 'Procedures are running, but no migration has finished for half an hour. Run `metactl procedure list`.'
          runbook_url: docs/runbook.md#metasrvproceduresstuck
      - alert: MetasrvUnhealthy
        # A replica that is cut off knows little: the leader's verdict counts, and without a leader the best one.
        expr: |-
          max by (job, namespace, cluster, env, installation) (metasrv_verdict{verdict="unhealthy"} and ignoring (verdict) metasrv_leader == 1) == 1
          or (
            max by (job, namespace, cluster, env, installation) (metasrv_verdict{verdict="unhealthy"}) == 1
            unless max by (job, namespace, cluster, env, installation) (metasrv_verdict{verdict!="unhealthy"}) == 1
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'metasrv has been unhealthy for longer than a failover takes.'
          description: 'Regions have no writer, or the leader has found a fault. Run `metactl status` for the cause and the fix.'
          runbook_url: docs/runbook.md#metasrvunhealthy
      - alert: MetasrvShardingRefused
        expr: 'sum by (job, namespace, cluster, env, installation, step) (increase(metasrv_sharding_steps_total{outcome="refused"}[1h])) > 4'
        labels: {severity: warning}
        annotations:
          summary: 'Load cannot be spread: {{ $labels.step }}.'
          description: '{{ $value | humanize }} steps of sharding by load were refused within an hour. A datanode stays busier than the others. Run `metactl top` to find the hottest key.'
          runbook_url: docs/runbook.md#metasrvshardingrefused
      - alert: MetasrvStorageDown
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="storage_down"}) > 0'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'A storage fails for at least half of its datanodes.'
          description: 'Writes to its regions fail or hang. Moving the regions would not help, so repair the storage.'
          runbook_url: docs/runbook.md#metasrvstoragedown
      - alert: MetasrvNodeImpaired
        # For each datanode, the leader raises only the first that applies of storage_down, node_impaired and writes_stuck.
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="node_impaired"}) > 0'
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} datanodes fail their storage checks.'
          description: 'These datanodes get no new regions. MetasrvUnhealthy also fires if they still hold some.'
          runbook_url: docs/runbook.md#metasrvnodeimpaired
      - alert: MetasrvWritesStuck
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="writes_stuck"}) > 0'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Writes are stuck on {{ $value }} datanodes.'
          description: 'These datanodes still send heartbeats, and stuck writes alone cause no failover. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvwritesstuck
      - alert: MetasrvPortUnreachable
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="port_unreachable"}) > 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The leader cannot connect to {{ $value }} datanodes that send heartbeats.'
          description: 'Clients may not reach their advertised addresses either.'
          runbook_url: docs/runbook.md#metasrvportunreachable
      - alert: MetasrvCapacityExceeded
        # 0 is normal for a single datanode, so only -1 fires.
        expr: 'min by (job, namespace, cluster, env, installation) (metasrv_fleet_spare_nodes) < 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The regions of a storage do not fit on its datanodes.'
          description: 'A region that needs another datanode will find none.'
          runbook_url: docs/runbook.md#metasrvcapacityexceeded
      - alert: MetasrvBalancingFails
        expr: |-
          sum by (job, namespace, cluster, env, installation) (increase(metasrv_balance_moves_total{outcome="failed"}[30m])) > 2
          unless sum by (job, namespace, cluster, env, installation) (increase(metasrv_balance_moves_total{outcome="done"}[30m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Automatic balancing makes no progress.'
          description: '{{ $value | humanize }} moves failed within half an hour, and none succeeded.'
          runbook_url: docs/runbook.md#metasrvbalancingfails
      - alert: MetasrvFollowersMissing
        # The copies of an absent datanode are replaced after 5 minutes by default, and then have to load.
        expr: |-
          max by (job, namespace, cluster, env, installation) (metasrv_followers{state="wanted"})
          - max by (job, namespace, cluster, env, installation) (metasrv_followers{state="warm"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} followers are not warm.'
          description: 'Followers have been missing for half an hour. A region without a warm follower fails over cold.'
          runbook_url: docs/runbook.md#metasrvfollowersmissing
      - alert: MetasrvRequestsFail
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="requests_fail"}) > 0'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Requests fail on {{ $value }} datanodes.'
          description: 'These datanodes still send heartbeats. Run `metactl status` for the error.'
          runbook_url: docs/runbook.md#metasrvrequestsfail
      - alert: MetasrvRegionQuarantined
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="region_quarantined"}) > 0'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} regions are quarantined.'
          description: 'Datanodes died while they opened these regions, or several datanodes failed to open them. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvregionquarantined
      - alert: MetasrvEtcdMemberDown
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="etcd_member_down"}) > 0'
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} members of etcd do not respond.'
          description: 'One more failure may cost etcd its majority. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvetcdmemberdown
      - alert: MetasrvEtcdGrowing
        expr: 'min by (job, namespace, cluster, env, installation) (metasrv_etcd_full_in_seconds > 0)'
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'etcd grows without compaction, and will be full in about {{ $value | humanizeDuration }}.'
          description: 'When etcd is full, no region can fail over. Run `metactl doctor`.'
          runbook_url: docs/runbook.md#metasrvetcdgrowing
      - alert: MetasrvPeerCertificateExpires
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="certificate_expires"}) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} certificates of datanodes or for etcd expire within a week.'
          description: 'New connections will fail after that. `metactl status` names the certificates.'
          runbook_url: docs/runbook.md#metasrvpeercertificateexpires
      - alert: MetasrvNoFailoverTarget
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_conditions{condition="no_successor"}) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Some regions have no failover target.'
          description: 'If their datanode fails, no other datanode can take these regions. Run `metactl status`.'
          runbook_url: docs/runbook.md#metasrvnofailovertarget
      - alert: MetasrvNodesMissing
        expr: 'max by (job, namespace, cluster, env, installation) (metasrv_nodes_missing) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} datanodes are down.'
          description: 'The other datanodes carry their load, with less room for the next failure. Run `metactl node list`.'
          runbook_url: docs/runbook.md#metasrvnodesmissing
