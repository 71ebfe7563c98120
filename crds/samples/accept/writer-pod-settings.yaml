apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, account: acme, bucket: events}
  pod:
    labels: {team: billing, app.kubernetes.io/component: log}
    annotations: {restartedAt: "2030-01-01"}
    serviceAccountAnnotations: {azure.workload.identity/client-id: "1234"}
    env:
      - {name: PYRAMID_LOG, value: debug}
      - {name: HTTPS_PROXY, valueFrom: {secretKeyRef: {name: proxy, key: url}}}
    securityContext: {runAsUser: 1, runAsGroup: 1, fsGroup: 1, supplementalGroups: [1]}
    nodeSelector: {disk: nvme}
    tolerations: [{key: dedicated, operator: Exists}]
    priorityClassName: events
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms:
            - matchExpressions: [{key: pool, operator: In, values: [storage]}]
      podAntiAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector: {matchLabels: {pyramid.dev/writer: billing}}
    topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule}
