# Prometheus alert rules for a diloco_jax run. Adjust the durations to your run.
groups:
  - name: diloco_jax
    rules:
      - alert: DilocoStalled
        expr: delta(diloco_global_step[15m]) == 0 and diloco_running == 1
        for: 15m
        annotations:
          summary: The global step has stayed the same for 30 minutes.
      - alert: DilocoUnreachable
        expr: >-
          last_over_time(diloco_running[1d]) == 1 unless diloco_running
        for: 15m
        annotations:
          summary: A run that was training no longer answers.
      - alert: DilocoLossSpike
        expr: increase(diloco_loss_spikes_total[1h]) > 0
        annotations:
          summary: The training loss has spiked. The run's log names a branch point.
      - alert: DilocoIslandsLost
        expr: >-
          sum without (island) (diloco_island_up)
          < 0.75 * diloco_islands_configured and diloco_running == 1
        for: 15m
        annotations:
          summary: More than a quarter of the islands have been absent for 15 minutes.
      - alert: DilocoCheckpointOld
        expr: diloco_checkpoint_age_seconds > 2 * 3600 and diloco_running == 1
        annotations:
          summary: The newest checkpoint is more than two hours old.
      - alert: DilocoDiskLow
        expr: >-
          diloco_disk_free_bytes < 3 * diloco_checkpoint_bytes + 2^30
          and diloco_running == 1
        for: 5m
        annotations:
          summary: The disk has room for less than three checkpoints and 1 GiB of logs.
