# The objects that every test cluster starts with.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: system:coredns
rules:
  - apiGroups: [""]
    resources: [endpoints, services, pods, namespaces]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: system:coredns
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:coredns
subjects:
  - apiGroup: rbac.authorization.k8s.io
    kind: User
    name: system:coredns
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: local
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
# The object store runs as a process next to the control plane.
apiVersion: v1
kind: Namespace
metadata:
  name: pyramid-test
---
apiVersion: v1
kind: Service
metadata:
  name: s3
  namespace: pyramid-test
spec:
  ports:
    - name: http
      port: 8333
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: s3
  namespace: pyramid-test
  labels:
    kubernetes.io/service-name: s3
addressType: "{address_type}"
ports:
  - name: http
    port: 8333
endpoints:
  - addresses: ["{plane}"]
---
# The object store's credentials, in the format that the Writer reads.
apiVersion: v1
kind: Secret
metadata:
  name: s3-credentials
  namespace: pyramid-test
stringData:
  accessKeyId: "{access_key}"
  secretAccessKey: "{secret_key}"
