# Prometheus alert rules for a diloco_jax run. Adjust the durations to your run.
groups:
  - name: diloco_jax
    rules:
      # A status page ends with its run, so this rule remembers the last outcome
      # for as long as the job has a target, and otherwise for a day. It becomes 0
      # once the run answers at another address, or another run at this address.
      - record: diloco:outcome
        expr: >-
          diloco_outcome
          or 0 * last_over_time(diloco:outcome[1d]) and on (run) diloco_outcome
          or 0 * last_over_time(diloco:outcome[1d]) and on (job, instance) diloco_outcome
          or last_over_time(diloco:outcome[1d]) and on (job) up
          or last_over_time(diloco_outcome[1d])
      - alert: DilocoFailed
        expr: diloco:outcome == 4
        annotations:
          summary: The run has failed. Its log names the cause.
      - alert: DilocoStalled
        expr: diloco_running == 1 unless changes(diloco_global_step[5m]) > 0
        for: 25m
        annotations:
          summary: The run has made no global step for about half an hour.
      - alert: DilocoUnreachable
        expr: diloco:outcome == 3 or diloco:outcome == 1 unless diloco_outcome
        for: 15m
        annotations:
          summary: The run has vanished or got SIGTERM, and no successor answers.
      - alert: DilocoUploadsStale
        expr: >-
          diloco_upload_age_seconds > 30 * 60 and ignoring (run) diloco_outcome == 1
        annotations:
          summary: The bucket is more than 30 minutes behind. Check the credentials.
      - alert: DilocoLossSpike
        expr: >-
          increase(diloco_loss_spikes_total[1h]) > 0
          or diloco_loss_is_high == 1 and diloco_running == 1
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
