# Three nodes with TLS and tokens. It needs the image, and a Secret named dkv: see ../hosts.md.
apiVersion: v1
kind: Service
metadata:
  name: dkv-peers
spec:
  clusterIP: None
  # No pod is ready before a majority have found each other by this name.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: dkv}
  ports:
    - {name: rest, port: 7400}
    - {name: gossip, port: 7401}
    - {name: gossip-udp, port: 7401, protocol: UDP}
    - {name: raft, port: 7402}
---
# Clients use this one, which leads to ready pods only.
apiVersion: v1
kind: Service
metadata:
  name: dkv
spec:
  selector: {app.kubernetes.io/name: dkv}
  ports:
    - {name: rest, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: dkv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dkv
spec:
  serviceName: dkv-peers
  # Change the number here, and not by kubectl scale: each apply sets it, and stops any further pods at once.
  replicas: 3
  # Started in order, the first pod would wait for the others and the others for the first.
  podManagementPolicy: Parallel
  # With Parallel, a RollingUpdate deletes the highest pod though a lower one is down, and asks no disruption budget.
  # So a changed template replaces no pod until roll-out.sh does. The null clears what a RollingUpdate left.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  # roll-out.sh waits this long before the next pod. Nodes forward requests to the leader's name, and the cluster's DNS
  # may give a new pod's old address for 30 s.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: dkv}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dkv}
    spec:
      automountServiceAccountToken: false
      # The variables of these Services would begin with DKV_, as the node's settings do.
      enableServiceLinks: false
      # There is no preStop hook: on SIGTERM a node hands the leadership over and keeps its vote.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: dkv}
      containers:
        - name: dkv
          image: dkv:local
          args:
            - serve
            - --id=$(POD_NAME)
            # Nodes dial the pod's address, which no cache can make stale. Clients need a name that is certified.
            - --advertise=$(POD_IP)
            - --advertise-rest=$(POD_NAME).dkv-peers.$(POD_NAMESPACE).svc
            - --join=dkv-peers.$(POD_NAMESPACE).svc:7401
            # This list stays as it is when there are more replicas.
            - --initial-members=dkv-0,dkv-1,dkv-2
            - --on-follower=forward
            # A service goes on sending requests to a deleted pod for a moment.
            - --shutdown-delay=2
            - --secret-file=/etc/dkv/secret
            - --gossip-key=/etc/dkv/gossip.key
            - --tls-cert=/etc/dkv/$(POD_NAME).pem
            - --tls-key=/etc/dkv/$(POD_NAME)-key.pem
            - --plain-http=refuse
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # The node reads these two, and so do commands under kubectl exec.
            - {name: DKV_TOKEN_FILE, value: /etc/dkv/token}
            - {name: DKV_TLS_CA, value: /etc/dkv/ca.pem}
          ports:
            - {name: rest, containerPort: 7400}
            - {name: gossip, containerPort: 7401}
            - {name: gossip-udp, containerPort: 7401, protocol: UDP}
            - {name: raft, containerPort: 7402}
          startupProbe:
            httpGet: {path: /livez, port: rest}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 60
          # /livez needs no leader, because a restart does not bring a majority back.
          livenessProbe:
            httpGet: {path: /livez, port: rest}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Three failures take longer than an election.
          readinessProbe:
            httpGet: {path: /readyz, port: rest}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          # Keys and values may take a third of the memory. A CPU limit would delay heartbeats.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dkv}
            - {name: secrets, mountPath: /etc/dkv, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: dkv, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
