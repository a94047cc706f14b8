# A controller that serves successive runs. Create its token first:
# flodl-tw token && kubectl create secret generic flodl-token --from-file=token=run.token
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flodl-controller
  labels: {app: flodl-controller}
spec:
  replicas: 1
  # A rolling update would split the hosts between two controllers.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: flodl-controller}
  template:
    metadata:
      labels: {app: flodl-controller}
    spec:
      automountServiceAccountToken: false
      # Service links would add unrelated FLODL_* environment variables.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: controller
          image: flodl-tw:0.13.0
          args:
            - --after-run=rearm
            - --port=29500
            - --token-file=/run/secrets/flodl/token
            - --min-rank-start=16
            - --target-ranks=16
            # Wait for a replacement pod, which keeps the same host name.
            - --max-restarts=3
            - --rejoin-timeout=120
          env:
            # Kubernetes replaces a dead node's pods, so a longer wait would only delay the restart.
            - {name: FLODL_TW_OUTAGE_TIMEOUT, value: "45"}
          ports:
            - {name: flodl, containerPort: 29500}
          livenessProbe:
            httpGet: {path: /healthz, port: flodl}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: flodl}
            periodSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            # torch's store may hold 256 MiB (--store-max-bytes).
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: token, mountPath: /run/secrets/flodl, readOnly: true}
      volumes:
        - name: token
          secret: {secretName: flodl-token, defaultMode: 0440}
---
apiVersion: v1
kind: Service
metadata:
  name: flodl-controller
spec:
  selector: {app: flodl-controller}
  ports:
    - {name: flodl, port: 29500, targetPort: flodl}
---
# Any client that reaches the port can read the run state, so allow only workers. Operators can use kubectl
# port-forward, with the token or the link in the pod's log. Add your Prometheus pods here to scrape /metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: flodl-controller
spec:
  podSelector:
    matchLabels: {app: flodl-controller}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: flodl-worker}
      ports:
        - {port: flodl}
