# One job on two nodes with eight GPUs each, for Kubeflow Trainer 2.2 or later. Create its token first:
# flodl-tw token && kubectl create secret generic flodl-token --from-file=token=run.token
#
# The runtime has the settings of launch.yaml. It comes first, because Trainer refuses a TrainJob without its runtime.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: flodl-tw
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  # Pass the number of nodes, the ranks and the first pod's address in PET_* variables.
  mlPolicy:
    torch: {}
  template:
    spec:
      replicatedJobs:
        # Trainer relies on this name, the label and the container's name.
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              # Losing the first pod fails every pod, so count the failures of each. The stock torch-distributed
              # runtime allows six in all, and a TrainJob cannot change that.
              backoffLimitPerIndex: 6
              maxFailedIndexes: 0
              template:
                spec:
                  # backoffLimitPerIndex needs this, and JobSet's default is OnFailure.
                  restartPolicy: Never
                  # Evict the pod from a dead node after 30 s instead of 300 s.
                  tolerations:
                    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                  # With an fsGroup, each new pod would otherwise open the reports to the group.
                  securityContext: {fsGroupChangePolicy: OnRootMismatch}
                  automountServiceAccountToken: false
                  enableServiceLinks: false
                  # More than flodl-tw's ten minutes, so that ranks can write their checkpoints.
                  terminationGracePeriodSeconds: 615
                  containers:
                    - name: node
                      # The log ends with the cause of a failure, which this copies into the pod's status.
                      terminationMessagePolicy: FallbackToLogsOnError
                      securityContext:
                        allowPrivilegeEscalation: false
                      volumeMounts:
                        - {name: token, mountPath: /run/secrets/flodl, readOnly: true}
                        - {name: shared, mountPath: /shared}
                        # NCCL and data loaders need more than the 64 MiB that a container has.
                        - {name: shm, mountPath: /dev/shm}
                  volumes:
                    - name: token
                      secret: {secretName: flodl-token, defaultMode: 0444}
                    # Your ReadWriteMany claim, for checkpoints and reports.
                    - name: shared
                      persistentVolumeClaim: {claimName: shared}
                    - name: shm
                      emptyDir: {medium: Memory}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: flodl-tw, kind: TrainingRuntime}
  trainer:
    # Your training image, with flodl-tw installed.
    image: train:latest
    numNodes: 2
    resourcesPerNode:
      limits: {nvidia.com/gpu: 8}
    command:
      - flodl-tw
      - launch
      - --max-restarts=3
      - --token-file=/run/secrets/flodl/token
      - --state-dir=/shared/flodl-tw
      # Kubernetes replaces a dead node's pods, so a longer wait would only delay the restart.
      - --outage-timeout=45
      - train.py
