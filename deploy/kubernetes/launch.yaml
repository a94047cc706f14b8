# One job on two nodes with eight GPUs each. The first pod also runs the controller.
# Use your training image, with flodl-tw installed, and keep completions, parallelism and --nnodes equal.
apiVersion: batch/v1
kind: Job
metadata:
  name: launch
spec:
  # Host names are launch-0, launch-1 and so on. A replacement pod keeps the same name.
  completionMode: Indexed
  completions: 2
  parallelism: 2
  # Do not add a podFailurePolicy: the Job would wait for a dead node's pod to terminate before replacing it.
  # Losing the first pod fails every pod, so count the failures of each. This needs Kubernetes 1.29.
  backoffLimitPerIndex: 6
  maxFailedIndexes: 0
  template:
    metadata:
      labels: {app: flodl-launch}
    spec:
      subdomain: launch
      restartPolicy: Never
      # Evict the pod from a dead node after 30 s instead of 300 s.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      # With an fsGroup, each new pod would otherwise open the reports to the group, and flodl-tw would refuse them.
      securityContext: {fsGroupChangePolicy: OnRootMismatch}
      automountServiceAccountToken: false
      enableServiceLinks: false
      # More than flodl-tw's ten minutes, so that ranks can write their checkpoints.
      terminationGracePeriodSeconds: 615
      containers:
        - name: worker
          image: train:latest
          command:
            - flodl-tw
            - launch
            - --nnodes=2
            - --nproc-per-node=gpu
            - --rdzv-endpoint=launch-0.launch:29500
            - --rdzv-id=launch
            - --max-restarts=3
            - --token-file=/run/secrets/flodl/token
            - --state-dir=/shared/flodl-tw
            # Kubernetes replaces a dead node's pods, so a longer wait would only delay the restart.
            - --outage-timeout=45
            - train.py
          # The log ends with the cause of a failure, which this copies into the pod's status.
          # If the kernel ends the whole container, the status says OOMKilled instead.
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits: {nvidia.com/gpu: 8}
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
# Gives each pod a DNS name, such as launch-0.launch.
apiVersion: v1
kind: Service
metadata:
  name: launch
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: flodl-launch}
---
# NCCL uses arbitrary ports, so allow all traffic between workers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: flodl-launch
spec:
  podSelector:
    matchLabels: {app: flodl-launch}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: flodl-launch}
