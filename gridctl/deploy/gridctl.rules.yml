# Written by `gridctl deploy prometheus`. The controllers' scrape job must be named gridctl.
# Alerts about the fleet drop the label "instance", so that a new leader does not raise them anew.
groups:
  - name: gridctl-controller
    rules:
      - alert: GridctlControllerDown
        expr: up{job="gridctl"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape the controller at {{ $labels.instance }}"
          description: "Run `gridctl controller status` there. If it answers, check Prometheus's certificate."
      - alert: GridctlNotScraped
        expr: absent(up{job="gridctl"}) and on () absent(gridctl_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus knows no controller, so no other gridctl alert can fire"
          description: "Add the scrape jobs from `gridctl deploy prometheus`."
      - alert: GridctlNoLeader
        expr: max by (fleet) (gridctl_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No controller leads {{ $labels.fleet }}"
          description: "Nothing acts on faults. Run `gridctl ha status`."
      - alert: GridctlControllerRestarting
        expr: changes(gridctl_start_time_seconds[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} keeps restarting"
          description: "Read the service's log."
      - alert: GridctlControllerProblem
        expr: gridctl_problem == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The controller at {{ $labels.instance }} has a problem: {{ $labels.part }}"
          description: "Run `gridctl doctor` there."
      - alert: GridctlControllerBehind
        expr: gridctl_lag_seconds > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} is behind the nodes"
          description: "Give it a CPU core of its own and a faster disk."
      - alert: GridctlControllerDiskLow
        expr: gridctl_home_free_bytes < 2^30
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The controller at {{ $labels.instance }} has less than 1 GiB of disk left"
          description: "No action starts without room for the journal. See `gridctl history stats`."
      - alert: GridctlNotificationsLate
        expr: gridctl_notifications_late > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Notifications of {{ $labels.fleet }} are not being delivered"
          description: "Run `gridctl notify status`."
      - alert: GridctlCertificateExpiring
        expr: gridctl_certificate_expiry_time_seconds{certificate!="operator"} - time() < 14 * 86400
          or gridctl_certificate_expiry_time_seconds - time() < 2 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.fleet }} expires soon"
          description: "For the issuer, run `gridctl init --renew-issuer`. Grant the scraper a new one. Otherwise see `gridctl doctor`."
  - name: gridctl-fleet
    rules:
      - alert: GridctlNodeUnreachable
        expr: max by (fleet, node) (gridctl_node_reachable) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent of {{ $labels.node }} does not answer"
          description: "The node's state is unknown; it may still be training. Run `gridctl doctor`."
      - alert: GridctlNodeUnmonitored
        expr: max by (fleet, node) (gridctl_node_verdict{verdict="blind"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} answers, but a fault there would go unnoticed"
          description: "Run `gridctl doctor`."
      - alert: GridctlNodeFaulty
        expr: max by (fleet, node) (gridctl_node_verdict{verdict="faulty"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is faulty"
          description: "Run `gridctl incidents`."
      - alert: GridctlNodeDiskLow
        expr: max by (fleet, node) (gridctl_node_disk_low) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent's disk on {{ $labels.node }} is nearly full"
          description: "Free some space there."
      - alert: GridctlNodeCertificateExpiring
        expr: max by (fleet, node) (gridctl_node_certificate_expiry_time_seconds) - time() < 5 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has not renewed its certificate"
          description: "It cannot reach the controller, or the issuer expires. Run `gridctl doctor`."
      - alert: GridctlVersionSkew
        expr: count by (fleet) (count by (fleet, version) (gridctl_agents or gridctl_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.fleet }} has run several versions for a day"
          description: "Finish the upgrade; `gridctl doctor` names the nodes."
      - alert: GridctlJobStalled
        expr: max by (fleet, training_job) (gridctl_job_state{state="standing"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.training_job }} lost a rank and waits for a replacement"
          description: "Run `gridctl incidents`."
      - alert: GridctlNoSpare
        expr: sum by (fleet) (gridctl_spares{state=~"parked|standby"}) == 0
          and on (fleet) gridctl_job_state{state="training"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.fleet }} is training without a spare"
          description: "No rank can move. See `gridctl spares`."
      - alert: GridctlRunNeedsOperator
        expr: sum by (fleet) (gridctl_runs{state=~"held|interrupted"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A run in {{ $labels.fleet }} waits for an operator"
          description: "Run `gridctl run list`."
      - alert: GridctlIncidentUnacknowledged
        expr: max by (fleet) (gridctl_incidents_open{acknowledged="no"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.fleet }} has incidents that nobody has acknowledged"
          description: "Run `gridctl incidents`."
      - alert: GridctlLeftFrozen
        expr: max by (fleet) (gridctl_frozen_scopes) > 0
        for: 4h
        labels: {severity: warning}
        annotations:
          summary: "Actions in {{ $labels.fleet }} have been frozen for four hours"
          description: "If that was forgotten, run `gridctl thaw`."
