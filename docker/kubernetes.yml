# Three nodes in Kubernetes. KUBERNETES.md says how to use this file, and how far it is tested.

# The nodes find each other by this name. A pod is ready only when the cluster has a leader, so the name must also have those that are not.
apiVersion: v1
kind: Service
metadata: {name: leeky-raft-nodes}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: leeky-raft}
  ports: [{name: health, port: 6003}]
---
# For clients: only the pods that serve.
apiVersion: v1
kind: Service
metadata: {name: leeky-raft}
spec:
  selector: {app: leeky-raft}
  ports: [{name: clients, port: 6004}, {name: s3, port: 6006}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: leeky-raft}
spec:
  replicas: 3
  serviceName: leeky-raft-nodes
  # One pod alone never becomes ready, so Kubernetes must not wait for it before it starts the next.
  podManagementPolicy: Parallel
  # A node serves before it votes. This gives it the time for that, before an update stops the next one.
  minReadySeconds: 20
  selector: {matchLabels: {app: leeky-raft}}
  template:
    metadata: {labels: {app: leeky-raft}}
    spec:
      # Longer than preStop (5 s), and what init.sh gives raft (25 s) and the others (3 s).
      terminationGracePeriodSeconds: 35
      # Kubernetes would set variables that begin with LEEKY_, as those of the configuration do.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # On different machines, if there are enough.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: leeky-raft}}
      containers:
        - name: node
          image: leeky-raft
          imagePullPolicy: IfNotPresent
          # Some commands of `kubectl exec` write a file, and / is read-only.
          workingDir: /tmp
          env:
            # All pods get this, but only the first of LEEKY_INTRODUCERS may found a cluster.
            - {name: INTRODUCER, value: "1"}
            - {name: LEEKY_INTRODUCERS, value: "leeky-raft-0.leeky-raft-nodes,leeky-raft-nodes"}
            - {name: LEEKY_ADVERTISE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # The name of the Service for clients. In a secure cluster, the certificate for S3 must have it.
            - {name: LEEKY_HTTP_HOSTS, value: leeky-raft}
            # The cluster is open. Only the NetworkPolicy below keeps other pods out.
            - {name: LEEKY_INSECURE, value: "true"}
            # The top of a volume belongs to root. In a folder of its own, the node can keep its data to itself.
            - {name: LEEKY_DATA_DIR, value: /data/node}
          # The Service needs a moment until it sends no new clients to a pod that ends.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          # A node may take ten minutes to read its log.
          startupProbe:
            httpGet: {path: /livez, port: 6003}
            periodSeconds: 2
            failureThreshold: 300
          # Not /readyz: without a majority, Kubernetes would restart the nodes that are left, again and again.
          livenessProbe:
            httpGet: {path: /livez, port: 6003}
            timeoutSeconds: 5
            failureThreshold: 6
          # A file store needs a different readiness probe: see KUBERNETES.md.
          readinessProbe:
            httpGet: {path: /readyz, port: 6003}
            periodSeconds: 5
            timeoutSeconds: 4
          resources: {requests: {cpu: 100m, memory: 512Mi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes: [{name: tmp, emptyDir: {}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        # More than MaxLogBytes (10 GiB), for the state and its snapshots.
        resources: {requests: {storage: 20Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: leeky-raft}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: leeky-raft}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: leeky-raft}
spec:
  podSelector: {matchLabels: {app: leeky-raft}}
  ingress:
    - from: [{podSelector: {matchLabels: {app: leeky-raft}}}]
    - from: [{podSelector: {matchLabels: {leeky-raft-client: "true"}}}]
      ports: [{port: 6004}, {port: 6006}]
    # Health and metrics, for every pod.
    - from: [{namespaceSelector: {}}]
      ports: [{port: 6001}, {port: 6003}]
