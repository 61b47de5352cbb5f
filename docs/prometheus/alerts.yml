# Alerts that are worth a page. Each says what to check first.
# `alerts.test.yml` shows that each fires, and when it does not.

groups:
  - name: keylane
    rules:
      - alert: KeylaneStopped
        expr: keylane_live == 0 or rate(keylane_polls_total[2m]) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Consumer {{ $labels.consumer }} on {{ $labels.instance }} has stopped, or hangs"
          description: "Its log says why. A liveness probe on Health::live restarts it."

      - alert: KeylaneLagGrows
        expr: >
          sum by (consumer) (keylane_runnable_messages) > 1000
          and sum by (consumer) (deriv(keylane_runnable_messages[10m])) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} falls behind: {{ $value }} messages wait for a worker"
          description: "Raise open_max or shards, add members, or make the handler faster."

      - alert: KeylaneBacklogGrows
        # Only due messages count.
        expr: >
          sum by (consumer, topic) (keylane_unfinished_messages - keylane_delayed_messages) > 1000
          and sum by (consumer, topic) (
            deriv(keylane_unfinished_messages[10m]) - deriv(keylane_delayed_messages[10m])
          ) > 0
          unless on (consumer) sum by (consumer) (keylane_runnable_messages) > 1000
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} falls behind on {{ $labels.topic }}, and more workers would not help"
          description: "Look for a hot key with `keylane blocked`, and for a limit with `keylane status`."

      - alert: KeylaneQueueStandsStill
        expr: keylane_problems{kind=~"standstill|queue"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} queues of {{ $labels.consumer }} on {{ $labels.instance }} are stalled"
          description: "Consumer::health() and the log name the queue, and the message that blocks it."

      - alert: KeylaneCommitsFail
        expr: keylane_problems{kind="commits"} > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Commits of {{ $labels.consumer }} on {{ $labels.instance }} fail"
          description: "A restart now would redeliver everything since the last stored commit. Check the broker."

      - alert: KeylaneKeyStuck
        expr: keylane_oldest_unfinished_seconds > 600
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A message of {{ $labels.topic }} has been unfinished for {{ $value }} s"
          description: "Consumer::holding() names it, its key and its last error."

      - alert: KeylaneRetentionApproaches
        expr: keylane_problems{kind="retention"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The broker is about to delete a blocked message of {{ $labels.consumer }}"
          description: "Health names it. Finish or dead-letter it, or extend the topic's retention."

      - alert: KeylaneOverBudget
        expr: keylane_problems{kind="dead_letter_budget"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} has used up its dead-letter budget"
          description: "Many messages fail, are rejected or cannot be decoded. Health has the error."

      - alert: KeylaneBrokerAway
        expr: keylane_problems{kind="source"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} cannot reach its broker"
          description: "No restart is needed: it resumes when the broker is available."

      - alert: KeylaneBreakerOpen
        expr: keylane_breaker_state > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "All calls of {{ $labels.consumer }} on {{ $labels.instance }} fail"
          description: "The service is down, or only poison messages are left. Health has the error."

      - alert: KeylaneHeldBack
        expr: keylane_problems{kind=~"paused|postponed"} > 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} has been {{ $labels.kind }} for 15 minutes"
          description: "Resume it, or see in its health which key the listener keeps postponing."

      - alert: KeylaneDegraded
        expr: keylane_problems{kind=~"dead_letter|listener|spill|crash_isolation|rejections|skipped_messages"} > 0
        # Health lists a skipped message for ten minutes, so the wait must be shorter.
        for: 8m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} has the problem {{ $labels.kind }}"
          description: "Health has the details."

      - alert: KeylaneMisconfigured
        expr: keylane_problems{kind=~"key_missing|keys_never_repeat|key_changed|keys_merged|keys_spread|tombstones_unordered|tenant_missing|selector"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} has settings that do not fit its messages: {{ $labels.kind }}"
          description: "Order may not be kept. `keylane status` names the setting."

      - alert: KeylaneControlsFail
        expr: keylane_problems{kind=~"rules_file|state_topic"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} cannot use its {{ $labels.kind }}"
          description: "The last rules stay in force, but a restart would fail or wait."

      - alert: KeylaneStateLost
        expr: keylane_problems{kind=~"state_lost"} > 0
        for: 0m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} on {{ $labels.instance }} has lost its rules, limits and pauses"
          description: "Add them again, and run `keylane acknowledge`."
