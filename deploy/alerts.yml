# Prometheus alerting rules. Add this file to rule_files; see docs/monitoring.md.
groups:
  - name: flodl-tw
    rules:
      - alert: FlodlWorldNotForming
        expr: |
          flodl_cap_remaining_seconds < 180 and flodl_window_idle == 0 and ignoring (phase) (
            flodl_quorum_ranks > sum without (state) (flodl_ranks{state=~"in|getting-ready"})
            or flodl_phase{phase="staging"} == 1
          )
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }}: no world has formed, and the run will fail in {{ $value }} s"
          description: >-
            Run flodl-tw status {{ $labels.instance }} to see whether hosts are missing or refused, or the run needs
            flodl-tw start. For a missing host, check the end of its agent's log.

      - alert: FlodlRunFailed
        expr: increase(flodl_runs_ended_total{how="failed"}[10m]) > 0
        for: 0s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }}: a run has failed"
          description: >-
            Find the cause with flodl-tw status, or in the last "the run has failed:" line of the controller's log. Fix it
            before restarting the ranks.

      - alert: FlodlHostLost
        expr: increase(flodl_hosts_lost_total[10m]) > 0
        for: 0s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }}: the connection to a host was lost"
          description: >-
            Search the controller's log for "lost host". A silent connection indicates a machine or network failure; a
            closed or reset one indicates that the agent exited. Restart the agent or remove the host.

      - alert: FlodlRankWaitsInStore
        expr: flodl_store_oldest_wait_seconds > 300
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }}: a rank has waited {{ $value | humanizeDuration }} for a store key"
          description: >-
            Find the key with flodl-tw status {{ $labels.instance }} --token-file FILE. The rank that should set it is hung
            or never started. Inspect ranks whose output has stopped with py-spy dump, then run flodl-tw restart.

      - alert: FlodlRestartsRunOut
        expr: |
          flodl_restarts_left <= 1 and flodl_restarts_used > 0
          unless ignoring (phase) flodl_phase{phase=~"done|failed"} == 1
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }}: the run has {{ $value }} restart(s) left"
          description: >-
            For the cause of each restart, run flodl-tw status {{ $labels.instance }} --token-file FILE. Remove hosts that
            fail repeatedly and check that ranks save checkpoints. Once no restarts are left, a failure ends the run.

      - alert: FlodlPortScanned
        expr: |
          sum without (reason) (rate(flodl_dropped_connections_total{
            reason=~"unknown-channel|peek-deadline|bad-frame|no-token|wrong-token"}[5m])) > 0.5
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize }} invalid connections per second"
          description: >-
            Search the controller's log for "dropped" to find the addresses and protocols. Likely causes are a port
            scan, a misconfigured service or a wrong token. Valid hosts can still join. Restrict access to the port.

      - alert: FlodlTrainingStalled
        expr: flodl_progress_stalled == 1
        for: 0m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }}: training has stopped making progress"
          description: >-
            No rank is issuing collectives. Run flodl-tw status for the suspected rank, host and line. Unless this is a
            long checkpoint or evaluation, run flodl-tw restart. --hang-timeout ends such rounds automatically.

      - alert: FlodlLoopStalls
        expr: rate(flodl_loop_lag_seconds_sum[5m]) > 0.05
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }}: the controller's event loop is lagging"
          description: >-
            Joins and store queries are delayed. If the machine is swapping or short of CPU, give the controller
            dedicated resources. Otherwise, inspect the controller with py-spy dump --pid.

      - alert: FlodlCertificateEnds
        expr: flodl_certificate_remaining_seconds < 3 * 86400
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }}: the TLS certificate expires in {{ $value | humanizeDuration }}"
          description: >-
            After expiry, agents that use --tls-ca cannot join; --tls-pin is unaffected. Replace the --tls-cert and
            --tls-key files. The controller reloads them automatically.
