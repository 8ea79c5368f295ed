# Each alert, fired, and not fired. `promtool test rules` runs it as part of `make test-all`, which also wants every alert to be
# here. A value stands for 15 s. What fires is counted over all rules: where one alert is expected, no other may fire.
rule_files: [metasrv.rules.yaml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster calls nobody
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'up{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'up{job="metasrv",instance="b:3003"}', values: '1x600'}
      - {series: 'up{job="metasrv",instance="c:3003"}', values: '1x600'}
      - {series: 'metasrv_ready{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_ready{job="metasrv",instance="b:3003"}', values: '1x600'}
      - {series: 'metasrv_ready{job="metasrv",instance="c:3003"}', values: '1x600'}
      - {series: 'metasrv_build_info{job="metasrv",instance="a:3003",version="0.1.0"}', values: '1x600'}
      - {series: 'metasrv_build_info{job="metasrv",instance="b:3003",version="0.1.0"}', values: '1x600'}
      - {series: 'metasrv_build_info{job="metasrv",instance="c:3003",version="0.1.0"}', values: '1x600'}
      - {series: 'metasrv_term{job="metasrv",instance="a:3003"}', values: '3x300 4x300'}
      - {series: 'metasrv_term{job="metasrv",instance="b:3003"}', values: '2x600'}
      - {series: 'metasrv_renewals_withheld_total{job="metasrv",instance="a:3003"}', values: '0x300 1x300'}
      - {series: 'metasrv_mirror_age_seconds{job="metasrv",instance="b:3003"}', values: '0 1x600'}
      - {series: 'metasrv_mirror_age_seconds{job="metasrv",instance="a:3003"}', values: '0+15x600'}
      - {series: 'metasrv_nodes{job="metasrv",instance="a:3003",health="lost"}', values: '0x600'}
      - {series: 'metasrv_nodes{job="metasrv",instance="a:3003",health="alive"}', values: '3x600'}
      - {series: 'metasrv_regions_waiting{job="metasrv",instance="a:3003"}', values: '0x300 40 0x300'}
      - {series: 'metasrv_failovers_held{job="metasrv",instance="a:3003",why="too_many_silent"}', values: '0x300 1 1 0x300'}
      - {series: 'metasrv_failovers_held{job="metasrv",instance="a:3003",why="paused"}', values: '0x300 1x100 0x300'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="duplicate_node_id"}', values: '0x300 1 1 0x300'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="storage_not_named"}', values: '1x600'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="fleet_uneven"}', values: '1x600'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="balance_blocked"}', values: '1x600'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="port_unreachable"}', values: '0x300 1x8 0x300'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="writes_stuck"}', values: '0x300 2 2 0x300'}
      - {series: 'metasrv_followers{job="metasrv",instance="a:3003",state="wanted"}', values: '12x600'}
      - {series: 'metasrv_followers{job="metasrv",instance="a:3003",state="warm"}', values: '12x290 8x40 12x270'}
      - {series: 'metasrv_fleet_spare_nodes{job="metasrv",instance="a:3003"}', values: '0x600'}
      - {series: 'metasrv_balance_moves_total{job="metasrv",instance="a:3003",rule="count",outcome="done"}', values: '0+1x600'}
      - {series: 'metasrv_balance_moves_total{job="metasrv",instance="a:3003",rule="count",outcome="failed"}', values: '0x280 4x320'}
      - {series: 'metasrv_heartbeat_refused_total{job="metasrv",instance="a:3003",reason="invalid_argument"}', values: '0x300 1x300'}
      - {series: 'metasrv_heartbeat_duration_seconds_bucket{job="metasrv",instance="a:3003",le="0.001"}', values: '0+100x600'}
      - {series: 'metasrv_heartbeat_duration_seconds_bucket{job="metasrv",instance="a:3003",le="0.05"}', values: '0+100x600'}
      - {series: 'metasrv_heartbeat_duration_seconds_bucket{job="metasrv",instance="a:3003",le="+Inf"}', values: '0+100x600'}
      - {series: 'metasrv_store_out_of_space{job="metasrv",instance="a:3003"}', values: '0x600'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="commit",le="0.01"}', values: '0+95x600'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="commit",le="0.5"}', values: '0+100x600'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="commit",le="+Inf"}', values: '0+100x600'}
      - {series: 'metasrv_etcd_requests_total{job="metasrv",instance="a:3003",operation="commit",outcome="ok"}', values: '0+100x600'}
      - {series: 'metasrv_etcd_requests_total{job="metasrv",instance="a:3003",operation="commit",outcome="unknown"}', values: '0x300 3x300'}
      - {series: 'metasrv_write_behind_lag_seconds_bucket{job="metasrv",instance="a:3003",le="0.25"}', values: '0+100x600'}
      - {series: 'metasrv_write_behind_lag_seconds_bucket{job="metasrv",instance="a:3003",le="2.5"}', values: '0+100x600'}
      - {series: 'metasrv_write_behind_lag_seconds_bucket{job="metasrv",instance="a:3003",le="+Inf"}', values: '0+100x600'}
      - {series: 'metasrv_write_behind_refused_total{job="metasrv",instance="a:3003"}', values: '0x600'}
      - {series: 'metasrv_migrations_total{job="metasrv",instance="a:3003",outcome="done"}', values: '0+1x600'}
      - {series: 'metasrv_migrations_total{job="metasrv",instance="a:3003",outcome="undone"}', values: '0x300 2x300'}
      - {series: 'metasrv_procedures{job="metasrv",instance="a:3003",kind="migration"}', values: '1x600'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 1h
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 1h15m30s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 1h17m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 1h45m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 2h
        exp_samples: []
  - name: nobody leads
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x20 0x20'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m15s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="MetasrvNoLeader"}', value: 1}]
  - name: no replica is scraped
    interval: 15s
    input_series:
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 30s
        exp_samples: [{labels: '{alertname="MetasrvNoLeader"}', value: 1}]
  - name: leaders change
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_term{job="metasrv",instance="a:3003"}', values: '3x80 5 7x80'}
      - {series: 'metasrv_term{job="metasrv",instance="b:3003"}', values: '2x80 4 6 8x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 22m30s
        exp_samples: [{labels: '{alertname="MetasrvLeaderChanges"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 38m
        exp_samples: []
  - name: two new leaders are no alarm
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_term{job="metasrv",instance="a:3003"}', values: '3x80 4 5x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 23m
        exp_samples: []
  - name: renewals are withheld
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_renewals_withheld_total{job="metasrv",instance="a:3003"}', values: '0x40 2+2x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 13m
        exp_samples: [{labels: '{alertname="MetasrvRenewalsWithheld"}', value: 1}]
  - name: a replica is down
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'up{job="metasrv",instance="c:3003"}', values: '1x20 0x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m30s
        exp_samples: [{labels: '{alertname="MetasrvReplicaDown"}', value: 1}]
  - name: a replica is not ready
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_ready{job="metasrv",instance="c:3003"}', values: '1x20 0x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7m30s
        exp_samples: [{labels: '{alertname="MetasrvReplicaNotReady"}', value: 1}]
  - name: a mirror stands still
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_mirror_age_seconds{job="metasrv",instance="b:3003"}', values: '0x20 15+15x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m30s
        exp_samples: [{labels: '{alertname="MetasrvMirrorOld"}', value: 1}]
  - name: versions are mixed
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_build_info{job="metasrv",instance="a:3003",version="0.1.0"}', values: '1x300'}
      - {series: 'metasrv_build_info{job="metasrv",instance="b:3003",version="0.2.0"}', values: '1x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 59m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 61m
        exp_samples: [{labels: '{alertname="MetasrvVersionsMixed"}', value: 1}]
  - name: replicas run different commits of one version
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_build_info{job="metasrv",instance="a:3003",version="0.1.1",commit="aaaaaaa"}', values: '1x300'}
      - {series: 'metasrv_build_info{job="metasrv",instance="b:3003",version="0.1.1",commit="bbbbbbb"}', values: '1x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 59m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 61m
        exp_samples: [{labels: '{alertname="MetasrvVersionsMixed"}', value: 1}]
  - name: nodes are lost
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_nodes{job="metasrv",instance="a:3003",health="lost"}', values: '0x20 2x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m30s
        exp_samples: [{labels: '{alertname="MetasrvNodesLost"}', value: 1}]
  - name: regions wait
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_regions_waiting{job="metasrv",instance="a:3003"}', values: '0x20 7x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m30s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="MetasrvRegionsWaiting"}', value: 1}]
  - name: the brake holds, for one reason and another
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_failovers_held{job="metasrv",instance="a:3003",why="too_many_silent"}', values: '0x20 1 1 0 0 1x20'}
      - {series: 'metasrv_failovers_held{job="metasrv",instance="a:3003",why="calming_down"}', values: '0x20 0 0 1 1 0x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m30s
        exp_samples: [{labels: '{alertname="MetasrvFailoversHeld"}', value: 1}]
  - name: a pause is forgotten
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_failovers_held{job="metasrv",instance="a:3003",why="paused"}', values: '1x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 59m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 61m
        exp_samples: [{labels: '{alertname="MetasrvFailoversPaused"}', value: 1}]
  - name: a replica finds something that does not work
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="other_installation"}', values: '3x600'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 45s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{alertname="MetasrvConditionBad"}', value: 1}]
  - name: heartbeats are refused
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_heartbeat_refused_total{job="metasrv",instance="a:3003",reason="invalid_argument"}', values: '0+6x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="MetasrvHeartbeatsRefused"}', value: 1}]
  - name: heartbeats are slow
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_heartbeat_duration_seconds_bucket{job="metasrv",instance="a:3003",le="0.05"}', values: '0+10x60'}
      - {series: 'metasrv_heartbeat_duration_seconds_bucket{job="metasrv",instance="a:3003",le="0.1"}', values: '0+100x60'}
      - {series: 'metasrv_heartbeat_duration_seconds_bucket{job="metasrv",instance="a:3003",le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="MetasrvHeartbeatsSlow"}', value: 1}]
  - name: the leader is busy before it has a lag, and a slow standby does not count
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_busy_ratio{job="metasrv",instance="a:3003"}', values: '0.5x40 0.7x40'}
      - {series: 'metasrv_lag_seconds{job="metasrv",instance="a:3003"}', values: '0.01x80'}
      - {series: 'metasrv_lag_seconds{job="metasrv",instance="b:3003"}', values: '0.3x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{alertname="MetasrvLeaderSaturating"}', value: 1}]
  - name: the leader keeps up only by shedding
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="leader_overloaded"}', values: '1x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="MetasrvLeaderSaturating"}', value: 1}]
  - name: etcd is out of space
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_store_out_of_space{job="metasrv",instance="a:3003"}', values: '0x20 1x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m30s
        exp_samples: [{labels: '{alertname="MetasrvStoreOutOfSpace"}', value: 1}]
  - name: etcd is slow
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="commit",le="0.5"}', values: '0+10x60'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="commit",le="1"}', values: '0+100x60'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="commit",le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="MetasrvEtcdSlow"}', value: 1}]
  - name: a slow list is not a slow etcd
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="list",le="0.5"}', values: '0+10x60'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="list",le="1"}', values: '0+100x60'}
      - {series: 'metasrv_etcd_request_duration_seconds_bucket{job="metasrv",instance="a:3003",operation="list",le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: []
  - name: etcd fails
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_etcd_requests_total{job="metasrv",instance="a:3003",operation="commit",outcome="ok"}', values: '0+90x60'}
      - {series: 'metasrv_etcd_requests_total{job="metasrv",instance="a:3003",operation="commit",outcome="unavailable"}', values: '0+10x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 1m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{alertname="MetasrvEtcdFails"}', value: 1}]
  - name: the write-behind lags
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_write_behind_lag_seconds_bucket{job="metasrv",instance="a:3003",le="2.5"}', values: '0+10x60'}
      - {series: 'metasrv_write_behind_lag_seconds_bucket{job="metasrv",instance="a:3003",le="5"}', values: '0+100x60'}
      - {series: 'metasrv_write_behind_lag_seconds_bucket{job="metasrv",instance="a:3003",le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="MetasrvWriteBehindLags"}', value: 1}]
  - name: the write-behind is full
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_write_behind_refused_total{job="metasrv",instance="a:3003"}', values: '0x20 1+1x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="MetasrvWriteBehindFull"}', value: 1}]
  - name: migrations are undone
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_migrations_total{job="metasrv",instance="a:3003",outcome="undone"}', values: '0x20 1+1x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples: [{labels: '{alertname="MetasrvMigrationsUndone"}', value: 1}]
  - name: a procedure stands still
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_procedures{job="metasrv",instance="a:3003",kind="drain"}', values: '0x20 1x300'}
      - {series: 'metasrv_migrations_total{job="metasrv",instance="a:3003",outcome="done"}', values: '5x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 36m
        exp_samples: [{labels: '{alertname="MetasrvProceduresStuck"}', value: 1}]
  - name: a procedure stands still before any migration ended
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '0x600'}
      - {series: 'metasrv_procedures{job="metasrv",instance="a:3003",kind="migration"}', values: '1x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 29m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 31m
        exp_samples: [{labels: '{alertname="MetasrvProceduresStuck"}', value: 1}]
  - name: a certificate ends
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_tls_certificate_expiry_timestamp_seconds{job="metasrv",instance="a:3003"}', values: '605400x300'}
      - {series: 'metasrv_tls_certificate_expiry_timestamp_seconds{job="metasrv",instance="b:3003"}', values: '0x300'}
      - {series: 'metasrv_tls_certificate_expiry_timestamp_seconds{job="metasrv",instance="c:3003"}', values: '6054000x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 21m
        exp_samples: [{labels: '{alertname="MetasrvCertificateExpires"}', value: 1}]
  - name: callers are refused
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_tls_refused_total{job="metasrv",instance="a:3003",reason="expired"}', values: '0+6x60'}
      - {series: 'metasrv_tls_refused_total{job="metasrv",instance="b:3003",reason="not_tls"}', values: '3x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="MetasrvCallersRefused"}', value: 1}]
  - name: a hot region cannot be split
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x600'}
      - {series: 'metasrv_sharding_steps_total{job="metasrv",instance="a:3003",step="split",outcome="refused"}', values: '0+0.025x300'}
      - {series: 'metasrv_sharding_steps_total{job="metasrv",instance="a:3003",step="move",outcome="begun"}', values: '0+1x300'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 50m
        exp_samples: [{labels: '{alertname="MetasrvShardingRefused"}', value: 1}]
  - name: a storage is down, and the writes to its regions are stuck
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="storage_down"}', values: '0x19 1x40'}
      - {series: 'metasrv_regions_stuck{job="metasrv",instance="a:3003"}', values: '0x19 12x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m30s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="MetasrvStorageDown"}', value: 1}]
  - name: one datanode is impaired
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="storage_down"}', values: '0x60'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="node_impaired"}', values: '0x19 1x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m30s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{alertname="MetasrvNodeImpaired"}', value: 1}]
  - name: writes are stuck
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="writes_stuck"}', values: '0x19 1x40'}
      - {series: 'metasrv_regions_stuck{job="metasrv",instance="a:3003"}', values: '0x19 4x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m30s
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7m
        exp_samples: [{labels: '{alertname="MetasrvWritesStuck"}', value: 1}]
  - name: an advertised port is unreachable
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="port_unreachable"}', values: '0x19 1x40'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="MetasrvPortUnreachable"}', value: 1}]
  - name: an application keeps exiting
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="crash_loop"}', values: '0x23 1x80'}
      - {series: 'metasrv_crash_loop_exits{job="metasrv",instance="a:3003",keyspace="jobs",exit_code="1"}', values: '_x24 3x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{alertname="MetasrvCrashLoop"}', value: 1}]
  - name: the condition requests_fail lasts
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="requests_fail"}', values: '0x19 1x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7m
        exp_samples: [{labels: '{alertname="MetasrvRequestsFail"}', value: 1}]
  - name: the condition region_quarantined lasts
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="region_quarantined"}', values: '0x19 1x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7m
        exp_samples: [{labels: '{alertname="MetasrvRegionQuarantined"}', value: 1}]
  - name: the condition etcd_member_down lasts
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="etcd_member_down"}', values: '0x19 1x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{alertname="MetasrvEtcdMemberDown"}', value: 1}]
  - name: etcd grows without compaction
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_etcd_full_in_seconds{job="metasrv",instance="a:3003"}', values: '0x19 7200x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{alertname="MetasrvEtcdGrowing"}', value: 1}]
  - name: the condition certificate_expires lasts
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="certificate_expires"}', values: '0x19 1x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{alertname="MetasrvPeerCertificateExpires"}', value: 1}]
  - name: the condition no_successor lasts
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="no_successor"}', values: '0x19 1x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{alertname="MetasrvNoFailoverTarget"}', value: 1}]
  - name: a datanode without regions stays down
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_nodes_missing{job="metasrv",instance="a:3003"}', values: '0x19 1x80'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{alertname="MetasrvNodesMissing"}', value: 1}]
  - name: regions do not fit, and a standby exports 0
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_fleet_spare_nodes{job="metasrv",instance="a:3003"}', values: '0x59 -1x100'}
      - {series: 'metasrv_fleet_spare_nodes{job="metasrv",instance="b:3003"}', values: '0x160'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 24m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 26m
        exp_samples: [{labels: '{alertname="MetasrvCapacityExceeded"}', value: 1}]
  - name: automatic moves fail until one succeeds
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x200'}
      - {series: 'metasrv_balance_moves_total{job="metasrv",instance="a:3003",rule="count",outcome="failed"}', values: '0x19 1x9 2x9 3x160'}
      - {series: 'metasrv_balance_moves_total{job="metasrv",instance="a:3003",rule="count",outcome="done"}', values: '5x99 6x100'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{alertname="MetasrvBalancingFails"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 26m
        exp_samples: []
  - name: followers are missing for a short time, and later for long
    interval: 1m
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x70'}
      - {series: 'metasrv_followers{job="metasrv",instance="a:3003",state="wanted"}', values: '12x70'}
      - {series: 'metasrv_followers{job="metasrv",instance="a:3003",state="warm"}', values: '8x14 12x4 11x39 12x10'}
      - {series: 'metasrv_followers{job="metasrv",instance="b:3003",state="wanted"}', values: '0x70'}
      - {series: 'metasrv_followers{job="metasrv",instance="b:3003",state="warm"}', values: '0x70'}
      - {series: 'metasrv_conditions{job="metasrv",instance="a:3003",condition="followers_missing"}', values: '1x70'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 45m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 55m
        exp_samples: [{labels: '{alertname="MetasrvFollowersMissing"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 62m
        exp_samples: []
  - name: a replica is cut off, and later the leader says unhealthy
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",instance="a:3003"}', values: '1x60'}
      - {series: 'metasrv_verdict{job="metasrv",instance="a:3003",verdict="planned"}', values: '1x20 0x40'}
      - {series: 'metasrv_verdict{job="metasrv",instance="a:3003",verdict="unhealthy"}', values: '0x20 1x40'}
      - {series: 'metasrv_verdict{job="metasrv",instance="b:3003",verdict="unhealthy"}', values: '1x60'}
      - {series: 'metasrv_verdict{job="metasrv",instance="c:3003",verdict="settling"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{alertname="MetasrvUnhealthy"}', value: 1}]
  - name: two installations, and one has no leader and is unhealthy
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",namespace="production",instance="a:3003"}', values: '0x20'}
      - {series: 'metasrv_verdict{job="metasrv",namespace="production",instance="a:3003",verdict="unhealthy"}', values: '1x20'}
      - {series: 'metasrv_leader{job="metasrv",namespace="staging",instance="a:3003"}', values: '1x20'}
      - {series: 'metasrv_verdict{job="metasrv",namespace="staging",instance="a:3003",verdict="healthy"}', values: '1x20'}
      - {series: 'metasrv_verdict{job="metasrv",namespace="staging",instance="a:3003",verdict="unhealthy"}', values: '0x20'}
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MetasrvNoLeader",namespace="production"}', value: 1}
          - {labels: '{alertname="MetasrvUnhealthy",namespace="production"}', value: 1}
  - name: two installations, and no replica of one has ever answered
    interval: 15s
    input_series:
      - {series: 'up{job="metasrv",namespace="production",instance="a:3003"}', values: '0x20'}
      - {series: 'up{job="metasrv",namespace="staging",instance="a:3003"}', values: '1x20'}
      - {series: 'metasrv_leader{job="metasrv",namespace="staging",instance="a:3003"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MetasrvNoLeader",namespace="production"}', value: 1}
          - {labels: '{alertname="MetasrvReplicaDown",namespace="production"}', value: 1}
  - name: two installations, and the targets of one are removed
    interval: 15s
    input_series:
      - {series: 'up{job="metasrv",namespace="production",instance="a:3003"}', values: '1x4 stale'}
      - {series: 'metasrv_leader{job="metasrv",namespace="production",instance="a:3003"}', values: '1x4 stale'}
      - {series: 'up{job="metasrv",namespace="staging",instance="a:3003"}', values: '1x300'}
      - {series: 'metasrv_leader{job="metasrv",namespace="staging",instance="a:3003"}', values: '1x300'}
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 1m
        exp_samples: []
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MetasrvNoLeader",namespace="production"}', value: 1}
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 1h5m
        exp_samples: []
  - name: two installations in two jobs, and one is down for long, as is another service
    interval: 15s
    input_series:
      - {series: 'up{job="orders",instance="a:3003"}', values: '1x4 0x300'}
      - {series: 'metasrv_leader{job="orders",instance="a:3003"}', values: '1x4 stale'}
      - {series: 'up{job="metasrv",instance="b:3003"}', values: '1x300'}
      - {series: 'metasrv_leader{job="metasrv",instance="b:3003"}', values: '1x300'}
      - {series: 'up{job="etcd",instance="a:2379"}', values: '0x300'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 1m
        exp_samples: []
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 1h5m
        exp_samples:
          - {labels: '{alertname="MetasrvNoLeader",job="orders"}', value: 1}
          - {labels: '{alertname="MetasrvReplicaDown",job="orders"}', value: 1}
  - name: two installations with different versions and terms are healthy
    interval: 15s
    input_series:
      - {series: 'metasrv_leader{job="metasrv",namespace="production",instance="a:3003"}', values: '1x300'}
      - {series: 'metasrv_build_info{job="metasrv",namespace="production",instance="a:3003",version="0.1.0"}', values: '1x300'}
      - {series: 'metasrv_term{job="metasrv",namespace="production",instance="a:3003"}', values: '3x300'}
      - {series: 'metasrv_leader{job="metasrv",namespace="staging",instance="a:3003"}', values: '1x300'}
      - {series: 'metasrv_build_info{job="metasrv",namespace="staging",instance="a:3003",version="0.2.0"}', values: '1x300'}
      - {series: 'metasrv_term{job="metasrv",namespace="staging",instance="a:3003"}', values: '_x100 90x200'}
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: []
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 1h5m
        exp_samples: []
  - name: two replicas of one installation differ in pod and zone
    interval: 15s
    input_series:
      - {series: 'up{job="metasrv",namespace="production",instance="a:3003",pod="metasrv-a",zone="a"}', values: '1x20'}
      - {series: 'metasrv_leader{job="metasrv",namespace="production",instance="a:3003",pod="metasrv-a",zone="a"}', values: '1x20'}
      - {series: 'up{job="metasrv",namespace="production",instance="b:3003",pod="metasrv-b",zone="b"}', values: '1x20'}
      - {series: 'metasrv_leader{job="metasrv",namespace="production",instance="b:3003",pod="metasrv-b",zone="b"}', values: '0x20'}
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples: []
