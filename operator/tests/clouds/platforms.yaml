# Imitates OpenShift and GKE Autopilot: the API by which OpenShift is recognised, and what each refuses.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: securitycontextconstraints.security.openshift.io}
spec:
  group: security.openshift.io
  scope: Cluster
  names: {kind: SecurityContextConstraints, plural: securitycontextconstraints}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: platforms}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  validations:
    - message: OpenShift assigns the user and the group
      expression: >-
        !object.spec.?securityContext.?fsGroup.hasValue() &&
        !object.spec.?securityContext.?runAsUser.hasValue() &&
        object.spec.containers.all(it, !it.?securityContext.?runAsUser.hasValue())
    - message: Autopilot requires 500m CPU for anti-affinity
      expression: >-
        !object.spec.?affinity.?podAntiAffinity.hasValue() ||
        !quantity(object.spec.containers[0].resources.requests.cpu).isLessThan(quantity('500m'))
    - message: a mesh would inject its proxy
      expression: >-
        object.metadata.labels['sidecar.istio.io/inject'] == 'false' &&
        object.metadata.labels['istio.io/dataplane-mode'] == 'none' &&
        object.metadata.annotations['linkerd.io/inject'] == 'disabled'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: platforms}
spec: {policyName: platforms, validationActions: [Deny]}
