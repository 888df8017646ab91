apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: diloco
spec:
  entrypoint: python -m diloco_jax train --config=experiments/configs/lm_1b.py --workdir=/runs/diloco --config.islands=4 --config.sync.islands_max=8 --config.mesh.topology=v5e:4x4 --config.mesh.processes=4 --config.launch.runtime=ray --config.launch.ray_address=auto --config.launch.ray_wait_s=3600
  shutdownAfterJobFinishes: true
  backoffLimit: 3
  rayClusterSpec:
    rayVersion: 2.61.0
    enableInTreeAutoscaling: true
    headGroupSpec:
      rayStartParams:
        dashboard-host: 0.0.0.0
      template:
        spec:
          containers:
          - name: head
            image: REGION-docker.pkg.dev/PROJECT/REPOSITORY/diloco_jax:1
            resources:
              requests:
                cpu: '5'
                memory: 51Gi
              limits:
                cpu: '5'
                memory: 51Gi
            volumeMounts:
            - name: runs
              mountPath: /runs
          volumes:
          - name: runs
            persistentVolumeClaim:
              claimName: runs
    workerGroupSpecs:
    - groupName: slices
      replicas: 1
      minReplicas: 1
      maxReplicas: 8
      numOfHosts: 4
      rayStartParams: {}
      template:
        spec:
          containers:
          - name: island
            image: REGION-docker.pkg.dev/PROJECT/REPOSITORY/diloco_jax:1
            resources:
              requests:
                cpu: '8'
                memory: 64Gi
                google.com/tpu: '4'
              limits:
                cpu: '8'
                memory: 64Gi
                google.com/tpu: '4'
            volumeMounts:
            - name: runs
              mountPath: /runs
          volumes:
          - name: runs
            persistentVolumeClaim:
              claimName: runs
          nodeSelector:
            cloud.google.com/gke-tpu-accelerator: tpu-v5-lite-podslice
            cloud.google.com/gke-tpu-topology: 4x4
