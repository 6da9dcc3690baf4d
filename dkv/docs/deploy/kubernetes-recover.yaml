# A pod with a node's volume and no node, for dkv recover: see ../hosts.md.
apiVersion: v1
kind: Pod
metadata:
  name: dkv-recover
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 7400
    runAsGroup: 7400
    fsGroup: 7400
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: dkv
      image: dkv:local
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/dkv}
  volumes:
    - name: data
      # The survivor's claim.
      persistentVolumeClaim: {claimName: data-dkv-2}
