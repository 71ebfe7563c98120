- op: add
  path: /pod/spec/dnsPolicy
  value: ClusterFirst
- op: add
  path: /pod/spec/enableServiceLinks
  value: true
- op: add
  path: /pod/spec/preemptionPolicy
  value: PreemptLowerPriority
- op: add
  path: /pod/spec/priority
  value: 0
- op: add
  path: /pod/spec/restartPolicy
  value: Always
- op: add
  path: /pod/spec/schedulerName
  value: default-scheduler
- op: add
  path: /pod/spec/securityContext
  value: {}
- op: add
  path: /pod/spec/serviceAccount
  value: default
- op: add
  path: /pod/spec/serviceAccountName
  value: default
- op: add
  path: /pod/spec/terminationGracePeriodSeconds
  value: 30
- op: add
  path: /pod/spec/tolerations
  value:
  - key: node.kubernetes.io/not-ready
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 300
- op: add
  path: /pod/spec/volumes/kube-api-access-x7k2p
  value:
    name: kube-api-access-x7k2p
    projected:
      defaultMode: 420
      sources:
      - serviceAccountToken:
          expirationSeconds: 3607
          path: token
      - configMap:
          name: kube-root-ca.crt
          items:
          - key: ca.crt
            path: ca.crt
- op: replace
  path: /pod/spec/volumes/(order)
  value: >-
    kube-api-access-x7k2p, pyramid-bootstrap, pyramid-token, pyramid-identity,
    pyramid-no-token
- op: add
  path: /pod/spec/containers/app/imagePullPolicy
  value: IfNotPresent
- op: add
  path: /pod/spec/containers/app/resources
  value: {}
- op: add
  path: /pod/spec/containers/app/terminationMessagePath
  value: /dev/termination-log
- op: add
  path: /pod/spec/containers/app/terminationMessagePolicy
  value: File
- op: add
  path: /pod/spec/containers/app/volumeMounts
  value:
    kube-api-access-x7k2p:
      name: kube-api-access-x7k2p
      readOnly: true
      mountPath: /var/run/secrets/kubernetes.io/serviceaccount
    (order): kube-api-access-x7k2p
